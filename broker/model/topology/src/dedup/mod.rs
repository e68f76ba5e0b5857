//! Deduplication in the metadata: which queues and exchanges drop duplicates, and by what.
//!
//! The keys that were seen belong to the queue machines. `rules` reads arguments and policies, and
//! `route` finds the rules that apply to one message.

mod route;
mod rules;
#[cfg(test)]
mod tests;

use leveret_bytes::QueueId;
use rustc_hash::FxHashMap;

pub(crate) use self::route::{RouteGraph, Vertex};
use self::rules::QueueRule;
pub(crate) use self::rules::check_exchange;
use crate::model::{ExchangeInfo, ExchangePlugin, Name, QueueInfo};
use crate::outcome::Outcome;
use crate::pattern::Requirement;
use crate::policy::Effective;
use crate::state::VHost;

/// The key that a queue compares to recognise a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DedupBy {
    /// The `x-deduplication-header` of the messages that came through the exchange with this
    /// [`ExchangeInfo::plugin_id`].
    Exchange(u64),
    /// The `message-id` of the messages in a time window.
    MessageId,
    /// The `x-deduplication-header` of the messages that are in the queue.
    Queued,
}

/// One check for duplicates that a routed message must pass to enter a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DedupRule {
    /// The queue.
    pub queue: QueueId,
    /// The source of the deduplication key.
    pub by: DedupBy,
    /// The most keys that the queue keeps for this rule.
    pub capacity: u32,
    /// How long a key is kept, or `None` without a time limit.
    pub ttl_ms: Option<u64>,
}

impl DedupRule {
    /// The rule by which a queue remembers `capacity` message ids for `window_ms`.
    pub fn window(queue: QueueId, capacity: u32, window_ms: u64) -> DedupRule {
        DedupRule {
            queue,
            by: DedupBy::MessageId,
            capacity,
            ttl_ms: Some(window_ms),
        }
    }
}

/// The queues and exchanges of a virtual host that deduplicate. It follows from the rest of the
/// state, and lets a route without deduplication skip all lookups.
#[derive(Debug, Default)]
pub(crate) struct DedupIndex {
    queues: FxHashMap<QueueId, QueueRule>,
    exchanges: FxHashMap<u64, Name>,
}

/// The id of an exchange of the type `x-message-deduplication`.
fn exchange_id(exchange: &ExchangeInfo) -> Option<u64> {
    let is_deduplicating = exchange.plugin() == Some(ExchangePlugin::Deduplication);
    exchange.plugin_id().filter(|_| is_deduplicating)
}

impl DedupIndex {
    pub fn add_exchange(&mut self, exchange: &ExchangeInfo) {
        let entry = exchange_id(exchange).map(|id| (id, exchange.name.clone()));
        self.exchanges.extend(entry);
    }

    pub fn remove_exchange(&mut self, exchange: &ExchangeInfo) {
        if let Some(id) = exchange_id(exchange) {
            self.exchanges.remove(&id);
        }
    }

    pub fn remove_queue(&mut self, queue: QueueId) {
        self.queues.remove(&queue);
    }
}

impl VHost {
    /// Whether any queue or exchange of this virtual host deduplicates.
    #[inline]
    pub fn deduplicates(&self) -> bool {
        !(self.dedup.queues.is_empty() && self.dedup.exchanges.is_empty())
    }

    /// The exchanges of the type `x-message-deduplication`, by [`ExchangeInfo::plugin_id`].
    pub fn dedup_exchanges(&self) -> &FxHashMap<u64, Name> {
        &self.dedup.exchanges
    }

    /// The policy of this name. Operator policies have no keys for deduplication.
    fn dedup_policy(&self, name: Option<&Name>) -> Effective<'_> {
        Effective {
            policy: name.and_then(|name| self.policies.get(name)),
            ..Effective::default()
        }
    }

    fn queue_rule(&self, queue: &QueueInfo) -> Option<QueueRule> {
        QueueRule::of(queue, self.dedup_policy(queue.policy.as_ref()))
    }

    /// Updates the index for a new or changed queue.
    pub(crate) fn index_dedup(&mut self, queue: &QueueInfo) {
        match self.queue_rule(queue) {
            Some(rule) => self.dedup.queues.insert(queue.id, rule),
            None => self.dedup.queues.remove(&queue.id),
        };
    }

    /// Reports the queues and exchanges that keep the policy `name` as changed, after its keys for
    /// deduplication may have changed. Their records do not hold these keys, but cached routes do.
    pub(crate) fn follow_dedup_policy(
        &mut self,
        name: &Name,
        affected: &[Requirement],
        outcome: &mut Outcome,
    ) {
        let queues = self
            .queue_candidates(affected)
            .into_iter()
            .filter_map(|slot| self.queues.at(slot))
            .filter(|queue| {
                queue.policy.as_ref() == Some(name)
                    && self.queue_rule(queue).as_ref() != self.dedup.queues.get(&queue.id)
            });
        for queue in queues.cloned().collect::<Vec<_>>() {
            let after = QueueInfo::clone(&queue);
            self.replace_queue(queue, after, outcome);
        }
        let changed = &mut outcome.exchanges_changed;
        let exchanges = self.dedup.exchanges.values();
        let exchanges = exchanges.filter_map(|name| Some(&self.exchanges.get(name)?.info));
        changed.extend(
            exchanges
                .filter(|object| object.policy.as_ref() == Some(name))
                .cloned(),
        );
        changed.sort_by(|a, b| a.name.cmp(&b.name));
        changed.dedup_by(|a, b| a.name == b.name);
    }
}
