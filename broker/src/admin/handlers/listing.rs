//! Lists of queues, exchanges and bindings, and the column selection that all lists use.

use leveret_ctl::columns::selected_columns;
use leveret_ctl::protocol::{Failure, Output, Request, cell, exit};
pub(super) use leveret_ctl::table_cell::arguments;
use leveret_management::Reach;
use leveret_node::{Node, QueueCensus};
use leveret_protocol::FieldTable;
use leveret_stats::QueueDetails;
use leveret_topology::{Destination, OwnerId, QueueInfo, VHost};
use serde_json::{Value, json};

use super::{Handled, Result, Stream};
use crate::status::{details, report};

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
    value: impl Fn(&Node, &T, &str) -> Value + Send + 'static,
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

/// The identifier shown in place of an Erlang pid. Channel 0 stands for the connection itself.
pub(super) fn pid(node: &Node, connection: OwnerId, channel: u16) -> String {
    leveret_node::event_backlog::pid(node.name(), connection, channel)
}

/// Parses the connection out of an identifier made by [`pid`].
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
    let census = QueueCensus::take(node.queue_reports());
    let shows_ages = request
        .args
        .iter()
        .any(|argument| argument.contains("oldest_message_age_ms"));
    let ages = match shows_ages {
        true => node.queue_reports().oldest_ages_everywhere(None),
        false => Default::default(),
    };
    let shows = |names: &[&str]| {
        columns(request).is_ok_and(|all| all.iter().any(|column| names.contains(&column.as_str())))
    };
    let details = match shows(DETAIL_COLUMNS) {
        true => details::queues(node, Reach::Everywhere, None),
        false => Default::default(),
    };
    let consumers = match shows(&["exclusive_consumer_pid", "exclusive_consumer_tag"]) {
        true => details::sole_consumers(node, &details),
        false => Default::default(),
    };
    stream(request, queues, move |node, queue, column| {
        let id = queue.id.0;
        if let Some(cell) = metadata_cell(node, queue, column) {
            return cell;
        }
        // No leader answered. RabbitMQ also prints an empty cell for a queue that is down.
        let Some(counts) = census.of(queue) else {
            return json!("");
        };
        let report = report::queue(counts.view);
        let exclusive = consumers.get(&id).filter(|consumer| consumer.is_exclusive);
        let cell = match column {
            "messages" => json!(counts.all),
            "messages_ready" => json!(report.ready),
            "messages_unacknowledged" => json!(report.unacked),
            "messages_delayed" => json!(counts.retrying),
            "messages_dlx" => json!(counts.stuck),
            "oldest_message_age_ms" => json!(ages.get(&id)),
            "exclusive_consumer_pid" => json!(exclusive.map(|consumer| &consumer.channel_pid)),
            "exclusive_consumer_tag" => json!(exclusive.map(|consumer| &consumer.tag)),
            _ => {
                let details = details.get(&id).cloned();
                let details = details.unwrap_or_else(|| QueueDetails::estimated(&report));
                let mut figures = details.figures(&report, queue.durable).into_iter();
                figures
                    .find(|figure| figure.0 == column)
                    .unwrap_or_default()
                    .1
            }
        };
        if cell.is_null() { json!("") } else { cell }
    })
}

/// Columns of a queue for which its leader has to look at its messages or consumers.
const DETAIL_COLUMNS: &[&str] = &[
    "consumer_capacity",
    "consumer_utilisation",
    "disk_reads",
    "disk_writes",
    "exclusive_consumer_pid",
    "exclusive_consumer_tag",
    "head_message_timestamp",
    "memory",
    "message_bytes_persistent",
    "message_bytes_ram",
    "messages_ram",
    "messages_ready_ram",
    "messages_unacknowledged_ram",
    "stored_bytes",
];

