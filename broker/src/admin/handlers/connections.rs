//! Connections, channels and consumers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_ctl::protocol::{Failure, Output, Request, cell, exit};
use leveret_node::outbox::ConsumerReport;
use leveret_node::{ConnectionInfo, Node};
use leveret_protocol::FieldTable;
use leveret_queue::ConsumerView;
use leveret_topology::OwnerId;
use serde_json::{Value, json};

use super::listing::{connection_of, pid, stream};
use super::{Result, arg};
use crate::status::queries::close_local;

/// `list_connections`, and `list_PROTOCOL_connections`.
pub fn list(node: &Node, request: &Request) -> Result {
    let family = request
        .verb
        .trim_start_matches("list_")
        .strip_suffix("_connections");
    let mut connections = node.connections().sorted();
    connections
        .retain(|connection| family.is_none_or(|family| connection.protocol().family() == family));
    stream(
        request,
        connections,
        |node, connection, column| match column {
            "pid" => json!(pid(node, connection.id, 0)),
            "name" => json!(connection.name),
            "user" => json!(connection.user),
            "vhost" => json!(connection.vhost),
            "peer_host" => json!(connection.peer.ip().to_string()),
            "peer_port" => json!(connection.peer.port()),
            "host" => json!(connection.local.ip().to_string()),
            "port" => json!(connection.local.port()),
            "ssl" => json!(connection.tls),
            "state" => json!(connection.traffic.flow(node.now_ms())),
            "auth_mechanism" => json!(connection.auth_mechanism),
            "recv_oct" => json!(connection.traffic.snapshot(0, None).received_bytes.count),
            "recv_cnt" => json!(connection.traffic.snapshot(0, None).reads),
            "send_oct" => json!(connection.traffic.snapshot(0, None).sent_bytes.count),
            "send_cnt" => json!(connection.traffic.snapshot(0, None).writes),
            "send_pend" => json!(connection.outbox.queued_bytes()),
            "protocol" => {
                let (text, value) = connection.protocol().term();
                cell(&text, value)
            }
            "channels" => json!(connection.channels.load(Ordering::Relaxed)),
            "channel_max" => json!(connection.announced_channel_max()),
            "frame_max" => json!(connection.frame_max),
            "timeout" => json!(connection.heartbeat_s),
            "connected_at" => json!(node.queue_time().steady_to_wall(connection.opened_ms)),
            "user_provided_name" => json!(connection.client_name.as_deref().unwrap_or("")),
            "client_id" => {
                let all: Value =
                    serde_json::from_str(&connection.client_properties).unwrap_or_default();
                json!(all["client_id"].as_str().unwrap_or_default())
            }
            "client_properties" => client_properties(&connection.client_properties),
            fact => json!(connection.details().facts.remove(fact).unwrap_or_default()),
        },
    )
}

/// Formats client properties, which the node stores as JSON, as an AMQP table.
fn client_properties(given: &str) -> Value {
    let fields = serde_json::from_str(given).unwrap_or_default();
    let table = leveret_topology::table_from_json(&fields).unwrap_or_default();
    super::listing::arguments(&table)
}

pub fn list_channels(node: &Node, request: &Request) -> Result {
    let reports = node.connections().channels().into_iter();
    let channels = reports.flat_map(|(of, all)| all.into_iter().map(move |c| (of.clone(), c)));
    stream(request, channels, |node, (connection, channel), column| {
        let number = channel.number;
        match column {
            "pid" => json!(pid(node, connection.id, number)),
            "connection" => json!(pid(node, connection.id, 0)),
            "name" => json!(format!("{} ({number})", connection.name)),
            "number" => json!(number),
            "user" => json!(connection.user),
            "vhost" => json!(connection.vhost),
            "confirm" => json!(channel.confirm),
            "transactional" => json!(channel.transactional),
            "consumer_count" => json!(channel.consumers.len()),
            "messages_unacknowledged" => json!(channel.unacknowledged),
            "messages_unconfirmed" => json!(channel.unconfirmed),
            "messages_uncommitted" => json!(channel.uncommitted.0),
            "acks_uncommitted" => json!(channel.uncommitted.1),
            "prefetch_count" => json!(channel.prefetch_count),
            "global_prefetch_count" => json!(channel.global_prefetch_count),
            _ => json!(""),
        }
    })
}

