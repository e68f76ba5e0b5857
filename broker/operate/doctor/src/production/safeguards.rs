//! The policies that give queues a bound and a delivery limit, without dropping a message.
//!
//! Only one policy applies to a queue. A new one therefore has all that the queue lacks, copies the
//! keys of its current policy, and outranks that.

use std::collections::BTreeMap;

use leveret_bytes::QueueId;

use crate::checks::policy;
use crate::facts::{Facts, Queue};
use crate::service::{Policy, Tier};

/// The most commands, and the most queues in each. The next run has those of further queues.
const COMMANDS_MAX: usize = 5;
const QUEUES_MAX: usize = 20;
/// The lowest bounds. A larger backlog gets twice its size.
const LENGTH_MIN: u64 = 1_000_000;
const BYTES_MIN: u64 = 1 << 30;
const DELIVERY_LIMIT: u64 = 20;

/// The keys that a queue lacks, and that a policy can give it without a loss.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Safeguards {
    /// The name of the policy that applies to the queue now.
    pub policy: Option<String>,
    /// A length limit that refuses publishes.
    pub needs_bound: bool,
    /// A delivery limit.
    pub needs_delivery_limit: bool,
    /// A dead-letter exchange.
    pub needs_target: bool,
}

/// One command for the queues that have the same virtual host, policy and needs.
pub(super) fn commands(
    facts: &Facts,
    needs: &BTreeMap<QueueId, Safeguards>,
    is_meant: fn(&Safeguards) -> bool,
) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&Queue>>::new();
    for queue in &facts.queues {
        if let Some(needs) = needs.get(&queue.id).filter(|needs| is_meant(needs)) {
            let group = groups.entry((&queue.vhost, needs)).or_default();
            group.extend((group.len() < QUEUES_MAX).then_some(queue));
        }
    }
    let groups = groups.iter();
    let commands = groups.filter_map(|((_, needs), queues)| command(facts, needs, queues));
    let located = commands.map(|command| facts.deployment.locate(&command));
    located.take(COMMANDS_MAX).collect()
}

fn command(facts: &Facts, needs: &Safeguards, queues: &[&Queue]) -> Option<String> {
    let first = queues.first()?;
    let mut policy = match &needs.policy {
        Some(name) => {
            let key = (Tier::Regular, first.vhost.clone(), name.clone());
            facts.policies.get(&key)?.clone()
        }
        None => Policy::default(),
    };
    let mut set = |key: &str, json: &dyn ToString| {
        policy.definition.insert(key.to_owned(), json.to_string());
    };
    if needs.needs_bound {
        let twice = |size: fn(&Queue) -> u64| {
            let sizes = queues.iter().map(|queue| size(queue));
            sizes.max().unwrap_or(0).saturating_mul(2)
        };
        let length = twice(|queue| queue.now.map_or(0, |now| now.length()));
        let bytes = twice(|queue| queue.ready_bytes + queue.unacked_bytes);
        set("max-length", &length.max(LENGTH_MIN));
        set("max-length-bytes", &bytes.max(BYTES_MIN));
        set("overflow", &r#""reject-publish""#);
    }
    if needs.needs_delivery_limit {
        set("delivery-limit", &DELIVERY_LIMIT);
    }
    if needs.needs_target {
        set("dead-letter-exchange", &r#""""#);
        set("dead-letter-routing-key", &r#""dead-letters""#);
    }
    // With the priority in its name, the policy replaces no earlier one that other queues need.
    let name = format!("safeguards-{}-{}", first.id, policy.priority.max(0));
    policy::outrank(&policy, Tier::Regular, &name, queues)
}
