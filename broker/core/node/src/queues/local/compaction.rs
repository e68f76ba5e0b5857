//! A local group's part in the compaction of the journal and of the pager, and its other copies of
//! messages.

use std::collections::BTreeSet;

use leveret_body_store::RELOCATE_SLICE;
use leveret_bytes::{Location, QueueId};
use leveret_cluster::log::compactor::{Compactable, Messages};
use leveret_queue::{Seq, StoreError};

use super::QueueGroup;
use crate::queues::follow_up::FollowUp;

impl Compactable for QueueGroup {
    fn messages(&self) -> Box<dyn Messages + '_> {
        let frozen = self.state.lock().machine.freeze();
        let queues = frozen.into_states();
        self.store
            .journaled_messages(self.id, queues, |entry, moved| {
                let at = self.state.lock().log.append(entry, false)?;
                for slice in moved.chunks(RELOCATE_SLICE) {
                    let mut state = self.state.lock_for("relocate");
                    state.machine.relocated(slice, at);
                }
                Ok(at)
            })
    }

    fn pinned(&self) -> BTreeSet<u32> {
        self.store.pinned_segments()
    }
}

/// The messages that a group has in the pager.
pub(crate) struct Pages<'a>(pub &'a QueueGroup);

impl Compactable for Pages<'_> {
    fn messages(&self) -> Box<dyn Messages + '_> {
        let group = self.0;
        let queues = group.state.lock().machine.paged();
        group.store.paged_messages(queues, move |moved, to| {
            group.state.lock().machine.repaged(moved, to, &*group.store);
        })
    }

    /// None, because the store leaves its pinned pager segments out itself.
    fn pinned(&self) -> BTreeSet<u32> {
        BTreeSet::new()
    }
}

impl QueueGroup {
    /// Runs [`leveret_queue::Machine::journal_slice`]. It fails if it would write under a disk alarm.
    pub(in crate::queues) fn journal_slice(
        &self,
        queue: QueueId,
        end: Seq,
        has_disk_alarm: bool,
    ) -> (Result<bool, StoreError>, FollowUp) {
        let mut guard = self.state.lock_queue("make_durable", queue);
        let state = &mut *guard;
        let log = &mut state.log;
        let mut append = |entry: bytes::Bytes| {
            if has_disk_alarm || !log.journal().has_room(entry.len() as u64) {
                return Err(StoreError("the disk is too full".to_owned()));
            }
            let at = log.append(entry, false);
            Ok(Location(
                at.map_err(|error| StoreError(error.to_string()))?.0,
            ))
        };
        let copied = state
            .machine
            .journal_slice(queue, end, &*self.store, &mut append);
        (copied, self.finish(guard))
    }

    /// An estimate of the bytes of the group's journaled messages, counted once for each queue.
    pub(crate) fn journaled_bytes(&self) -> u64 {
        self.state.lock().machine.backlog_bytes()
    }
}
