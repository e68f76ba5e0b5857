//! Lists the connections, publishers, consumers and consumer groups of the stream protocol.

use std::collections::BTreeMap;

use leveret_ctl::protocol::{Request, cell};
use leveret_management::Reach;
use leveret_node::Node;
use leveret_stats::{StreamConsumerReport, StreamEndpoint};
use serde_json::{Value, json};

use super::Result;
use super::connections::connection_cell;
use super::listing::pick;
use super::streams::no_such_group;
use crate::status::queries::own_connections;
use crate::status::streams;

/// This node's rows of `list_stream_connections`.
pub fn connections(node: &Node, request: &Request) -> Result {
    let mut subscriptions = BTreeMap::new();
    for consumer in streams::own(node).consumers() {
        *subscriptions
            .entry(consumer.endpoint.connection)
            .or_insert(0) += 1;
    }
    let all = own_connections(node, None)
        .filter(|connection| connection.profile.protocol_family() == "stream");
    pick(request, all, |connection, column| match column {
        "node" => json!(connection.node),
        "conn_name" => json!(connection.name),
        "connection_state" => json!(connection.flow),
        "heartbeat" => json!(connection.heartbeat_s),
        "subscriptions" => json!(subscriptions.get(&connection.id).unwrap_or(&0)),
        _ => connection_cell(node, connection, column),
    })
}

fn endpoint_cell(endpoint: &StreamEndpoint, column: &str) -> Value {
    match column {
        "connection_pid" => json!(leveret_node::event_backlog::pid(
            &endpoint.node,
            endpoint.connection,
            0
        )),
        "connection_name" => json!(endpoint.connection_name),
        "node" => json!(endpoint.node),
        "stream" => json!(endpoint.stream),
        "publisher_id" | "subscription_id" => json!(endpoint.id),
        _ => Value::Null,
    }
}

pub fn publishers(node: &Node, request: &Request) -> Result {
    let mut all = streams::publishers(node, Reach::Everywhere);
    all.retain(|publisher| publisher.endpoint.vhost.as_str() == request.vhost());
    pick(request, all, |publisher, column| match column {
        "reference" => json!(publisher.reference),
        "messages_published" => json!(publisher.published),
        "messages_confirmed" => json!(publisher.confirmed),
        "messages_errored" => json!(publisher.errored),
        _ => endpoint_cell(&publisher.endpoint, column),
    })
}

fn consumers_in_vhost(node: &Node, request: &Request) -> Vec<StreamConsumerReport> {
    let mut all = streams::consumers(node, Reach::Everywhere);
    all.retain(|consumer| consumer.endpoint.vhost.as_str() == request.vhost());
    all
}

fn consumer_cell(consumer: &StreamConsumerReport, column: &str) -> Value {
    match column {
        "messages_consumed" => json!(consumer.consumed),
        "offset" => json!(consumer.offset()),
        "offset_lag" => json!(consumer.lag),
        "credits" => json!(consumer.credits),
        "active" => json!(consumer.is_active),
        "activity_status" => json!(consumer.activity_status()),
        "state" if consumer.is_active => json!("active (connected)"),
        "state" => json!("waiting (connected)"),
        "properties" => {
            let properties = json!(consumer.properties);
            cell(properties.to_string(), properties)
        }
        _ => endpoint_cell(&consumer.endpoint, column),
    }
}

pub fn consumers(node: &Node, request: &Request) -> Result {
    pick(
        request,
        streams::with_lag(node, consumers_in_vhost(node, request)),
        consumer_cell,
    )
}

/// The position of a consumer's stream in the super stream that the consumer names.
fn partition_index(node: &Node, consumer: &StreamConsumerReport) -> Option<usize> {
    let (super_stream, endpoint) = (consumer.properties.get("super-stream")?, &consumer.endpoint);
    let partitions = node
        .topology()
        .partitions_of(&endpoint.vhost, super_stream)
        .ok()?;
    partitions
        .iter()
        .position(|stream| stream.id.0 == endpoint.stream_id)
}

pub fn groups(node: &Node, request: &Request) -> Result {
    let (consumers, mut groups) = (consumers_in_vhost(node, request), BTreeMap::new());
    for consumer in &consumers {
        if let Some(name) = consumer.group() {
            let key = (consumer.endpoint.stream.as_str(), name);
            groups.entry(key).or_insert((consumer, 0)).1 += 1;
        }
    }
    pick(
        request,
        groups.into_values(),
        |(member, count), column| match column {
            "reference" => json!(member.group()),
            "partition_index" => partition_index(node, member).map_or(json!(-1), Value::from),
            "consumers" => json!(count),
            _ => endpoint_cell(&member.endpoint, column),
        },
    )
}

pub fn group_consumers(node: &Node, request: &Request) -> Result {
    let (stream, name) = request.stream_and_reference()?;
    let mut members = consumers_in_vhost(node, request);
    members
        .retain(|member| member.endpoint.stream.as_str() == stream && member.group() == Some(name));
    match members.is_empty() {
        true => Err(no_such_group()),
        false => pick(request, members, consumer_cell),
    }
}
