//! Lists the publishers, consumers and consumer groups of the stream protocol.

use std::collections::BTreeMap;

use leveret_ctl::protocol::Request;
use leveret_management::Reach;
use leveret_node::Node;
use leveret_stats::StreamConsumerReport;
use serde_json::{Value, json};

use super::Result;
use super::listing::{cell_of, pick};
use super::streams::no_such_group;
use crate::status::streams;

pub fn publishers(node: &Node, request: &Request) -> Result {
    let mut all = streams::publishers(node, Reach::Everywhere);
    all.retain(|publisher| publisher.endpoint.vhost.as_str() == request.vhost());
    pick(request, all, cell_of)
}

fn consumers_in_vhost(node: &Node, request: &Request) -> Vec<StreamConsumerReport> {
    let mut all = streams::consumers(node, Reach::Everywhere);
    all.retain(|consumer| consumer.endpoint.vhost.as_str() == request.vhost());
    all
}

/// A cell of a consumer, in the list of all or in that of a group.
fn consumer_cell(consumer: &StreamConsumerReport, column: &str) -> Value {
    match column {
        "offset_lag" if consumer.lag.is_none() => Value::Null,
        "connection_name" => json!(consumer.endpoint.connection_name),
        "state" if consumer.is_active => json!("active (connected)"),
        "state" => json!("waiting (connected)"),
        _ => cell_of(consumer, column),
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
        .position(|stream| stream.id == endpoint.stream_id)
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
            _ => cell_of(*member, column),
        },
    )
}

pub fn group_consumers(node: &Node, request: &Request) -> Result {
    let (stream, name) = request.stream_and_reference()?;
    let mut members = consumers_in_vhost(node, request);
    members
        .retain(|member| member.endpoint.stream.as_str() == stream && member.group() == Some(name));
    if members.is_empty() {
        Err(no_such_group())
    } else {
        pick(request, members, consumer_cell)
    }
}
