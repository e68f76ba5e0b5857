//! Orders the steps of an import, each of which takes effect at once.

use std::cmp::Reverse;

use rustc_hash::FxHashSet;

use super::ImportStep;
use crate::command::{Command, SetPolicy};

/// Moves the steps whose place in the file could make the import lose messages.
pub(super) fn arrange(steps: &mut Vec<ImportStep>) {
    rank_policies(steps);
    // A link brings the upstream's backlog at once, and drops what no binding matches.
    let is_upstream = |step: &mut ImportStep| match &step.command {
        Command::SetParameter(set) => set.component == "federation-upstream",
        _ => false,
    };
    let upstreams = Vec::from_iter(steps.extract_if(.., is_upstream));
    steps.extend(upstreams);
}

fn policy_of(step: &ImportStep) -> Option<&SetPolicy> {
    match &step.command {
        Command::SetPolicy(set) => Some(set),
        _ => None,
    }
}

/// Puts each policy before those that it outranks. A queue would otherwise get the limits of a lower
/// policy for a moment. Of several policies with one name, only the last stays.
fn rank_policies(steps: &mut Vec<ImportStep>) {
    let Some(first) = steps.iter().position(|step| policy_of(step).is_some()) else {
        return;
    };
    let mut policies = Vec::from_iter(steps.extract_if(.., |step| policy_of(step).is_some()));
    policies.reverse();
    let mut seen = FxHashSet::default();
    policies.retain(|step| {
        seen.insert(policy_of(step).map(|set| (set.operator, set.vhost.clone(), set.name.clone())))
    });
    let rank = |set: &SetPolicy| {
        let vhost = set.vhost.clone();
        (set.operator, vhost, Reverse(set.priority), set.name.clone())
    };
    policies.sort_by_cached_key(|step| policy_of(step).map(rank));
    steps.splice(first..first, policies);
}
