//! Connections, channels and consumers.
//!
//! Each node lists its own, and `cluster_wide` joins the rows. Only the requested columns travel,
//! because the whole reports of 50,000 connections can exceed the size limit of a peer's response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_ctl::long_output::write_rows;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::query::{Query, REQUEST_TIMEOUT};
use leveret_node::{ConnectionInfo, Node};
use leveret_stats::{Channels, ConnectionReport, ListedConsumer};
use serde_json::{Value, json};

use super::listing::{cell_of, columns, connection_of, stream};
use super::version_10::ClosedCount;
use super::{Handled, Result, arg, reply_timeout};
use crate::status::queries::close_local;
use crate::status::{report, streams};

/// `list_connections`, and `list_PROTOCOL_connections`.
pub fn list(node: &Node, request: &Request) -> Result {
    let family = request.verb.trim_start_matches("list_");
    let family = family.strip_suffix("_connections").map(str::to_owned);
    let columns = columns(request)?;
    let mut subscriptions = BTreeMap::new();
    if columns.iter().any(|column| column == "subscriptions") {
        for consumer in streams::own(node).consumers() {
            let connection = consumer.endpoint.connection;
            *subscriptions.entry(connection).or_insert(0_u64) += 1;
        }
    }
    // `list_stream_connections` has columns and names of its own.
    let cell = move |connection: &ConnectionReport, column: &str| -> Value {
        match column {
            "node" => json!(connection.node),
            "subscriptions" => json!(subscriptions.get(&connection.id).unwrap_or(&0)),
            "conn_name" => cell_of(connection, "name"),
            "connection_state" => cell_of(connection, "state"),
            "heartbeat" => cell_of(connection, "timeout"),
            _ => cell_of(connection, column),
        }
    };
    Ok(Handled::streamed(move |node, out| {
        let is_wanted = |connection: &ConnectionReport| {
            family
                .as_deref()
                .is_none_or(|family| connection.protocol_family() == family)
        };
        let row = |connection: ConnectionReport| {
            Vec::from_iter(columns.iter().map(|column| cell(&connection, column)))
        };
        let all = report::connections(node, None);
        write_rows(out, &columns, all.filter(is_wanted).map(row))
    }))
}

pub fn list_channels(node: &Node, request: &Request) -> Result {
    let channels = report::channels(node, &Channels::All, None);
    stream(request, channels, |_, channel, column| {
        cell_of(channel, column)
    })
}

pub fn list_consumers(node: &Node, request: &Request) -> Result {
    let channels = report::channels(node, &Channels::All, None).into_iter();
    let mut rows = Vec::new();
    for mut channel in channels.filter(|channel| channel.vhost == request.vhost()) {
        let consumers = std::mem::take(&mut channel.consumers).into_iter();
        let channel = Arc::new(channel);
        rows.extend(consumers.map(|consumer| (Arc::clone(&channel), consumer)));
    }
    stream(request, rows, |node, (channel, consumer), column| {
        let id = consumer.queue_id;
        let queue = node.topology().queue_by_id(id).cloned();
        let listed = ListedConsumer::new(channel, consumer, queue.as_deref());
        cell_of(&listed, column)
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
fn close_delay(request: &Request) -> Duration {
    let delay_ms = request
        .option("per-connection-delay")
        .and_then(|ms| ms.parse().ok());
    Duration::from_millis(delay_ms.unwrap_or(0))
}

/// The value of `--limit`. As in RabbitMQ, 0 means no limit.
fn close_limit(request: &Request) -> Option<usize> {
    request
        .option("limit")?
        .parse()
        .ok()
        .filter(|limit| *limit > 0)
}

leveret_node::queries! {
    /// Runs `close_all_connections` on the node's own connections, and counts them.
    pub(crate) struct CloseAll(pub Request);
    fn answer(&self, node: &Node) -> Option<usize> as ClosedCount {
        close_all_here(node, &self.0)
    }
}

pub(super) fn closed(count: usize) -> Output {
    Output::Value(format!("Closed {count} connections"))
}

/// With a limit or a delay, the nodes close their connections one after another.
pub fn close_all(node: &Node, request: &Request) -> Result {
    /// How long one peer may take to close its connections in its turn.
    const PEER_TIMEOUT: Duration = Duration::from_secs(5);
    /// That time with `--per-connection-delay`, if `--timeout` is absent.
    const PACED_TIMEOUT: Duration = Duration::from_secs(300);
    arg(request, 0)?;
    let nodes = node.nodes();
    let mut query = CloseAll(request.clone());
    let timeout = match (close_limit(request), close_delay(request)) {
        (None, Duration::ZERO) => {
            let counts = nodes.ask_all(node, &query, REQUEST_TIMEOUT);
            return Ok(closed(counts.values().sum()).into());
        }
        (Some(_), Duration::ZERO) => PEER_TIMEOUT,
        _ => reply_timeout(request).unwrap_or(PACED_TIMEOUT),
    };
    let limit = close_limit(request).unwrap_or(usize::MAX);
    let mut count = query.answer(node).unwrap_or(0);
    let members = Vec::from_iter(node.topology().nodes().map(|member| member.id));
    for peer in members.into_iter().filter(|id| *id != nodes.own_id()) {
        let left @ 1.. = limit.saturating_sub(count) else {
            break;
        };
        query.0.options.insert("limit".to_owned(), left.to_string());
        count += nodes.ask_peer(peer, &query, timeout).unwrap_or(0);
    }
    Ok(closed(count).into())
}

fn close_all_here(node: &Node, request: &Request) -> Option<usize> {
    /// How often a delay checks whether the node still serves clients.
    const STOP_POLL: Duration = Duration::from_millis(100);
    let all_vhosts = request.flag("global");
    let wanted = node
        .connections()
        .sorted()
        .into_iter()
        .filter(|c| all_vhosts || *c.vhost == *request.vhost())
        .take(close_limit(request).unwrap_or(usize::MAX));
    let delay = close_delay(request);
    let paced = wanted.enumerate().map(|(earlier, connection)| {
        let mut left = if earlier == 0 { Duration::ZERO } else { delay };
        while !left.is_zero() && node.serving_state().is_listening() && !node.stop().is_exiting() {
            leveret_host::thread::sleep(left.min(STOP_POLL));
            left = left.saturating_sub(STOP_POLL);
        }
        connection
    });
    Some(close_each(node, paced, request.args.first()?))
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
