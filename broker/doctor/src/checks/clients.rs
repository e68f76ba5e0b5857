//! Findings about publishers and consumers.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use super::nodes::{about, disk_evidence, memory_evidence, on};
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Connection, Facts, Publishing, Queue, Scope, Unroutable};
use crate::shell::ctl;
use crate::text::{counted, quoted, some_of};

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    blocked(facts, scope, findings);
    findings.extend(throttled(facts));
    let queues: HashMap<u64, &Queue> = facts.queues.iter().map(|q| (q.id, q)).collect();
    let connections = facts.connections.iter();
    findings.extend(connections.filter_map(|client| stuck(facts, &queues, client)));
    findings.extend(
        facts
            .unroutable
            .iter()
            .filter_map(|sum| unroutable(facts, sum)),
    );
}

/// The name that the client gave to itself, or else that of its connection.
fn name(client: &Connection) -> String {
    quoted(client.client_name.as_deref().unwrap_or(&client.name))
}

/// The number and some names of the connections in this state; `None` if there are none.
fn publishers(facts: &Facts, state: Publishing) -> Option<String> {
    let clients = facts.connections.iter().filter(|c| c.publishing == state);
    let count = clients.clone().count() as u64;
    let names = some_of(clients.map(name));
    (count > 0).then(|| format!("Affects {}: {names}.", counted(count, "connection")))
}

/// An alarm blocks the publishers of all nodes, unless its node's replicas are paused. Then only a
/// memory alarm blocks any, and only on that node.
fn blocked(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let waiting = publishers(facts, Publishing::Blocked);
    let kind = Kind::PublishersBlocked;
    if !scope.nodes {
        let nodes = || facts.nodes.iter();
        let resource = match nodes().any(|node| node.disk_free.alarm && !node.replicas_paused) {
            true => "disk space",
            false if nodes().any(|node| node.memory.alarm) => "memory",
            false => return,
        };
        let subject = match nodes().any(|node| node.replicas_paused) {
            true => "The publishers of one node",
            false => "All publishers",
        };
        let finding = Finding::new(kind, Serious, subject.to_owned(), "are blocked")
            .because(format!("A node is low on {resource}."))
            .because(waiting)
            .fix("Tell the broker's operator.", ctl("alarms", None, &[]));
        return findings.push(finding);
    }
    for node in &facts.nodes {
        if node.memory.alarm {
            let predicate = match node.replicas_paused {
                true => "is low on memory and blocks its own publishers",
                false => "is low on memory and blocks all publishers",
            };
            let finding = about(node, kind, Serious, predicate);
            findings.push(
                finding
                    .because(memory_evidence(node))
                    .because(waiting.clone())
                    .fix(
                        "See what uses the memory. If the host has more, raise the limit with \
                 set_vm_memory_high_watermark.",
                        on(node, "memory_breakdown"),
                    ),
            );
        }
        if node.disk_free.alarm && !node.replicas_paused {
            let predicate = "is low on disk space and blocks all publishers";
            let finding = about(node, kind, Serious, predicate).because(disk_evidence(node));
            findings.push(finding.because(waiting.clone()).fix(
                "Free space on its disk, or consume or purge the largest queues.",
                ctl("list_queues name message_bytes", None, &[]),
            ));
        }
    }
}

fn throttled(facts: &Facts) -> Option<Finding> {
    let waiting = publishers(facts, Publishing::Throttled)?;
    let (subject, predicate) = ("Publishers".to_owned(), "are slowed down by backpressure");
    let why = "They publish faster than the disks, the replicas or the consumers take messages.";
    let finding = Finding::new(Kind::PublishersThrottled, Notice, subject, predicate)
        .because(why.to_owned())
        .because(waiting)
        .fix(
            "No message is lost. If it lasts, look for a slow disk or slow consumers.",
            ctl("list_connections name user state", None, &[]),
        );
    Some(finding)
}

