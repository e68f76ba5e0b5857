//! Findings about OpenStack agents that have left their queues behind.
//!
//! An RPC server of oslo.messaging consumes from `TOPIC.HOST`, which never expires. A restarted
//! server returns to that queue, whereas every restart abandons a reply queue.

use std::collections::BTreeMap;

use super::queues::{has_publishes, within};
use crate::causes::Suspect;
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Queue};
use crate::rank::Harm;
use crate::service::LONG_MS;
use crate::text::{counted, duration, quoted, some_of};

/// The most queues that one last resort deletes.
const DELETED_MAX: usize = 20;

/// A server that has left its queue.
pub(super) struct Departure<'a> {
    topic: &'a str,
    host: &'a str,
    unused_ms: u64,
}

/// The departure of this queue's server, if it has left.
pub(super) fn departure<'a>(facts: &Facts, queue: &'a Queue) -> Option<Departure<'a>> {
    let unused_ms = facts.symptoms.get(&queue.id)?.unused_ms?;
    let (topic, host) = topic_and_host(facts, queue).filter(|_| unused_ms >= LONG_MS)?;
    Some(Departure {
        topic,
        host,
        unused_ms,
    })
}

/// The parts of the name `TOPIC.HOST`.
fn topic_and_host<'a>(facts: &Facts, queue: &'a Queue) -> Option<(&'a str, &'a str)> {
    let (topics, name) = (facts.rpc_topics.get(&queue.vhost)?, &queue.name);
    if name.contains("_fanout") {
        return None;
    }
    // Both a topic and a host can contain dots.
    let (at, _) = name
        .match_indices('.')
        .find(|(at, _)| topics.contains(&name[..*at]))?;
    Some((&name[..at], &name[at + 1..]))
}

/// Whether all servers of an RPC topic share this queue.
pub(super) fn is_topic(facts: &Facts, queue: &Queue) -> bool {
    let topics = facts.rpc_topics.get(&queue.vhost);
    topics.is_some_and(|topics| topics.contains(&queue.name))
}

/// Whether the queue is named like one that an OpenStack process declares for its own consumer.
pub(crate) fn is_of_process(facts: &Facts, queue: &Queue) -> bool {
    is_topic(facts, queue)
        || super::queues::is_per_process(&queue.name)
        || topic_and_host(facts, queue).is_some()
}

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    let mut hosts = BTreeMap::<(&str, &str), Vec<(&Queue, Departure<'_>)>>::new();
    // The topics that have no server left, with the number of their departed hosts.
    let mut dead_topics = BTreeMap::<(&str, &str), usize>::new();
    for queue in &facts.queues {
        if queue.consumers == 0 && is_topic(facts, queue) {
            dead_topics.insert((&queue.vhost, &queue.name), 0);
        }
    }
    for queue in &facts.queues {
        if !facts.held_vhosts.contains(&queue.vhost)
            && let Some(departure) = departure(facts, queue)
        {
            let topic = dead_topics.entry((&queue.vhost, departure.topic));
            topic.and_modify(|hosts| *hosts += 1);
            let of_host = hosts.entry((&queue.vhost, departure.host)).or_default();
            of_host.push((queue, departure));
        }
    }
    for ((vhost, host), mut left) in hosts {
        left.sort_by_key(|(queue, _)| &queue.name);
        let unused_ms = left.iter().map(|(_, departure)| departure.unused_ms).max();
        let queues = Vec::from_iter(left.iter().map(|(queue, _)| *queue));
        let Some(mut finding) = departed(facts, host, unused_ms.unwrap_or(0) / 1000, &queues)
        else {
            continue;
        };
        for (_, Departure { topic, .. }) in &left {
            // If several services have left one host, the host is the cause. If one service has
            // left all of its hosts, the service is.
            match dead_topics.get(&(vhost, *topic)) {
                Some(1) if left.len() > 1 => finding.further_queues.push((*topic).to_owned()),
                Some(_) => finding.suspects.push(Suspect::Queue((*topic).to_owned())),
                None => {}
            }
        }
        findings.push(finding);
    }
}

fn departed(facts: &Facts, host: &str, unused_s: u64, queues: &[&Queue]) -> Option<Finding> {
    let first = queues.first()?;
    let ready = queues
        .iter()
        .filter_map(|queue| Some(queue.now?.ready))
        .sum();
    let is_wanted = queues.iter().any(|queue| has_publishes(queue));
    let severity = if unused_s < facts.window_s {
        Notice
    } else if is_wanted {
        Serious
    } else {
        Warning
    };
    let subject = format!(
        "An OpenStack agent of host {} in vhost {}",
        quoted(host),
        quoted(&first.vhost)
    );
    let evidence = format!(
        "No consumer for {}: {}. Waiting: {}.",
        duration(unused_s),
        some_of(queues.iter().map(|queue| quoted(&queue.name))),
        counted(ready, "message")
    );
    let advice = "Start the agent. If its host is gone for good, remove its service from OpenStack \
                  and delete its queues.";
    let delete = |queue: &&Queue| within(queue, "delete_queue --if-unused", &[&queue.name]);
    let mut deletes = queues.iter().filter_map(delete).take(DELETED_MAX);
    let mut finding = Finding::new(
        Kind::AgentDeparted,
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
    finding.further_queues = queues[1..].iter().map(|queue| queue.name.clone()).collect();
    finding.host = Some(host.to_owned());
    if is_wanted {
        finding.harm = Harm::SomeClients;
    }
    Some(finding)
}
