//! Lists of queues, exchanges and bindings, and the column selection that all lists use.

use std::sync::Arc;

use leveret_ctl::columns::selected_columns;
use leveret_ctl::protocol::{Failure, Output, Request, cell, exit};
use leveret_ctl::table_cell::arguments;
use leveret_node::Node;
use leveret_stats::{
    Cell, Listed, ListedBinding, ListedExchange, ListedQueue, Place, QueueContext, QueueParts,
    QueueSelection, ReportsByQueue,
};
use leveret_topology::{BindingId, Compatibility, ExchangeInfo, OwnerId, QueueInfo, VHost};
use rustc_hash::FxHashMap;
use serde_json::{Value, json};

use super::{Handled, Result, Stream};
use crate::status;

/// A cell from an object's table of fields. As in RabbitMQ, it is empty if there is no value.
pub(super) fn cell_of<T: Listed>(object: &T, column: &str) -> Value {
    match object.column(column) {
        None | Some(Cell::Json(Value::Null)) => json!(""),
        Some(Cell::Table(table)) => arguments(&table),
        Some(Cell::Term(text, value)) => cell(text, value),
        Some(other) => other.into_json(),
    }
}

/// The mode of the RabbitMQ version that tools see.
pub(super) fn mode(node: &Node) -> &'static Compatibility {
    Compatibility::of_version(node.base().rabbitmq_version())
}

/// Builds a table of `items` with the requested columns. `value` computes one cell.
pub(super) fn pick<T>(
    request: &Request,
    items: impl IntoIterator<Item = T>,
    value: impl Fn(&T, &str) -> Value,
) -> Result {
    let columns = columns(request)?;
    let row = |item: T| columns.iter().map(|column| value(&item, column)).collect();
    let rows = items.into_iter().map(row).collect();
    Ok(Output::Rows { columns, rows }.into())
}

/// Like [`pick`], but each row is rendered when the client is ready for it.
pub(super) fn stream<T>(
    request: &Request,
    items: impl IntoIterator<Item = T, IntoIter: Send + 'static>,
    mut value: impl FnMut(&Node, &T, &str) -> Value + Send + 'static,
) -> Result {
    let columns = columns(request)?;
    let (names, mut items) = (columns.clone(), items.into_iter());
    let next = move |node: &Node| {
        let item = items.next()?;
        Some(Vec::from_iter(
            names.iter().map(|name| value(node, &item, name)),
        ))
    };
    Ok(Handled {
        stream: Some(Stream::Rows(columns, Box::new(next))),
        ..Output::Done.into()
    })
}

pub(super) fn columns(request: &Request) -> Result<Vec<String>> {
    selected_columns(request).map_err(|unknown| {
        let text = format!("Info key(s) {} are not supported", unknown.join(","));
        Failure::plain(exit::USAGE, text)
    })
}

/// Parses the connection out of an identifier made by [`leveret_stats::pid`].
pub(super) fn connection_of(pid: &str) -> Option<OwnerId> {
    let mut parts = pid.strip_prefix('<')?.strip_suffix('>')?.rsplitn(4, '.');
    let _channel: u16 = parts.next()?.parse().ok()?;
    let low: u64 = parts.next()?.parse().ok()?;
    let high: u64 = parts.next()?.parse().ok()?;
    parts.next()?;
    Some(OwnerId(u128::from(high) << 64 | u128::from(low)))
}

pub fn queues(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = topology.vhost(request.vhost());
    let mut queues = vhost.map(VHost::queues).unwrap_or_default();
    drop(topology);
    let [local, online, offline] = ["local", "online", "offline"].map(|name| request.flag(name));
    if local || online != offline {
        // A queue counts as local to its leader's node.
        queues.retain(|queue| match node.queue_reports().leader_of(queue) {
            Some(leader) => online || local && leader == node.name(),
            None => offline,
        });
    }
    let columns = columns(request)?;
    let shows = |names: &[&str]| columns.iter().any(|name| names.contains(&name.as_str()));
    let parts = QueueParts {
        measurements: shows(ListedQueue::MEASURED_COLUMNS),
        sole_consumer: shows(&["exclusive_consumer_pid", "exclusive_consumer_tag"]),
        held_back: true,
        age: shows(&["oldest_message_age_ms"]),
    };
    let reports = status::queues::reports(node, QueueSelection::All, parts);
    queue_rows(request, queues, reports)
}

