//! The facts about discarded messages, departed agents and the publishers that fill queues.

use std::cmp::Reverse;

use leveret_bytes::QueueId;
use leveret_doctor::facts::{Discards, Facts, Queue, Symptoms, TopPublisher};
use leveret_node::Node;
use leveret_topology::Topology;

use super::QueueSymptoms;
use crate::status::activity;

/// The most queues whose publishers are looked up.
const SUSPECTS_MAX: usize = 100;

/// The symptoms of the queues that this node leads.
pub(crate) fn own(node: &Node, window_s: u64) -> Vec<(QueueId, Symptoms)> {
    let now_ms = node.now_ms();
    let age = |ms: u64| now_ms.saturating_sub(ms);
    activity::own(node).survey(|queue| {
        let run = queue
            .discard_run()
            .filter(|run| age(run.last_ms) / 1000 < window_s);
        let discards = run.map(|run| Discards {
            expired: run.expired,
            dropped: run.dropped,
            age_ms: age(run.first_ms),
        });
        let unused_ms = queue.unused_since_ms().map(age);
        (discards.is_some() || unused_ms.is_some()).then_some(Symptoms {
            unused_ms,
            has_had_consumer: queue.has_had_consumer(),
            discards,
        })
    })
}

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    if facts.queues.is_empty() {
        return;
    }
    let window_s = facts.window_s;
    let answers = node.ask_all(&QueueSymptoms { window_s });
    facts.symptoms.extend(answers.concat());
    read_metadata(&node.topology(), facts);
    find_publishers(node, facts);
}

fn read_metadata(topology: &Topology, facts: &mut Facts) {
    for vhost in topology.vhosts() {
        // Each RPC server declares the exchange `TOPIC_fanout`, and a queue `TOPIC_fanout_ID`.
        let topics = facts
            .rpc_topics
            .entry(vhost.name().to_string())
            .or_default();
        for exchange in vhost.exchanges() {
            topics.extend(exchange.name.strip_suffix("_fanout").map(str::to_owned));
        }
        for queue in vhost.queues() {
            topics.extend(
                queue
                    .name
                    .split_once("_fanout_")
                    .map(|(topic, _)| topic.to_owned()),
            );
            let target = queue.settings.dead_letter_exchange.as_deref();
            if target.is_some_and(|name| topology.exchange(vhost.name(), name).is_some()) {
                facts.dead_lettering_queues.insert(queue.id);
                if queue.keeps_dead_letters() {
                    facts.keeping_queues.insert(queue.id);
                }
            }
            if queue.settings.single_active_consumer {
                facts.single_consumer_queues.insert(queue.id);
            }
        }
    }
}

fn find_publishers(node: &Node, facts: &mut Facts) {
    let excess = |queue: &Queue| {
        let length = queue.now?.length();
        let backlog = match queue.rejects_at {
            (None, None) => queue
                .past
                .map_or(0, |[start, _]| length.saturating_sub(start.length())),
            _ => length,
        };
        let discards = facts
            .symptoms
            .get(&queue.id)
            .and_then(|symptoms| symptoms.discards);
        let messages = backlog + discards.map_or(0, |run| run.expired + run.dropped);
        (messages > 0).then_some((Reverse(messages), queue.id))
    };
    let mut suspects = Vec::from_iter(facts.queues.iter().filter_map(excess));
    if suspects.is_empty() {
        return;
    }
    suspects.sort_unstable();
    let ids = Vec::from_iter(suspects.iter().take(SUSPECTS_MAX).map(|(_, id)| *id));
    for (id, activity) in ids.iter().zip(activity::of_queues(node, &ids)) {
        if let Some(top) = activity.connections.into_iter().next() {
            let publisher = TopPublisher {
                connection: top.name,
                client: top.client,
                user: top.publishes.user,
                messages: top.publishes.messages,
            };
            facts.top_publishers.insert(*id, publisher);
        }
    }
}
