//! Findings about dead letters and due messages that cannot enter their targets.

use super::queues::{about, within};
use crate::diagnosis::Severity::Warning;
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, MoreFacts};

pub(super) fn check(facts: &Facts, more: &MoreFacts, findings: &mut Vec<Finding>) {
    for queue in &facts.queues {
        let Some((count, cause)) = more.stuck_dead_letters.get(&queue.id) else {
            continue;
        };
        let predicate = "has stuck dead letters or due messages";
        let finding = about(queue, Kind::DeadLettersStuck, Warning, predicate)
            .because(format!("It keeps and retries {count}. Cause: {cause}."))
            .fix(
                "Bind a queue for them, make room in their target, or start its nodes.",
                within(
                    queue,
                    "list_queues",
                    &["name", "state", "messages", "messages_dlx"],
                ),
            );
        findings.push(finding.weighing(*count));
    }
}
