//! Findings about dead letters and due messages that cannot enter their targets.

use super::queues::{about, name, within};
use crate::diagnosis::Severity::{Notice, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Queue};
use crate::shell::{ctl, leveret};
use crate::text::{bytes, counted};

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    for queue in &facts.queues {
        if let Some((count, cause)) = facts.stuck_dead_letters.get(&queue.id) {
            findings.push(stuck(queue, *count, cause));
        }
        let services = facts.services.values();
        let dropped = services.filter_map(|service| service.dropped_letters.get(&queue.id));
        findings.extend(
            dropped
                .max()
                .map(|(count, cause)| dropping(queue, *count, cause)),
        );
        if facts.will_keep.contains(&queue.id) {
            findings.push(will_keep(queue));
        }
    }
}

fn stuck(queue: &Queue, count: u64, cause: &str) -> Finding {
    let predicate = "has stuck dead letters or due messages";
    let columns = ["name", "messages_dlx", "messages_dlx_cause"];
    about(queue, Kind::DeadLettersStuck, Warning, predicate)
        .because(format!(
            "They cannot enter their target, so the queue keeps and retries {count}. Cause: \
             {cause}."
        ))
        .fix(
            "Remove the cause: declare the missing exchange, binding or queue, make room in the \
             target queue, or start that queue's nodes. `leveret messages` with `--stuck` shows, replays \
             and deletes the stuck messages.",
            within(queue, "list_queues", &columns),
        )
        .weighing(count)
}

fn dropping(queue: &Queue, count: u64, cause: &str) -> Finding {
    let predicate = "drops dead letters or due messages that reach no queue";
    about(queue, Kind::DeadLettersDropped, Warning, predicate)
        .because(format!(
            "It has lately lost {}. Cause: {cause}.",
            counted(count, "message")
        ))
        .fix(
            "Correct the exchange or the routing key, or declare the missing exchange, binding or \
             queue. This command lists the bindings.",
            within(queue, "list_bindings", &[]),
        )
        .weighing(count)
}

/// Adds to a finding about space the messages that no consumer will take, and the command that
/// removes them. With a `vhost`, only its queues count.
pub(super) fn with_space_holders(finding: Finding, facts: &Facts, vhost: Option<&str>) -> Finding {
    let queues = || {
        let all = facts.queues.iter();
        all.filter(|queue| vhost.is_none_or(|vhost| queue.vhost == vhost))
    };
    let mut finding = finding;
    let of_sessions =
        Vec::from_iter(queues().filter(|queue| {
            queue.ready_bytes > 0 && facts.absent_session_queues.contains(&queue.id)
        }));
    if let Some(largest) = of_sessions.iter().max_by_key(|queue| queue.ready_bytes) {
        let purge = ctl(
            "purge_queue",
            Some(("vhost", &largest.vhost)),
            &[&largest.name],
        );
        finding = finding
            .because(format!(
                "The sessions of absent MQTT clients hold {} in {}, the most in {}.",
                bytes(of_sessions.iter().map(|queue| queue.ready_bytes).sum()),
                counted(of_sessions.len() as u64, "queue"),
                name(largest)
            ))
            .or_destroy("deletes the messages of that session's queue", purge);
    }
    let count = |queue: &Queue| Some(facts.stuck_dead_letters.get(&queue.id)?.0);
    let stuck = Vec::from_iter(queues().filter_map(|queue| Some((count(queue)?, queue))));
    if let Some((_, largest)) = stuck.iter().max_by_key(|(count, _)| *count) {
        let command = "messages delete --all-queues --stuck any";
        finding = finding
            .because(format!(
                "Stuck messages hold space until their cause is removed: {} in {}, the most in {}.",
                stuck.iter().map(|(count, _)| count).sum::<u64>(),
                counted(stuck.len() as u64, "queue"),
                name(largest)
            ))
            .or_destroy(
                "deletes all stuck messages of that queue's virtual host",
                leveret(command, Some(("vhost", &largest.vhost)), &[]),
            );
    }
    finding
}

fn will_keep(queue: &Queue) -> Finding {
    // Each node stops dropping them as soon as it runs this release.
    let predicate = "no longer drops stuck messages after this upgrade";
    let evidence = "Before the upgrade it dropped stuck dead letters beyond its length limit, \
                    and those that had expired or overflowed when space ran short.";
    let columns = ["name", "arguments", "effective_policy_definition"];
    about(queue, Kind::QueueWillKeep, Notice, predicate)
        .because(evidence.to_owned())
        .fix(
            "Kept messages use disk space until they move on. If you rely on the drop, give it \
             `dead-letter-strategy: at-most-once`.",
            within(queue, "list_queues", &columns),
        )
}
