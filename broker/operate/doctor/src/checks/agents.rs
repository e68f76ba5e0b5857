//! Findings about OpenStack agents that have left their queues behind.
//!
//! An RPC server of oslo.messaging consumes from `TOPIC.HOST`, which never expires. A restarted
//! server returns to that queue, whereas every restart abandons a reply queue.

use std::collections::BTreeMap;

use super::queues::within;
use crate::diagnosis::Severity::{Notice, Warning};
use crate::diagnosis::{Finding, LaterKind};
use crate::facts::{Facts, MoreFacts, Queue};
use crate::service::LONG_MS;
use crate::text::{counted, duration, quoted, some_of};

/// The most queues that one last resort deletes.
const DELETED_MAX: usize = 20;

/// The host of the server that has left this queue, and the milliseconds since then.
pub(super) fn departure<'a>(more: &MoreFacts, queue: &'a Queue) -> Option<(&'a str, u64)> {
    let unused_ms = more.later.symptoms.get(&queue.id)?.unused_ms?;
    let (topics, name) = (more.later.rpc_topics.get(&queue.vhost)?, &queue.name);
    if unused_ms < LONG_MS || name.contains("_fanout") {
        return None;
    }
    // Both a topic and a host can contain dots.
    let (at, _) = name
        .match_indices('.')
        .find(|(at, _)| topics.contains(&name[..*at]))?;
    Some((&name[at + 1..], unused_ms))
}

pub(super) fn check(facts: &Facts, more: &MoreFacts, findings: &mut Vec<Finding>) {
    let mut hosts: BTreeMap<(&str, &str), (u64, Vec<&Queue>)> = BTreeMap::new();
    for queue in facts
        .queues
        .iter()
        .filter(|queue| !more.held_vhosts.contains(&queue.vhost))
    {
        if let Some((host, unused_ms)) = departure(more, queue) {
            let (longest_ms, queues) = hosts.entry((&queue.vhost, host)).or_default();
            *longest_ms = unused_ms.max(*longest_ms);
            queues.push(queue);
        }
    }
    for ((_, host), (unused_ms, mut queues)) in hosts {
        queues.sort_by_key(|queue| &queue.name);
        findings.extend(departed(facts, host, unused_ms / 1000, &queues));
    }
}

fn departed(facts: &Facts, host: &str, unused_s: u64, queues: &[&Queue]) -> Option<Finding> {
    let first = queues.first()?;
    let ready = queues
        .iter()
        .filter_map(|queue| Some(queue.now?.ready))
        .sum();
    let severity = if unused_s >= facts.window_s {
        Warning
    } else {
        Notice
    };
    let subject = format!(
        "An OpenStack agent of host {} in vhost {}",
        quoted(host),
        quoted(&first.vhost)
    );
    let evidence = format!(
        "No consumer for {}: {}. Waiting: {}. Calls to the agent time out.",
        duration(unused_s),
        some_of(queues.iter().map(|queue| quoted(&queue.name))),
        counted(ready, "message")
    );
    let advice = "Start the agent. If its host is gone for good, remove its service from OpenStack \
                  and delete its queues.";
    let delete = |queue: &&Queue| within(queue, "delete_queue --if-unused", &[&queue.name]);
    let mut deletes = queues.iter().filter_map(delete).take(DELETED_MAX);
    let mut finding = Finding::new(
        LaterKind::AgentDeparted,
        severity,
        subject,
        "has left its queues",
    )
    .because(evidence)
    .fix(
        advice,
        within(first, "list_queues name messages consumers", &[]),
    )
    .or_destroy("deletes these queues and their messages", deletes.next())
    .weighing(ready);
    finding.further_resorts = deletes.collect();
    finding.vhost = Some(first.vhost.clone());
    finding.queue = Some(first.name.clone());
    Some(finding)
}
