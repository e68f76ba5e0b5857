//! The group's stored state on this node: journal compaction, checkpoints and generations.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use leveret_cluster::reclaim::{Live, ReclaimError};
use leveret_queue::{Location, QueueId, QueueState, Replica};

use super::ReplicatedGroup;
use super::refusals::Refusals;
use crate::staging::{Staging, decode_records};
use crate::{BodyStore, Relocate};

impl ReplicatedGroup {
    /// Adds the group's live messages and their estimated bytes to `out`, by journal segment.
    /// Includes snapshots that are being sent, staged messages and pinned segments.
    pub fn live(&self, out: &mut BTreeMap<u32, Live>) {
        let mut state = self.state.lock();
        state.pinned.retain(|pinned| pinned.strong_count() > 0);
        let pinned: Vec<Arc<Replica>> = state.pinned.iter().filter_map(Weak::upgrade).collect();
        let pinned = pinned.iter().map(|replica| &**replica);
        for replica in std::iter::once(&state.replica).chain(pinned) {
            for (id, queue) in replica.queues() {
                self.store.add_live(id, queue, out);
            }
        }
        self.staging.live(out);
        drop(state);
        self.store.add_pinned(out);
    }

    /// Messages received from snapshots that are not installed.
    pub(crate) fn staging(&self) -> &Staging {
        &self.staging
    }

    /// Rewrites the live messages in `segments` at the end of the journal, up to about `bytes_max`
    /// bytes. The journal keeps the old copies until a checkpoint has the new locations.
    ///
    /// Returns the bytes written and the location of the last record.
    ///
    /// # Errors
    /// Returns an error if a segment cannot be read or the journal is poisoned.
    pub fn relocate(
        &self,
        segments: &[u32],
        bytes_max: u64,
    ) -> Result<(u64, Option<leveret_storage::Location>), ReclaimError> {
        let mut queues: Vec<(QueueId, QueueState)> = {
            let state = self.state.lock();
            let there = |queue: &QueueState| {
                let mut used = queue.levels.iter().flat_map(|level| level.segments());
                used.any(|(segment, _)| segments.contains(&segment))
            };
            let queues = state.replica.queues().filter(|(_, queue)| there(queue));
            queues.map(|(id, queue)| (id, queue.clone())).collect()
        };
        queues.sort_unstable_by_key(|(id, _)| *id);
        let journal = self.store.journal();
        let what = Relocate {
            store: &self.store,
            group: self.id,
            queues: &queues,
        };
        let mut last = None;
        let written = what.run(segments, bytes_max, |entry, moved| {
            let kind = leveret_storage::RecordKind::Relocated;
            let at = journal.append(kind, 0, self.id, 0, 0, entry, false)?;
            last = Some(at);
            let location = Location(at.to_u64());
            let mut guard = self.state.lock();
            let state = &mut *guard;
            for (queue, seq) in &moved {
                // Each record is its own barrier, because nothing is known about the records before
                // it.
                state.replica.relocated(*queue, *seq, location, location);
            }
            if let Some(leading) = state.leading.as_mut() {
                leading.machine.relocated(&moved, location);
            }
            Ok(at)
        })?;
        Ok((written, last))
    }

    /// Frees batch buffers that only a few messages keep in memory, if this node leads. Those
    /// messages are read from disk when they are needed.
    pub fn unpin(&self) {
        let mut queues: Vec<QueueId> = match &self.state.lock().leading {
            Some(leading) => leading.machine.queues().map(|q| q.id()).collect(),
            None => return,
        };
        while !queues.is_empty()
            && let Some(leading) = self.state.lock().leading.as_mut()
        {
            leading.machine.unpin(&mut queues);
        }
    }

    /// Records that a message needed for a snapshot cannot be read from this node's disk. Another
    /// replica should take over the leadership and send it.
    pub fn mark_unreadable(&self, error: &str) {
        if !self.unreadable.swap(true, Ordering::AcqRel) {
            tracing::error!(
                group = self.id,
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

    /// Encodes a checkpoint: the locations of staged records (`Staging::encode_records`, empty if
    /// there are none), `reserved u64`, then the replica.
    pub fn checkpoint(&self) -> Vec<u8> {
        let state = self.state.lock();
        let mut out = self.staging.encode_records();
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(&state.replica.encode());
        out
    }

    /// Restores the replica from the output of [`ReplicatedGroup::checkpoint`].
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid checkpoint.
    pub fn restore(&self, bytes: &[u8]) -> std::io::Result<()> {
        let (_, bytes) = decode_records(bytes)?;
        let rest = bytes
            .get(8..)
            .ok_or_else(|| std::io::Error::other("a checkpoint is too short"))?;
        let replica = Replica::decode(rest).map_err(std::io::Error::other)?;
        let mut state = self.state.lock();
        *self.refusals.lock() = Refusals::from_checkpoint(&replica);
        state.replica = replica;
        Ok(())
    }

    /// Steps down and replaces the replica with one received in a snapshot.
    pub fn replace(&self, replica: Replica) {
        self.step_down();
        let mut state = self.state.lock();
        *self.refusals.lock() = Refusals::from_checkpoint(&replica);
        state.replica = replica;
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
        *self.refusals.lock() = Refusals::default();
        drop(state);
        self.staging.clear();
        self.set_generation(generation);
    }

    /// Whether the group was recreated, in which case a session's batch numbers may be ahead of the
    /// replica's.
    pub(super) fn was_recreated(&self) -> bool {
        self.first_seq.load(Ordering::Acquire) > 1
    }

    /// Returns a copy of the replica. The journal keeps the segments that it refers to until the
    /// copy is dropped.
    pub fn pin_replica(&self) -> Arc<Replica> {
        let mut state = self.state.lock();
        let pinned = Arc::new(state.replica.clone());
        state.pinned.push(Arc::downgrade(&pinned));
        pinned
    }
}
