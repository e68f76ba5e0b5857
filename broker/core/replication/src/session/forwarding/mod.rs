//! Lets a node's sessions follow the queues that move between groups.
//!
//! A connection may name a queue's earlier group for as long as it keeps a consumer, a route or a
//! transaction. That group's session forwards the call. A consumer keeps its key, which is unique on
//! its node.
//!
//! - `switch` hands consumers, requests and uncommitted batches to their new sessions.
//! - `split` tracks a batch whose parts commit in several groups.
//! - `invariants` asserts what a switch preserves and establishes.

mod invariants;
mod split;
mod switch;

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::ConsumerSlot;
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

pub(super) use self::split::{Split, Watermark, queues_of};
pub use self::switch::{MovedQueue, SwitchedSession};
use super::GroupSession;
use super::state::SessionState;
use crate::protocol::ConsumerKey;

#[derive(Debug, Default)]
struct Table {
    /// The present group of each queue that has moved while this process runs.
    queues: FxHashMap<QueueId, GroupId>,
    /// The group that each of them has left last.
    sources: FxHashMap<QueueId, GroupId>,
    /// The consumers of those queues, with their present groups. They outlast a deleted queue.
    consumers: FxHashMap<ConsumerKey, (QueueId, GroupId)>,
    sessions: FxHashMap<GroupId, Weak<GroupSession>>,
}

/// The locations of moved queues, shared by all sessions of a node.
#[derive(Debug, Default)]
pub struct Forwarding {
    /// No other lock is taken while this one is held.
    table: RwLock<Table>,
    version: AtomicU64,
    consumer_serial: AtomicU32,
}

/// Keeps a consumer in the table until it is dropped.
#[derive(Debug)]
pub(super) struct Registration(Arc<Forwarding>, ConsumerKey);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.table.write().consumers.remove(&self.1);
    }
}

impl Forwarding {
    /// Rises whenever queues have moved. It is 0 until then.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The present group of a queue that is or was in `known`.
    #[inline]
    pub fn group_of(&self, queue: QueueId, known: GroupId) -> GroupId {
        match self.version() {
            0 => known,
            _ => *self.table.read().queues.get(&queue).unwrap_or(&known),
        }
    }

    /// Whether a queue has moved while this process runs.
    pub fn has_moved(&self, queue: QueueId) -> bool {
        self.version() > 0 && self.table.read().queues.contains_key(&queue)
    }

    /// Whether a queue's latest move was out of `group`.
    pub fn has_left(&self, queue: QueueId, group: GroupId) -> bool {
        self.table.read().sources.get(&queue) == Some(&group)
    }

    /// Forgets a deleted queue.
    pub fn forget(&self, queue: QueueId) {
        if self.version() > 0 {
            let mut table = self.table.write();
            table.queues.remove(&queue);
            table.sources.remove(&queue);
        }
    }

    /// Like [`Self::group_of`], for the queue of a consumer. It also knows a deleted queue.
    pub fn group_of_consumer(&self, slot: ConsumerSlot, queue: QueueId, known: GroupId) -> GroupId {
        let place = self.table.read().consumers.get(&slot.key()).copied();
        match place {
            Some((own, group)) if own == queue => group,
            _ => self.group_of(queue, known),
        }
    }

    pub(super) fn next_serial(&self) -> u32 {
        self.consumer_serial
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_add(1)
    }

    /// Lets the sessions of a moved queue's earlier groups find its consumer.
    pub(super) fn register(
        self: &Arc<Self>,
        key: ConsumerKey,
        queue: QueueId,
    ) -> Option<Registration> {
        if !self.has_moved(queue) {
            return None;
        }
        let mut table = self.table.write();
        let group = *table.queues.get(&queue)?;
        table.consumers.insert(key, (queue, group));
        Some(Registration(Arc::clone(self), key))
    }

    /// `None` only while the node shuts down.
    fn session(&self, group: GroupId) -> Option<Arc<GroupSession>> {
        self.table.read().sessions.get(&group)?.upgrade()
    }
}

impl GroupSession {
    /// The session that has taken over a queue from this one. The answer holds while `inner` is locked.
    #[inline]
    pub(super) fn successor(
        &self,
        inner: &SessionState,
        queue: QueueId,
    ) -> Option<Arc<GroupSession>> {
        if !inner.has_departures {
            return None;
        }
        let group = self.forwarding.group_of(queue, self.group);
        (group != self.group).then(|| self.forwarding.session(group))?
    }

    /// Runs `operation` on the session that has a consumer now, with that session's lock.
    #[inline]
    pub(super) fn with_holder<R>(
        &self,
        key: ConsumerKey,
        operation: impl for<'a> FnOnce(&'a GroupSession, parking_lot::MutexGuard<'a, SessionState>) -> R,
    ) -> R {
        let mut inner = self.inner.lock();
        if inner.has_departures && inner.consumer(key).is_none() {
            let place = self.forwarding.table.read().consumers.get(&key).copied();
            if let Some((_, group)) = place
                && group != self.group
                && let Some(next) = self.forwarding.session(group)
            {
                drop(inner);
                return next.with_holder(key, operation);
            }
        }
        operation(self, inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_of_a_deleted_queue_stays_in_the_group_to_which_that_has_moved() {
        let (queue, first_group, last_group) = (7, 256, 290);
        let forwarding = Arc::new(Forwarding::default());
        forwarding
            .table
            .write()
            .queues
            .insert(QueueId(queue), GroupId(last_group));
        forwarding.version.store(1, Ordering::Release);
        let slot = ConsumerSlot::from_key(1);
        let _registration = forwarding.register(slot.key(), QueueId(queue));
        forwarding.forget(QueueId(queue));
        let group = forwarding.group_of_consumer(slot, QueueId(queue), GroupId(first_group));
        assert_eq!(group, GroupId(last_group));
    }
}
