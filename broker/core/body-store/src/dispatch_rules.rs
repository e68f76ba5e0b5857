//! The [`Rules`] of each queue that has any. The node keeps them equal to the metadata, and a queue
//! machine reads them when it starts and after each change of its settings.

use std::sync::atomic::{AtomicBool, Ordering};

use leveret_bytes::QueueId;
use leveret_queue::dispatch::Rules;
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

/// The rules by queue. No other lock is taken while its lock is held.
#[derive(Debug, Default)]
pub struct DispatchRules {
    by_queue: RwLock<FxHashMap<QueueId, Rules>>,
    was_used: AtomicBool,
}

impl DispatchRules {
    pub(crate) fn get(&self, queue: QueueId) -> Rules {
        self.by_queue
            .read()
            .get(&queue)
            .cloned()
            .unwrap_or_default()
    }

    /// Whether any queue has had rules since the node started.
    pub fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Acquire)
    }

    /// Sets the rules of a queue. The default removes them.
    pub fn set(&self, queue: QueueId, rules: Rules) {
        if rules != Rules::default() {
            self.by_queue.write().insert(queue, rules);
            self.was_used.store(true, Ordering::Release);
        } else if self.was_used() {
            self.by_queue.write().remove(&queue);
        }
    }

    /// Replaces the rules of all queues.
    pub fn replace(&self, all: impl Iterator<Item = (QueueId, Rules)>) {
        let all: FxHashMap<_, _> = all
            .filter(|(_, rules)| *rules != Rules::default())
            .collect();
        self.was_used.fetch_or(!all.is_empty(), Ordering::Release);
        *self.by_queue.write() = all;
    }
}
