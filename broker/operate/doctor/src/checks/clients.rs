//! Findings about publishers.

use std::cmp::Reverse;

use leveret_calls::{is_celery_control, is_oslo_fanout};

use super::nodes::{about, can_store};
use super::resources::{low_on_disk, low_on_memory};
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Connection, Facts, Node, Publishing, Scope, Unroutable};
use crate::rank::Harm;
use crate::shell::ctl;
use crate::text::{counted, quoted, some_of};

/// The most exchanges whose unroutable routing keys a finding names, and the most keys of each.
const EXCHANGES_MAX: usize = 5;
const KEYS_MAX: usize = 8;

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    blocked(facts, scope, findings);
    findings.extend(throttled(facts));
    findings.extend(
        facts
            .unroutable
            .iter()
            .filter_map(|sum| unroutable(facts, scope, sum)),
    );
}

/// The name that the client gave to itself, or else that of its connection.
pub(super) fn name(client: &Connection) -> String {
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
        let resource = if nodes().any(|node| node.disk_free.alarm && !node.replicas_paused) {
            "disk space"
        } else if nodes().any(|node| node.memory.alarm) {
            "memory"
        } else {
            return;
        };
        let subject = if nodes().any(|node| node.replicas_paused) {
            "The publishers of one node"
        } else {
            "All publishers"
        };
        let finding = Finding::new(kind, Serious, subject.to_owned(), "are blocked")
            .because(format!("A node is low on {resource}."))
            .because(waiting)
            .fix(
                "Tell the broker's operator. Consumers keep working, and consuming frees the \
                  resource.",
                ctl("alarms", None, &[]),
            );
        return findings.push(finding);
    }
    for node in &facts.nodes {
        if node.memory.alarm {
            let predicate = if node.replicas_paused {
                "is low on memory and blocks its own publishers"
            } else {
                "is low on memory and blocks all publishers"
            };
            let finding = about(node, kind, Serious, predicate);
            let finding = low_on_memory(finding, facts, node).because(waiting.clone());
            findings.push(finding.because(why_uncontained(facts, node)));
        }
        if node.disk_free.alarm && !node.replicas_paused {
            let predicate = "is low on disk space and blocks all publishers";
            let finding = about(node, kind, Serious, predicate);
            let finding = low_on_disk(finding, facts, node).because(waiting.clone());
            findings.push(finding.because(why_uncontained(facts, node)));
        }
    }
}

/// Why the other nodes do not go on without a node that has an alarm.
fn why_uncontained(facts: &Facts, node: &Node) -> Option<String> {
    let members = facts.nodes.len();
    if members == 1 || node.replicas_paused {
        return None;
    }
    let healthy = facts.nodes.iter().filter(|node| can_store(node)).count();
    Some(if healthy * 2 <= members {
        format!(
            "Nodes that run without an alarm: {healthy} of {members}, which is no majority. They \
             cannot store messages without this node."
        )
    } else {
        "The alarm blocks the publishers of the other nodes too. Either cluster.alarm_scope is set \
         to cluster, or publishers kept filling queues that cannot do without this node."
            .to_owned()
    })
}

fn throttled(facts: &Facts) -> Option<Finding> {
    let waiting = publishers(facts, Publishing::Throttled)?;
    let (subject, predicate) = ("Publishers".to_owned(), "are slowed down by backpressure");
    let why = "They publish faster than the disks, the replicas or the consumers take messages.";
    let finding = Finding::new(Kind::PublishersThrottled, Notice, subject, predicate)
        .because(why.to_owned())
        .because(waiting)
        .fix(
            "No message is lost. If this lasts, look for a slow disk or slow consumers.",
            ctl("list_connections name user state", None, &[]),
        );
    Some(finding)
}

fn exchange_name(name: &str) -> String {
    if name.is_empty() {
        "the default exchange".to_owned()
    } else {
        format!("exchange {}", quoted(name))
    }
}

