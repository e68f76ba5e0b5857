//! Connections, channels and consumers.
//!
//! The lists show this node's part of the queries that the HTTP API uses. `cluster_wide` joins the
//! rows of all nodes, so only the requested columns travel.

use std::sync::Arc;
use std::time::Duration;

use leveret_ctl::long_output::write_rows;
use leveret_ctl::protocol::{Failure, Output, Request, cell, exit};
use leveret_node::{ConnectionInfo, Node};
use leveret_protocol::FieldTable;
use leveret_stats::{Channels, ConnectionReport, ConsumerReport};
use leveret_topology::{OwnerId, QueueId, table_from_json};
use serde_json::{Value, json};

use super::listing::{arguments, columns, connection_of, pid, stream};
use super::{Handled, Result, arg};
use crate::status::queries::{close_local, own_channels, own_connections};

/// `list_connections`, and `list_PROTOCOL_connections`.
pub fn list(_: &Node, request: &Request) -> Result {
    let family = request
        .verb
        .trim_start_matches("list_")
        .strip_suffix("_connections");
    let (family, columns) = (family.map(str::to_owned), columns(request)?);
    Ok(Handled::streamed(move |node, out| {
        let is_wanted = |connection: &ConnectionReport| {
            family
                .as_deref()
                .is_none_or(|family| connection.profile.protocol_family() == family)
        };
        let row = |connection: ConnectionReport| {
            columns
                .iter()
                .map(|column| connection_cell(node, &connection, column))
                .collect()
        };
        write_rows(
            out,
            &columns,
            own_connections(node, None).filter(is_wanted).map(row),
        )
    }))
}

pub(super) fn connection_cell(node: &Node, connection: &ConnectionReport, column: &str) -> Value {
    let (details, properties) = (
        &connection.profile.details,
        &connection.profile.client_properties,
    );
    match column {
        "pid" => json!(pid(node, connection.id, 0)),
        "name" => json!(connection.name),
        "user" => json!(connection.user),
        "vhost" => json!(connection.vhost),
        "peer_host" => json!(connection.peer.ip().to_string()),
        "peer_port" => json!(connection.peer.port()),
        "host" => json!(connection.local.ip().to_string()),
        "port" => json!(connection.local.port()),
        "ssl" => json!(connection.tls),
        "state" => json!(connection.flow),
        "auth_mechanism" => json!(connection.auth_mechanism),
        "recv_oct" => json!(connection.received_bytes.count),
        "recv_cnt" => json!(connection.reads),
        "send_oct" => json!(connection.sent_bytes.count),
        "send_cnt" => json!(connection.writes),
        "send_pend" => json!(details.pending_bytes),
        "protocol" => {
            let (text, value) = connection.profile.protocol_term();
            cell(&text, value)
        }
        "channels" => json!(connection.channels),
        "channel_max" => json!(connection.channel_max),
        "frame_max" => json!(connection.frame_max),
        "timeout" => json!(connection.heartbeat_s),
        "connected_at" => json!(connection.connected_at_ms),
        "user_provided_name" => json!(connection.client_name.as_deref().unwrap_or("")),
        "client_id" => json!(properties["client_id"].as_str().unwrap_or_default()),
        "client_properties" => {
            let fields = properties.as_object().cloned().unwrap_or_default();
            arguments(&table_from_json(&fields).unwrap_or_default())
        }
        fact => json!(details.facts.get(fact).map_or("", String::as_str)),
    }
}

pub fn list_channels(node: &Node, request: &Request) -> Result {
    let channels = own_channels(node, &Channels::All, None);
    stream(request, channels, |node, status, column| {
        let (channel, number) = (&status.channel, status.channel.number);
        match column {
            "pid" => json!(pid(node, status.connection, number)),
            "connection" => json!(pid(node, status.connection, 0)),
            "name" => json!(format!("{} ({number})", channel.connection)),
            "number" => json!(number),
            "user" => json!(channel.user),
            "vhost" => json!(channel.vhost),
            "confirm" => json!(channel.confirm),
            "transactional" => json!(channel.transactional),
            "consumer_count" => json!(status.consumer_count),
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

/// A consumer and its channel.
struct Row {
    connection: OwnerId,
    channel: u16,
    consumer: ConsumerReport,
    arguments: Option<FieldTable>,
}

pub fn list_consumers(node: &Node, request: &Request) -> Result {
    let channels = own_channels(node, &Channels::All, None).into_iter();
    let mut rows = Vec::new();
    for mut status in channels.filter(|status| status.channel.vhost == request.vhost()) {
        let channel = status.channel.report;
        rows.extend(channel.consumers.into_iter().map(|consumer| Row {
            connection: status.connection,
            channel: channel.number,
            arguments: status.arguments.remove(&consumer.tag),
            consumer,
        }));
    }
    stream(request, rows, |node, row, column| match column {
        "queue_name" => json!(row.consumer.queue),
        "channel_pid" => json!(pid(node, row.connection, row.channel)),
        "consumer_tag" => json!(row.consumer.tag),
        "ack_required" => json!(row.consumer.ack_required),
        "prefetch_count" => json!(row.consumer.prefetch_count),
        "active" => json!(row.consumer.active),
        "activity_status" => {
            let queue = node
                .topology()
                .queue_by_id(QueueId(row.consumer.queue_id))
                .cloned();
            let is_single = queue.is_some_and(|queue| queue.settings.single_active_consumer);
            json!(leveret_stats::activity_status(
                row.consumer.active,
                is_single
            ))
        }
        "arguments" => match (&row.arguments, row.consumer.priority) {
            (Some(table), _) => arguments(table),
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

/// The value of `--per-connection-delay`.
pub(super) fn close_delay(request: &Request) -> Duration {
    let delay_ms = request
        .option("per-connection-delay")
        .and_then(|ms| ms.parse().ok());
    Duration::from_millis(delay_ms.unwrap_or(0))
}

pub fn close_all(node: &Node, request: &Request) -> Result {
    /// How often a delay checks whether the node still serves clients.
    const STOP_POLL: Duration = Duration::from_millis(100);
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
    let delay = close_delay(request);
    let paced = wanted.enumerate().map(|(earlier, connection)| {
        let mut left = if earlier == 0 { Duration::ZERO } else { delay };
        while !left.is_zero() && node.serving_state().is_listening() && !node.stop().is_exiting() {
            leveret_host::thread::sleep(left.min(STOP_POLL));
            left = left.saturating_sub(STOP_POLL);
        }
        connection
    });
    let closed = close_each(node, paced, arg(request, 0)?);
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