fn queue_rows(request: &Request, queues: Vec<Arc<QueueInfo>>, reports: ReportsByQueue) -> Result {
    let mut places = FxHashMap::default();
    stream(request, queues, move |node, info, column| {
        let place: &Place = places
            .entry(info.group)
            .or_insert_with(|| place(node, info));
        let shows_followers = node.queues().is_replicated();
        let topology = node.topology();
        let queue = ListedQueue {
            info,
            node: node.name(),
            context: Some(QueueContext {
                topology: &topology,
                place,
                mode: mode(node),
                shows_followers,
            }),
            report: reports.get(&info.id).map(Box::as_ref),
        };
        cell_of(&queue, column)
    })
}

/// The leader and the replicas of a queue's group. Unlike the HTTP API, the CLI takes the members
/// and their states from the metadata.
fn place(node: &Node, queue: &QueueInfo) -> Place {
    let (members, online) = node.queue_reports().members_of(queue);
    Place {
        leader: node.queue_reports().leader_of(queue),
        members,
        online,
        synchronised: node.admin().overview().place(queue.group).synchronised,
    }
}

/// `list_unresponsive_queues`: the queues without a leader.
pub fn unresponsive(node: &Node, request: &Request) -> Result {
    let mut queues = node
        .topology()
        .vhost(request.vhost())
        .map(VHost::queues)
        .unwrap_or_default();
    queues.retain(|queue| node.queue_reports().leader_of(queue).is_none());
    queue_rows(request, queues, ReportsByQueue::default())
}

pub fn exchanges(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = topology.vhost(request.vhost());
    let exchanges = vhost.map(VHost::exchanges).unwrap_or_default();
    drop(topology);
    stream(request, exchanges, |node, info, column| {
        let delayed = match column {
            "messages_delayed" => delayed_messages(node, info),
            _ => None,
        };
        cell_of(&ListedExchange { info, delayed }, column)
    })
}

/// The messages that wait in a delayed exchange, from the leader of its queue.
fn delayed_messages(node: &Node, exchange: &ExchangeInfo) -> Option<u64> {
    let name = exchange.delay_queue()?;
    let queue = node.topology().queue(&exchange.vhost, &name).cloned()?;
    Some(node.queue_reports().view_everywhere(&queue)?.depth.ready)
}

pub fn bindings(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = topology.vhost(request.vhost());
    let queues = vhost.map(VHost::queues).unwrap_or_default();
    let bindings = vhost.map(VHost::bindings).unwrap_or_default();
    drop(topology);
    let implicit = queues.into_iter();
    let implicit = implicit.map(|queue| BindingId::implicit(&queue.name));
    let explicit = bindings.into_iter().map(|binding| binding.id.clone());
    let vhost = request.vhost().to_owned();
    stream(request, implicit.chain(explicit), move |_, id, column| {
        cell_of(&ListedBinding { vhost: &vhost, id }, column)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_parses_to_its_connection() {
        let id = OwnerId(7 << 64 | 12);
        assert_eq!(connection_of("<leveret@a.b.7.12.0>"), Some(id));
        assert_eq!(connection_of("<leveret@a.b.7.12.3>"), Some(id));
        for bad in [
            "",
            "bogus",
            "<>",
            "<7.12.0>",
            "<a.x.12.0>",
            "<a.7.12.70000>",
        ] {
            assert_eq!(connection_of(bad), None, "{bad}");
        }
    }
}
