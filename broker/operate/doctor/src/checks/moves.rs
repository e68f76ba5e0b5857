//! Findings about queues that need another group.

use std::collections::BTreeSet;

use leveret_bytes::QueueId;

use super::queues::name;
use crate::diagnosis::Severity::Warning;
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Queue};
use crate::shell::ctl;
use crate::text::{counted, some_of};

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    findings.extend(misplaced(facts));
    findings.extend(held_up(facts));
}

fn about(facts: &Facts, predicate: &str, is_affected: impl Fn(QueueId) -> bool) -> Option<Finding> {
    let queues: Vec<&Queue> = facts
        .queues
        .iter()
        .filter(|queue| is_affected(queue.id))
        .collect();
    let subject = counted(queues.len() as u64, "queue");
    let names = format!("{}.", some_of(queues.iter().copied().map(name)));
    (!queues.is_empty())
        .then(|| Finding::new(Kind::TooFewReplicas, Warning, subject, predicate).because(names))
}

fn misplaced(facts: &Facts) -> Option<Finding> {
    let finding = about(facts, "did not get the requested replicas", |id| {
        facts.misplaced_queues.contains(&id)
    })?;
    let cause =
        "A policy changed under a release up to 0.4.0, or cluster.default_replicas has changed.";
    let oversized = facts
        .queues
        .iter()
        .filter(|queue| facts.oversized_queues.contains(&queue.id));
    let oversized = some_of(oversized.map(name));
    let loss = (!oversized.is_empty()).then(|| {
        format!(
            "The command removes replicas of {oversized}. To keep them, raise the policy first."
        )
    });
    Some(finding.because(cause.to_owned()).because(loss).fix(
        "If an upgrade is not finalized, finalize it first. This command then moves the \
         queues, which keep serving their clients.",
        ctl("apply_replica_policies", None, &[]),
    ))
}

fn held_up(facts: &Facts) -> Option<Finding> {
    let obstacles = &facts.move_obstacles;
    let finding = about(facts, "cannot move to the requested replicas", |id| {
        obstacles.contains_key(&id)
    })?;
    let reasons: BTreeSet<&String> = facts
        .queues
        .iter()
        .filter_map(|queue| obstacles.get(&queue.id))
        .collect();
    let reasons = some_of(reasons.into_iter().cloned());
    Some(
        finding
            .because(format!("The last attempt failed: {reasons}."))
            .fix(
                "Remove the cause. The cluster tries again by itself.",
                ctl("cluster_status", None, &[]),
            ),
    )
}
