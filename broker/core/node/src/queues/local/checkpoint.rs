//! A local group's checkpoint, and the replay of the records that follow it.

use std::collections::BTreeMap;

use leveret_cluster::GroupId;
use leveret_cluster::log::compactor::Compactable;
use leveret_cluster::reclaim::{Reclaim, ReclaimError, Snapshot};
use leveret_queue::{EntryBuf, Location, Machine};
use leveret_replication::relocate_segments;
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
        let notes = self.store.keeps_notes().then(|| state.machine.notes());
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
        let state = self.store.index().encode(self.id, states, |format| {
            let mut state = leveret_queue::checkpoint::encode_as(&queues, format);
            leveret_queue::checkpoint::append_keys(&keys, &mut state);
            leveret_queue::checkpoint::append_amendments(&amendments, &mut state);
            if let Some(notes) = &notes {
                notes.append_section(&mut state);
            }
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

/// Replays a journal record into a machine during recovery.
pub(crate) fn replay(
    machine: &mut Machine,
    record: &Record,
) -> Result<(), leveret_queue::EntryError> {
    let entry = EntryBuf::shared(record.payload.clone());
    machine.replay(&entry, Location(record.location.to_u64()))
}
