//! Builds the command that changes one policy key for one queue, and keeps its other keys.

use super::queues::within;
use crate::facts::{Facts, Queue};
use crate::service::{Policy, Tier};
use crate::shell::exact_pattern;

/// The name of the policy that the advice gives a queue.
pub(super) fn name_for(queue: &Queue) -> String {
    format!("limit-queue-{}", queue.id)
}

/// The queue's policy of a tier, which is empty if none applies. `None` if it is unknown.
fn current(facts: &Facts, queue: &Queue, tier: Tier) -> Option<Policy> {
    let name = match tier {
        Tier::Operator => &queue.operator_policy,
        Tier::Regular => facts.rejecting_queues.get(&queue.id)?,
    };
    match name {
        Some(name) => facts
            .policies
            .get(&(tier, queue.vhost.clone(), name.clone()))
            .cloned(),
        None => Some(Policy::default()),
    }
}

/// Only one policy of a tier applies to a queue, so the new one copies and outranks the current one.
pub(super) fn set(
    facts: &Facts,
    queue: &Queue,
    tier: Tier,
    key: &str,
    value: u64,
) -> Option<String> {
    let mut policy = current(facts, queue, tier)?;
    policy.definition.insert(key.to_owned(), value.to_string());
    outrank(&policy, tier, &name_for(queue), &[queue])
}

/// The command that gives exactly these queues of one virtual host the keys of `policy`, at a
/// higher priority.
pub(crate) fn outrank(
    policy: &Policy,
    tier: Tier,
    name: &str,
    queues: &[&Queue],
) -> Option<String> {
    let pairs = policy
        .definition
        .iter()
        .map(|(key, value)| format!("{key:?}:{value}"));
    let definition = format!("{{{}}}", Vec::from_iter(pairs).join(","));
    let verb = match tier {
        Tier::Operator => "set_operator_policy",
        Tier::Regular => "set_policy",
    };
    let priority = policy.priority.max(0).checked_add(1)?;
    let command = format!("{verb} --apply-to queues --priority {priority}");
    let pattern = Vec::from_iter(queues.iter().map(|queue| exact_pattern(&queue.name))).join("|");
    within(queues.first()?, &command, &[name, &pattern, &definition])
}

/// Raises a limit from `from` to `to`. `None` unless a policy sets it.
pub(super) fn raise(facts: &Facts, queue: &Queue, key: &str, from: u64, to: u64) -> Option<String> {
    let sets_it = |tier: &Tier| {
        current(facts, queue, *tier)
            .is_some_and(|it| it.definition.get(key) == Some(&from.to_string()))
    };
    let tier = [Tier::Operator, Tier::Regular].into_iter().find(sets_it)?;
    set(facts, queue, tier, key, to)
}
