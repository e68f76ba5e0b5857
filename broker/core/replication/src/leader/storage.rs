//! The group's stored state on this node: journal compaction and generations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use leveret_body_store::{BodyStore, RELOCATE_SLICE};
use leveret_bytes::{Location, QueueId};
use leveret_cluster::log::compactor::{Compactable, Messages};
use leveret_cluster::log::reclaim::{Live, ReclaimError};
use leveret_queue::{QueueState, Replica, Seq};

use super::ReplicatedGroup;
use super::refusals::Refusals;
use crate::staging::Staging;

/// Copies the locations of all messages in a replica, for work outside the group's lock.
fn filled_queues(replica: &Replica) -> Vec<(QueueId, QueueState)> {
    let queues = replica.queues().filter(|(_, queue)| queue.messages() > 0);
    let copy = |queue: &QueueState| QueueState {
        bytes: queue.bytes,
        levels: queue.levels.clone(),
        ..QueueState::default()
    };
    queues.map(|(id, queue)| (id, copy(queue))).collect()
}

impl Compactable for ReplicatedGroup {
    fn messages(&self) -> Box<dyn Messages + '_> {
        let write = |entry, moved: Vec<_>| self.write_relocated(entry, &moved);
        self.store
            .journaled_messages(self.id, self.filled_queues(), write)
    }

    fn pinned(&self) -> BTreeSet<u32> {
        let mut pinned = BTreeMap::new();
        self.add_pinned(&mut pinned);
        pinned.into_keys().collect()
    }
}

impl ReplicatedGroup {
    /// Adds the group's live messages and their estimated bytes to `out`, by journal segment.
    /// Includes snapshots that are being sent, staged messages and pinned segments.
    pub fn live(&self, out: &mut BTreeMap<u32, Live>) {
        let state = self.state.lock();
        let queues = filled_queues(&state.replica);
        let pinned: Vec<Arc<Replica>> = state.pinned.iter().filter_map(Weak::upgrade).collect();
        // Under the lock, because installing a snapshot moves staged messages into the replica.
        self.staging.live(out);
        drop(state);
        let own = queues.iter().map(|(id, queue)| (*id, queue));
        for (id, queue) in own.chain(pinned.iter().flat_map(|replica| replica.queues())) {
            self.store.add_live(id, queue, out);
        }
        self.store.add_pinned(out);
    }

    /// The part of [`ReplicatedGroup::live`] that relocation cannot move.
    fn add_pinned(&self, out: &mut BTreeMap<u32, Live>) {
        let state = self.state.lock();
        let pinned: Vec<Arc<Replica>> = state.pinned.iter().filter_map(Weak::upgrade).collect();
        drop(state);
        for (id, queue) in pinned.iter().flat_map(|replica| replica.queues()) {
            self.store.add_live(id, queue, out);
        }
        self.staging.live(out);
        self.store.add_pinned(out);
    }

    /// An estimate of the bytes of the group's messages, counted once for each queue.
    pub fn journaled_bytes(&self) -> u64 {
        self.state.lock().replica.backlog_bytes()
    }

    /// The queues that have messages, sorted by id.
    fn filled_queues(&self) -> Vec<(QueueId, QueueState)> {
        let mut queues = filled_queues(&self.state.lock().replica);
        queues.sort_unstable_by_key(|(id, _)| *id);
        queues
    }

    /// Appends an entry of relocated messages, and points the messages to it in slices.
    fn write_relocated(
        &self,
        entry: Bytes,
        moved: &[(QueueId, Seq)],
    ) -> Result<Location, ReclaimError> {
        leveret_host::reached("a replica rewrites messages");
        let (journal, kind) = (self.store.journal(), leveret_storage::RecordKind::Relocated);
        let at = journal.append(kind, 0, self.id, 0, 0, entry, false)?;
        let location = at;
        for slice in moved.chunks(RELOCATE_SLICE) {
            let mut guard = self.state.lock_for("relocate");
            let state = &mut *guard;
            for (queue, seq) in slice {
                // Each record is its own barrier, because nothing is known about the records before
                // it.
                state.replica.relocated(*queue, *seq, location, location);
            }
            if let Some(leading) = state.leading.as_mut() {
                leading.machine.relocated(slice, location);
            }
        }
        Ok(at)
    }

    /// Messages received from snapshots that are not installed.
    pub(crate) fn staging(&self) -> &Staging {
        &self.staging
    }

    /// Records that a message needed for a snapshot cannot be read from this node's disk. Another
    /// replica should take over the leadership and send it.
    pub fn mark_unreadable(&self, error: &str) {
        if !self.unreadable.swap(true, Ordering::AcqRel) {
            tracing::error!(
                group = self.id.0,
                error,
                "cannot read a message that a follower needs; transferring the leadership to a \
                 node with another copy. Check the disk, and replace this node if the error \
                 persists"
            );
        }
    }

    /// Whether this node failed to read a message for a snapshot, and should hand over the
    /// leadership.
    pub fn is_unreadable(&self) -> bool {
        self.unreadable.load(Ordering::Acquire)
    }

    /// The store that holds the group's message bodies.
    pub fn store(&self) -> &Arc<BodyStore> {
        &self.store
    }

    /// Steps down and replaces the replica with one received in a snapshot.
    pub fn replace(&self, replica: Replica) {
        self.step_down();
        let mut state = self.state.lock();
        *self.refusals.lock() = Refusals::from_checkpoint(&replica);
        state.replica = replica;
        state.moving.watch = None;
    }

    /// Sets the group's generation. Each generation has its own range of sequence numbers, because
    /// clients may still hold messages of an earlier one.
    pub fn set_generation(&self, generation: u32) {
        /// Each generation has 2^40 sequence numbers per queue.
        const BITS: u32 = 40;
        let first = u64::from(generation) << BITS | 1;
        self.first_seq.store(first, Ordering::Release);
    }

    /// Recreates the group empty in a new generation. No entry of the previous generation is
    /// applied afterwards.
    pub fn recreate(&self, generation: u32) {
        self.step_down();
        let mut state = self.state.lock();
        state.replica = Replica::new();
        (state.removed, state.moving.watch) = Default::default();
        *self.refusals.lock() = Refusals::default();
        drop(state);
        self.staging.clear();
        self.set_generation(generation);
    }

    /// Returns a copy of the replica. The journal keeps the segments that it refers to until the
    /// copy is dropped.
    pub fn pin_replica(&self) -> Arc<Replica> {
        let mut state = self.state.lock();
        let pinned = Arc::new(state.replica.clone());
        state.pinned.retain(|pinned| pinned.strong_count() > 0);
        state.pinned.push(Arc::downgrade(&pinned));
        pinned
    }
}
