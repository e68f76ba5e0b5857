//! A local group's checkpoint, and the replay of the records that follow it.

use std::collections::BTreeMap;

use leveret_body_store::relocate_segments;
use leveret_bytes::GroupId;
use leveret_cluster::log::compactor::Compactable;
use leveret_cluster::log::reclaim::{Reclaim, ReclaimError, Snapshot};
use leveret_queue::{EntryBuf, Machine, StoreError};
use leveret_storage::Record;

use super::QueueGroup;
use super::bounds::DroppedSettles;

impl Reclaim for QueueGroup {
    fn group(&self) -> GroupId {
        self.id
    }

    fn snapshot(&self) -> Snapshot {
        let no_commit = self.sliced_commit.lock();
        let mut state = self.state.lock();
        if state.dropped_settles == DroppedSettles::InMemory {
            state.dropped_settles = DroppedSettles::InSnapshot;
        }
        // The journal still has a message that has vanished from its queue, until this checkpoint.
        let durable = state
            .machine
            .queues()
            .filter(|queue| queue.settings().durable);
        let unbalanced = state
            .machine
            .find_unbalanced(durable.map(|queue| queue.id()));
        leveret_host::invariant!(
            unbalanced.is_none(),
            "a queue's messages do not add up: {unbalanced:?}"
        );
        let (frozen, keys) = (state.machine.freeze(), state.machine.seen_keys());
        let amendments = state.machine.amendments();
        let notes = state.machine.notes();
        let covers = state.log.journal().end();
        let next_index = state.log.next_index();
        drop((state, no_commit));
        let queues = frozen.into_states();
        let mut live = BTreeMap::new();
        for (id, queue) in &queues {
            self.store.add_live(*id, queue, &mut live);
        }
        self.store.add_pinned(&mut live);
        let states = queues.iter().map(|(_, queue)| queue);
        let state = self.store.index().encode(self.id, states, |locate| {
            let mut state = leveret_queue::checkpoint::encode_with(&queues, locate);
            leveret_queue::checkpoint::append_keys(&keys, &mut state);
            leveret_queue::checkpoint::append_amendments(&amendments, &mut state);
            notes.append_section(&mut state);
            state
        });
        Snapshot {
            live,
            state,
            covers,
            next_index,
        }
    }

    fn checkpointed(&self, state: &[u8]) {
        self.store.index().written(self.id, state);
        let dropped = &mut self.state.lock().dropped_settles;
        if *dropped == DroppedSettles::InSnapshot {
            *dropped = DroppedSettles::None;
        }
    }

    fn relocate(&self, segments: &[u32], bytes_max: u64) -> Result<u64, ReclaimError> {
        relocate_segments(
            self.store.journal(),
            &mut *self.messages(),
            segments,
            bytes_max,
        )
    }

    fn compactable(&self) -> Option<&dyn Compactable> {
        Some(self)
    }
}

/// Limit on exported bytes that wait in memory for the journal's writer.
const UNSYNCED_BYTES_MAX: usize = 16 << 20;

impl QueueGroup {
    /// Copies the transient messages to the journal, where replay ignores them. Returns a
    /// checkpoint of the queues that a restart would drop or shorten, or `None` if there are none.
    pub(crate) fn export_transient(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.state.allow_blocking();
        let state = &mut *self.state.lock_untimed();
        let ids = state.machine.transient_queues();
        if ids.is_empty() {
            return Ok(None);
        }
        let (log, mut unsynced) = (&mut state.log, 0);
        let failed = |error: leveret_storage::AppendError| StoreError(error.to_string());
        let mut append = |entry: bytes::Bytes| {
            if unsynced >= UNSYNCED_BYTES_MAX {
                let journal = log.journal();
                journal.wait_durable(journal.end()).map_err(failed)?;
                unsynced = 0;
            }
            unsynced += entry.len();
            log.append(entry, false).map_err(failed)
        };
        let states = state
            .machine
            .export_together(&ids, &*self.store, &mut append)?;
        let mut encoded = leveret_queue::checkpoint::encode(&Vec::from_iter(states));
        state
            .machine
            .notes_with_exports(&ids)
            .append_section(&mut encoded);
        Ok(Some(encoded))
    }
}

/// Replays a journal record into a machine during recovery.
pub(crate) fn replay(
    machine: &mut Machine,
    record: &Record,
) -> Result<(), leveret_queue::EntryError> {
    let entry = EntryBuf::shared(record.payload.clone());
    machine.replay(&entry, record.location)
}
