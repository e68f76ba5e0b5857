//! Findings about the message keys of queues.

use super::queues::{about, or_limit_deliveries, within};
use crate::diagnosis::Severity::Warning;
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, FailingKey, Queue};
use crate::text::{counted, duration, quoted};

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    for queue in &facts.queues {
        if let Some(key) = facts.failing_keys.get(&queue.id) {
            findings.push(or_limit_deliveries(blocked(queue, key), facts, queue));
        }
        if let Some(&(keys, unindexed)) = facts.full_key_indexes.get(&queue.id) {
            findings.push(index_full(queue, keys, unindexed));
        }
    }
}

/// Whether a failing key or a low rate explains a window without deliveries.
pub(super) fn explains_stall(facts: &Facts, queue: &Queue) -> bool {
    let rate = facts.delivery_rates.get(&queue.id);
    facts.failing_keys.contains_key(&queue.id)
        || rate.is_some_and(|rate| rate * (facts.window_s as f64) < 2.0)
}

fn blocked(queue: &Queue, key: &FailingKey) -> Finding {
    let name = key
        .name
        .as_ref()
        .map_or("One key".to_owned(), |it| format!("Key {}", quoted(it)));
    let advice = "Fix the consumer, or make it reject the message without requeueing it. The key's \
                  other messages then follow in order.";
    about(
        queue,
        Kind::KeyBlocked,
        Warning,
        "has a key that a failing message blocks",
    )
    .because(format!(
        "{name} has had no message acknowledged for {}, with {} and {} waiting.",
        duration(key.held_s),
        counted(key.requeues, "requeue"),
        counted(key.ready, "message")
    ))
    .because(
        (key.count > 1).then(|| format!("At least {} keys are blocked in this way.", key.count)),
    )
    .fix(advice, within(queue, "list_keys", &[&queue.name]))
    .weighing(key.ready)
}

fn index_full(queue: &Queue, keys: u64, unindexed: u64) -> Finding {
    let advice = "Add consumers, or raise the memory watermark of the queue's leader. The key \
                  indexes of a node may use a third of that watermark.";
    about(
        queue,
        Kind::KeyIndexFull,
        Warning,
        "has no memory to index more message keys",
    )
    .because(format!(
        "Its index has {}, and lacks {}. Those messages wait until earlier ones leave, even \
             if no consumer works on their keys.",
        counted(keys, "key"),
        counted(unindexed, "message")
    ))
    .fix(advice, within(queue, "list_keys", &[&queue.name]))
    .weighing(unindexed)
}
