//! Keeps the restore of one queue from losing messages, and its copy from reaching live queues.

use leveret_node::QueueCounts;
use leveret_topology::setting::{self, Setting, Tag};
use leveret_topology::{DeclareQueue, EffectiveQueueSettings, QueueInfo, QueueType, VHost};
use serde::{Deserialize, Serialize};

const DEAD_LETTER_ROUTE: [&str; 2] = [
    setting::DEAD_LETTER_EXCHANGE.argument,
    setting::DEAD_LETTER_ROUTING_KEY.argument,
];

/// Removes the dead-letter route and the length limits from the declare of a copy.
pub(super) fn isolate_copy(vhost: &VHost, declare: &mut DeclareQueue) {
    if vhost.declared_type(declare) == QueueType::Stream {
        return;
    }
    let mut arguments = declare.arguments.as_table().clone();
    for row in Setting::tagged(Tag::NotCopied) {
        arguments.remove(row.argument);
    }
    declare.arguments = arguments.into();
    if vhost
        .declared_settings(declare)
        .dead_letter_exchange
        .is_some()
    {
        // Arguments override the policy, and no queue has the empty name.
        for name in DEAD_LETTER_ROUTE {
            declare.arguments.insert(name, "");
        }
    }
}

/// Whether a queue's dead letters can reach no queue.
pub(super) fn drops_dead_letters(queue: &QueueInfo) -> bool {
    queue.settings.dead_letter_exchange.is_none()
        || DEAD_LETTER_ROUTE
            .iter()
            .all(|name| queue.arguments.text(name) == Some(""))
}

/// Whether this many messages and body bytes exceed a length limit.
pub(crate) fn exceeds_limit(settings: &EffectiveQueueSettings, messages: u64, bytes: u64) -> bool {
    settings.max_length.is_some_and(|limit| messages > limit)
        || settings.max_length_bytes.is_some_and(|limit| bytes > limit)
}

/// A queue's totals at one moment. A purge lowers only `accounted`.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Balance {
    published: u64,
    /// The messages that are in the queue, were consumed or have expired.
    accounted: u64,
}

impl Balance {
    pub(super) fn of(counts: &QueueCounts<'_>) -> Balance {
        let counters = &counts.view.counters;
        let consumed = counters.acked + counters.delivered_no_ack + counters.got_no_ack;
        Balance {
            published: counters.published,
            accounted: counts.all + consumed + counters.expired,
        }
    }

    pub(super) fn arrived_since(self, earlier: Balance) -> u64 {
        self.published.saturating_sub(earlier.published)
    }

    /// The messages that have left in another way since `earlier`. At least `restored` have arrived
    /// meanwhile, even if a failure has set the counters back.
    pub(super) fn missing_since(self, earlier: Balance, restored: u64) -> u64 {
        let arrived = self.arrived_since(earlier).max(restored);
        earlier
            .accounted
            .saturating_add(arrived)
            .saturating_sub(self.accounted)
    }
}