/// A consumer's state from its channel and from its queue.
struct Row {
    connection: OwnerId,
    channel: u16,
    consumer: ConsumerReport,
    view: ConsumerView,
    arguments: Option<FieldTable>,
}

pub fn list_consumers(node: &Node, request: &Request) -> Result {
    let reports = node.connections().channels();
    let view_of = node.admin().overview().consumer_views();
    let mut rows = Vec::new();
    for (connection, channels) in reports {
        if *connection.vhost != *request.vhost() {
            continue;
        }
        for channel in channels {
            let mut arguments: HashMap<_, _> = channel.flow.notes().arguments.into_iter().collect();
            // Skip a consumer that is missing from its queue: it has just been cancelled.
            rows.extend(channel.consumers.into_iter().filter_map(|consumer| {
                let view = view_of(&consumer)?;
                Some(Row {
                    connection: connection.id,
                    channel: channel.number,
                    arguments: arguments.remove(&consumer.tag),
                    consumer,
                    view,
                })
            }));
        }
    }
    stream(request, rows, |node, row, column| match column {
        "queue_name" => json!(row.consumer.queue.name),
        "channel_pid" => json!(pid(node, row.connection, row.channel)),
        "consumer_tag" => json!(String::from_utf8_lossy(&row.consumer.tag)),
        "ack_required" => json!(!row.consumer.no_ack),
        "prefetch_count" => json!(row.view.prefetch),
        "active" => json!(row.view.active),
        "activity_status" => {
            let queue = node.topology().queue_by_id(row.consumer.queue.id).cloned();
            let is_single = queue.is_some_and(|queue| queue.settings.single_active_consumer);
            json!(leveret_stats::activity_status(row.view.active, is_single))
        }
        "arguments" => match (&row.arguments, row.view.priority) {
            (Some(table), _) => super::listing::arguments(table),
            (None, 0) => cell("[]", json!([])),
            (None, priority) => cell(
                format!("[{{\"x-priority\",{priority}}}]"),
                json!([["x-priority", "signedint", priority]]),
            ),
        },
        _ => json!(""),
    })
}

fn close_each(
    node: &Node,
    connections: impl Iterator<Item = Arc<ConnectionInfo>>,
    why: &str,
) -> usize {
    connections
        .filter(|connection| close_local(node, connection.id, why))
        .count()
}

pub fn close(node: &Node, request: &Request) -> Result {
    let (name, why) = (arg(request, 0)?, arg(request, 1)?);
    let Some(id) = connection_of(name) else {
        let text = format!("Error:\n{{:invalid_pid_syntax, \"{name}\"}}");
        return Err(Failure::new(exit::UNAVAILABLE, text));
    };
    close_local(node, id, why);
    Ok(Output::Done.into())
}

pub fn close_all(node: &Node, request: &Request) -> Result {
    let limit = request.option("limit").and_then(|n| n.parse().ok());
    // As in RabbitMQ, 0 means no limit.
    let limit = limit.filter(|n| *n > 0).unwrap_or(usize::MAX);
    let all_vhosts = request.flag("global");
    let wanted = node
        .connections()
        .sorted()
        .into_iter()
        .filter(|c| all_vhosts || *c.vhost == *request.vhost())
        .take(limit);
    let closed = close_each(node, wanted, arg(request, 0)?);
    Ok(Output::Value(format!("Closed {closed} connections")).into())
}

pub fn close_all_of_user(node: &Node, request: &Request) -> Result {
    let (user, why) = (arg(request, 0)?, arg(request, 1)?);
    let wanted = node
        .connections()
        .sorted()
        .into_iter()
        .filter(|c| *c.user == *user);
    close_each(node, wanted, why);
    Ok(Output::Done.into())
}