/// The cell of a column that needs no answer of the queue's leader.
fn metadata_cell(node: &Node, queue: &QueueInfo, column: &str) -> Option<Value> {
    let name = |name: &Option<leveret_topology::Name>| json!(name.as_deref().unwrap_or(""));
    let pid_on = |member: &str| format!("<{member}.0.{}.0>", queue.id.0);
    let followers = |members: Vec<String>| {
        let leader = node.queue_reports().leader_of(queue);
        let others = members
            .iter()
            .filter(|member| Some(*member) != leader.as_ref());
        let pids: Vec<String> = others.map(|member| pid_on(member)).collect();
        match node.queues().is_replicated() {
            true => json!(pids),
            false => json!(""),
        }
    };
    Some(match column {
        "name" => json!(queue.name),
        "vhost" => json!(queue.vhost),
        "type" => json!(queue.kind.as_str()),
        "durable" => json!(queue.durable),
        "auto_delete" => json!(queue.auto_delete),
        "exclusive" => json!(queue.is_exclusive()),
        "arguments" => {
            let mut all = queue.arguments.as_table().clone();
            let version = node.base().rabbitmq_version();
            for (name, value) in leveret_management::implied_arguments(queue, version).iter() {
                all.insert(name.as_bytes(), value.clone());
            }
            arguments(&all)
        }
        "policy" => name(&queue.listed_policy(false).cloned()),
        "operator_policy" => name(&queue.listed_policy(true).cloned()),
        "effective_policy_definition" => {
            let of = |vhost: &VHost| vhost.queue_policy_definition(queue);
            let definition = node.topology().vhost(&queue.vhost).map(of);
            let definition = Value::Object(definition.unwrap_or_default());
            cell(definition.to_string(), definition)
        }
        "pid" => json!(pid_on(
            &node.queue_reports().leader_of(queue).unwrap_or_default()
        )),
        "owner_pid" => match queue.exclusive_owner {
            Some(owner) => json!(pid(node, owner, 0)),
            None => json!(""),
        },
        "paused" => json!(queue.is_paused()),
        "slave_pids" => followers(node.queue_reports().members_of(queue).0),
        "synchronised_slave_pids" => {
            followers(node.admin().overview().place(queue.group).synchronised)
        }
        "leader" => json!(node.queue_reports().leader_of(queue).unwrap_or_default()),
        "members" => json!(node.queue_reports().members_of(queue).0),
        "online" => json!(node.queue_reports().members_of(queue).1),
        "requested_replicas" => node
            .topology()
            .requested_replicas(queue)
            .map_or(json!(""), |r| r.to_json()),
        "replica_move" => json!(node.topology().moves().status(queue.id).unwrap_or_default()),
        // Use the leader, not the stats: a queue that is being created briefly has no stats either.
        "state" => json!(match node.queue_reports().leader_of(queue) {
            Some(_) => "running",
            None => "down",
        }),
        _ => return None,
    })
}

/// `list_unresponsive_queues`: the queues without a leader.
pub fn unresponsive(node: &Node, request: &Request) -> Result {
    let mut queues = node
        .topology()
        .vhost(request.vhost())
        .map(VHost::queues)
        .unwrap_or_default();
    queues.retain(|queue| node.queue_reports().leader_of(queue).is_none());
    stream(request, queues, |node, queue, column| {
        metadata_cell(node, queue, column).unwrap_or_else(|| json!(""))
    })
}

pub fn exchanges(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = topology.vhost(request.vhost());
    let exchanges = vhost.map(VHost::exchanges).unwrap_or_default();
    drop(topology);
    stream(request, exchanges, |node, exchange, column| match column {
        "messages_delayed" => {
            let name = exchange.delay_queue();
            let queue =
                name.and_then(|name| node.topology().queue(&exchange.vhost, &name).cloned());
            let view = queue.and_then(|queue| node.queue_reports().view_everywhere(&queue));
            view.map_or(json!(""), |view| json!(view.depth.ready))
        }
        "name" => json!(exchange.name),
        "type" => json!(exchange.type_name()),
        "durable" => json!(exchange.durable),
        "auto_delete" => json!(exchange.auto_delete),
        "internal" => json!(exchange.internal),
        "arguments" => arguments(&exchange.arguments),
        "policy" => json!(exchange.policy.as_deref().unwrap_or("")),
        _ => json!(""),
    })
}

/// A row of `list_bindings`: an explicit binding or an implicit one of the default exchange.
struct Row {
    source: String,
    kind: &'static str,
    destination: String,
    routing_key: String,
    arguments: Value,
}

pub fn bindings(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = topology.vhost(request.vhost());
    let queues = vhost.map(VHost::queues).unwrap_or_default();
    let bindings = vhost.map(VHost::bindings).unwrap_or_default();
    drop(topology);
    let implicit = queues.into_iter().map(|queue| Row {
        source: String::new(),
        kind: "queue",
        destination: queue.name.to_string(),
        routing_key: queue.name.to_string(),
        arguments: arguments(&FieldTable::new()),
    });
    let explicit = bindings.into_iter().map(|binding| Row {
        source: binding.id.source.to_string(),
        kind: match binding.id.destination {
            Destination::Queue(_) => "queue",
            Destination::Exchange(_) => "exchange",
        },
        destination: binding.id.destination.name().to_string(),
        routing_key: binding.id.routing_key.to_string_lossy().into_owned(),
        arguments: arguments(&binding.id.arguments),
    });
    stream(
        request,
        implicit.chain(explicit),
        |_, row, column| match column {
            "source_name" => json!(row.source),
            "source_kind" => json!("exchange"),
            "destination_name" => json!(row.destination),
            "destination_kind" => json!(row.kind),
            "routing_key" => json!(row.routing_key),
            "arguments" => row.arguments.clone(),
            _ => json!(""),
        },
    )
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