fn stuck(facts: &Facts, queues: &HashMap<u64, &Queue>, client: &Connection) -> Option<Finding> {
    let (mut held, mut ids) = (0, BTreeSet::new());
    for channel in client.channels.iter().filter(|channel| channel.acked == 0) {
        // What exceeds the deliveries within the window was delivered before it.
        if let old @ 1.. = channel.unacked.saturating_sub(channel.delivered) {
            held += old;
            ids.extend(channel.queues.iter().copied());
        }
    }
    let had_unacked = |queue: &&Queue| {
        let samples = queue.past.zip(queue.now);
        samples.is_some_and(|([start, _], now)| start.unacked > 0 && now.unacked > 0)
    };
    let from = ids.iter().filter_map(|id| queues.get(id).copied());
    let from: Vec<&Queue> = from.filter(had_unacked).collect();
    let first = from.first()?;
    // Messages have waited for the whole window, and no other consumer took any.
    let stalled = from.iter().find_map(|queue| {
        let ([start, _], now) = queue.past.zip(queue.now)?;
        let is_stalled = start.ready > 0 && now.ready > 0 && now.delivered == start.delivered;
        let (name, waiting) = (quoted(&queue.name), counted(now.ready, "message"));
        is_stalled.then(|| format!("Queue {name} has stopped delivering, with {waiting} waiting."))
    });
    let severity = if stalled.is_some() { Serious } else { Warning };
    let subject = format!("Client {}", name(client));
    let predicate = "holds messages and acknowledges none";
    let mut finding = Finding::new(Kind::ConsumerStuck, severity, subject, predicate)
        .because(format!(
            "It has held {} from {} in vhost {} for more than {} s.",
            counted(held, "message"),
            some_of(from.iter().map(|queue| quoted(&queue.name))),
            quoted(&client.vhost),
            facts.window_s
        ))
        .because(stalled)
        .because(format!(
            "Connection {} of user {} on {}.",
            client.name,
            quoted(&client.user),
            client.node
        ))
        .fix(
            "Unless its tasks take that long, restart the client or close its connection. The \
             messages return to their queues.",
            ctl(
                "close_connection",
                None,
                &[&client.pid, "no acknowledgements"],
            ),
        )
        .weighing(held);
    finding.vhost = Some(client.vhost.clone());
    finding.queue = Some(first.name.clone());
    finding.connection = Some(client.name.clone());
    Some(finding)
}

fn unroutable(facts: &Facts, sum: &Unroutable) -> Option<Finding> {
    if sum.dropped == 0 && sum.returned == 0 {
        return None;
    }
    let clients = facts.connections.iter().filter(|c| c.vhost == sum.vhost);
    let mut sources: Vec<_> = clients
        .flat_map(|client| client.unroutable.iter().map(move |to| (client, to)))
        .collect();
    // oslo.messaging casts to `TOPIC_fanout` whether or not any service listens to the topic.
    let mut exchanges = sources.iter().map(|(_, (exchange, _))| exchange);
    let is_broadcast = !sources.is_empty() && exchanges.all(|name| name.ends_with("_fanout"));
    let is_expected = sum.dropped == 0 || is_broadcast;
    let severity = if is_expected { Notice } else { Warning };
    sources.sort_by_key(|(_, (_, count))| Reverse(*count));
    let sources = some_of(sources.iter().map(|(client, (exchange, count))| {
        format!(
            "{count} from {} to exchange {}",
            name(client),
            quoted(exchange)
        )
    }));
    let subject = format!("Publishes in vhost {}", quoted(&sum.vhost));
    let mut finding = Finding::new(Kind::Unroutable, severity, subject, "reach no queue")
        .because(format!(
            "In the last {} s: {} dropped, {} returned to their publishers.",
            facts.window_s, sum.dropped, sum.returned
        ))
        .because((!sources.is_empty()).then(|| format!("Since the clients connected: {sources}.")))
        .fix(
            "Compare the publishers' routing keys with the bindings. An alternate exchange would \
             keep such messages.",
            ctl("list_bindings", Some(("vhost", &sum.vhost)), &[]),
        )
        .weighing(sum.dropped + sum.returned);
    finding.vhost = Some(sum.vhost.clone());
    Some(finding)
}