fn unroutable(facts: &Facts, scope: &Scope, sum: &Unroutable) -> Option<Finding> {
    let exchanges = sum.exchanges.iter();
    let (of_celery, mut exchanges): (Vec<_>, Vec<_>) =
        exchanges.partition(|(name, _)| is_celery_control(name));
    let of_others = |at: usize, total: u64| {
        total.saturating_sub(of_celery.iter().map(|(_, counts)| counts[at]).sum())
    };
    let (dropped, returned) = (of_others(0, sum.dropped), of_others(1, sum.returned));
    if exchanges.is_empty() && !of_celery.is_empty() || (dropped, returned) == (0, 0) {
        return None;
    }
    exchanges.sort_by_key(|(name, counts)| (is_oslo_fanout(name), Reverse(**counts)));
    let mut dropping = exchanges.iter().filter(|(_, counts)| counts[0] > 0);
    let has_loss = if exchanges.is_empty() {
        dropped > 0
    } else {
        dropping.any(|(name, _)| !is_oslo_fanout(name))
    };
    let severity = if has_loss { Warning } else { Notice };
    let is_broadcast = !has_loss && dropped > 0;
    // The default exchange has neither bindings nor an alternate exchange.
    let mut others = exchanges.iter().filter(|(name, _)| !is_oslo_fanout(name));
    let is_direct = !exchanges.is_empty() && others.all(|(name, _)| name.is_empty());
    let clients = facts.connections.iter().filter(|c| c.vhost == sum.vhost);
    let mut sources: Vec<_> = clients
        .flat_map(|client| client.unroutable.iter().map(move |to| (client, to)))
        .filter(|(_, (exchange, _))| !is_celery_control(exchange))
        .collect();
    let (advice, list) = if is_broadcast {
        (
            "That is normal for OpenStack, which casts to a fanout exchange whether or not a \
             service listens. No action is needed.",
            "list_bindings",
        )
    } else if is_direct {
        (
            "Their routing keys name queues that do not exist. Correct them, or declare the queues.",
            "list_queues name",
        )
    } else {
        (
            "Compare the publishers' routing keys with the bindings. An alternate exchange would \
             keep such messages.",
            "list_bindings",
        )
    };
    sources.sort_by_key(|(_, (name, count))| (is_oslo_fanout(name), Reverse(*count)));
    // The keys may be those of other users' messages.
    let keys = (scope.user.is_none()).then(|| facts.unroutable_keys(&sum.vhost));
    let keys = exchanges.iter().filter_map(|(name, _)| {
        let keys = keys.as_ref()?.get(name.as_str())?;
        let keys = Vec::from_iter(keys.iter().take(KEYS_MAX).map(|key| quoted(key))).join(", ");
        (!is_oslo_fanout(name)).then(|| {
            format!(
                "The latest routing keys at {}: {keys}.",
                exchange_name(name)
            )
        })
    });
    let keys = Vec::from_iter(keys.take(EXCHANGES_MAX));
    let exchanges = some_of(exchanges.iter().map(|(name, [dropped, returned])| {
        format!("{} to {}", dropped + returned, exchange_name(name))
    }));
    let sources = some_of(sources.iter().map(|(client, (exchange, count))| {
        format!(
            "{count} from {} to {}",
            name(client),
            exchange_name(exchange)
        )
    }));
    let subject = format!("Publishes in vhost {}", quoted(&sum.vhost));
    let mut finding = Finding::new(Kind::Unroutable, severity, subject, "reach no queue")
        .because(format!(
            "In the last {} s: {dropped} dropped, {returned} returned to their publishers.",
            facts.window_s
        ))
        .because(
            (!sources.is_empty())
                .then(|| format!("Of the connected clients, since they connected: {sources}.")),
        )
        .because((!exchanges.is_empty()).then(|| {
            format!(
                "Of all clients, in the last {} s: {exchanges}.",
                facts.window_s
            )
        }))
        .fix(advice, ctl(list, Some(("vhost", &sum.vhost)), &[]))
        .weighing(dropped + returned);
    finding.evidence.extend(keys);
    finding.vhost = Some(sum.vhost.clone());
    if is_broadcast {
        finding.harm = Harm::Routine;
    }
    Some(finding)
}
