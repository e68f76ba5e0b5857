//! Findings about committed transactions whose messages have not reached all their queues.

use super::queues::{about, within};
use crate::diagnosis::Severity::Warning;
use crate::diagnosis::{Finding, Kind};
use crate::facts::Facts;

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    for queue in &facts.queues {
        let Some(&(count, age_s)) = facts.waiting_transactions.get(&queue.id) else {
            continue;
        };
        let predicate = "has not stored its messages of committed transactions";
        let finding = about(queue, Kind::TransactionsWaiting, Warning, predicate)
            .because(format!(
                "Waiting transactions: {count}, the oldest for {age_s} s. Their messages are kept, \
                 and their clients wait for the commit's answer."
            ))
            .fix(
                "The queue probably lacks a majority. Start those of its nodes that are down. This \
                 command lists them.",
                within(
                    queue,
                    "list_queues",
                    &["name", "state", "members", "online"],
                ),
            );
        findings.push(finding.weighing(count));
    }
}
