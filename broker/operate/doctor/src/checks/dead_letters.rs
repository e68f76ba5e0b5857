//! Findings about dead letters and due messages that cannot enter their targets.

use super::queues::{about, within};
use crate::diagnosis::Severity::{Notice, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Dropped, Facts, Queue};

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    for queue in &facts.queues {
        if let Some((count, cause)) = facts.stuck_dead_letters.get(&queue.id) {
            findings.push(stuck(queue, *count, cause));
        }
        if let Some(dropped) = facts.will_keep.get(&queue.id) {
            findings.push(will_keep(queue, *dropped));
        }
    }
}

fn stuck(queue: &Queue, count: u64, cause: &str) -> Finding {
    let predicate = "has stuck dead letters or due messages";
    let columns = ["name", "state", "messages", "messages_dlx"];
    about(queue, Kind::DeadLettersStuck, Warning, predicate)
        .because(format!(
            "They cannot enter their target, so the queue keeps and retries {count}. Cause: \
             {cause}."
        ))
        .fix(
            "Remove the cause: declare the missing exchange or binding, make room in the target \
             queue, or start that queue's nodes. `leveret messages` shows, replays and deletes the \
             stuck messages.",
            within(queue, "list_queues", &columns),
        )
        .weighing(count)
}

fn will_keep(queue: &Queue, dropped: Dropped) -> Finding {
    let (what, to_drop) = match dropped {
        Dropped::DeadLetters => (
            "dead letters that are unroutable or refused",
            "give it `dead-letter-strategy: at-most-once` once the upgrade is finalized. Before \
             that, the key can disable a classic queue's whole policy",
        ),
        Dropped::WithoutPolicy => (
            "its dead letters, because their policy has a key that does not fit the queue",
            "remove the dead-letter exchange from that policy",
        ),
        Dropped::Exhausted => (
            "messages over the default delivery limit",
            "give it a `delivery-limit`",
        ),
        Dropped::DueMessages => (
            "mandatory messages that are unroutable when they are due",
            "publish them without `mandatory`",
        ),
    };
    let predicate = "can drop messages today, and will keep them once the upgrade is finalized";
    let columns = ["name", "arguments", "effective_policy_definition"];
    about(queue, Kind::QueueWillKeep, Notice, predicate)
        .because(format!("It drops {what}."))
        .fix(
            format!(
                "Kept messages use disk space until they move on. If you rely on the drop, {to_drop}."
            ),
            within(queue, "list_queues", &columns),
        )
}
