//! Access to a group's replica and queue machine for the handling of damage.

use std::collections::BTreeSet;

use bytes::Bytes;
use leveret_body_store::damage::Unreadable;
use leveret_bytes::QueueId;
use leveret_queue::{Effects, Machine, Replica, Seq};
use leveret_storage::{AppendError, RecordKind};

use super::ReplicatedGroup;
use crate::transfer::LostBySegment;

impl ReplicatedGroup {
    /// Calls `f` with the replica, under the group's lock.
    pub fn inspect_replica<R>(&self, f: impl FnOnce(&Replica) -> R) -> R {
        f(&self.state.lock().replica)
    }

    /// Calls `f` with the queue machine if this node leads, and proposes what it settles.
    pub fn with_leading_machine<R>(
        &self,
        now_ms: u64,
        f: impl FnOnce(&mut Machine, &mut Effects) -> R,
    ) -> Option<R> {
        let mut guard = self.state.lock();
        let leading = guard.leading.as_mut()?;
        let result = f(&mut leading.machine, &mut leading.effects);
        self.unlock_and_flush(guard, now_ms);
        Some(result)
    }

    /// Records which messages of a segment no member can read, so that snapshots do not wait for
    /// their repair.
    pub fn note_lost(&self, segment: u32, lost: &[Unreadable]) {
        let live: BTreeSet<u32> = self.inspect_replica(|replica| {
            let levels = replica.queues().flat_map(|(_, state)| &state.levels);
            levels
                .flat_map(|level| level.segments())
                .map(|segment| segment.0)
                .collect()
        });
        let mut known = self.lost.lock();
        known.retain(|segment, _| live.contains(segment));
        known.insert(segment, lost.to_vec());
    }

    pub(crate) fn lost(&self) -> LostBySegment {
        self.lost.lock().clone()
    }

    /// Journals an entry with new copies of `messages`, and points the group to it.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn store_copies(
        &self,
        entry: Bytes,
        messages: &[(QueueId, Seq)],
    ) -> Result<(), AppendError> {
        let journal = self.store.journal();
        let at = journal.append(RecordKind::Relocated, 0, self.id, 0, 0, entry, false)?;
        // A checkpoint may refer to the copies at once.
        journal.wait_durable(journal.end())?;

        let mut state = self.state.lock();
        for (queue, seq) in messages {
            state.replica.relocated(*queue, *seq, at, at);
        }
        if let Some(leading) = state.leading.as_mut() {
            leading.machine.relocated(messages, at);
        }
        Ok(())
    }
}
