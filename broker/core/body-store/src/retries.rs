//! The delayed retry of each queue that has one, and the queues that resend expired messages. The
//! node keeps both equal to the metadata, and a queue machine reads them for requeued messages.

use std::sync::atomic::{AtomicBool, Ordering};

use leveret_bytes::QueueId;
use leveret_queue::Retry;
use parking_lot::RwLock;
use rustc_hash::{FxHashMap, FxHashSet};

/// The settings by queue. No other lock is taken while its lock is held.
#[derive(Debug, Default)]
pub struct Retries {
    was_used: AtomicBool,
    by_queue: RwLock<FxHashMap<QueueId, Retry>>,
    resending: RwLock<FxHashSet<QueueId>>,
}

impl Retries {
    /// Whether any queue has had delayed retry since the node started.
    #[inline]
    pub fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Acquire)
    }

    /// The settings of a queue. It takes no lock on a node that does not use the feature.
    #[inline]
    pub fn get(&self, queue: QueueId) -> Option<Retry> {
        let by_queue = self.was_used().then(|| self.by_queue.read())?;
        by_queue.get(&queue).copied()
    }

    /// Sets or removes the settings of a queue.
    pub fn set(&self, queue: QueueId, retry: Option<Retry>) {
        match retry {
            Some(retry) => {
                self.by_queue.write().insert(queue, retry);
                self.was_used.store(true, Ordering::Release);
            }
            None if self.was_used() => drop(self.by_queue.write().remove(&queue)),
            None => {}
        }
    }

    /// See [`leveret_queue::Store::resends_expired`].
    pub(crate) fn is_resending(&self, queue: QueueId) -> bool {
        self.resending.read().contains(&queue)
    }

    /// Sets whether a queue [resends expired messages](leveret_queue::Store::resends_expired).
    pub fn set_resending(&self, queue: QueueId, is_resending: bool) {
        if is_resending {
            self.resending.write().insert(queue)
        } else {
            self.resending.write().remove(&queue)
        };
    }

    /// Replaces the set of the queues that resend expired messages.
    pub fn replace_resending(&self, queues: FxHashSet<QueueId>) {
        *self.resending.write() = queues;
    }

    /// Replaces the settings of all queues.
    pub fn replace(&self, by_queue: FxHashMap<QueueId, Retry>) {
        let is_used = !by_queue.is_empty();
        *self.by_queue.write() = by_queue;
        self.was_used.fetch_or(is_used, Ordering::Release);
    }
}
