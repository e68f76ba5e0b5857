//! Collects and submits messages that the node itself publishes.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::EntryBuilder;
use litemap::LiteMap;

use super::ENTRY_BYTES_MAX;
use crate::{Base, CommitPoint, EntrySink, Queues, Submission};

/// The commit points and sizes of submitted entries.
pub(crate) type Submitted = Vec<(CommitPoint, usize)>;

#[derive(Default)]
pub(crate) struct OwnEntries(LiteMap<GroupId, Vec<EntryBuilder>>);

impl EntrySink for OwnEntries {
    fn entry_for(&mut self, group: GroupId, queues: &[QueueId]) -> &mut EntryBuilder {
        let entries = self.0.entry(group).or_default();
        let is_full =
            |entry: &EntryBuilder| entry.len() >= ENTRY_BYTES_MAX || !entry.has_slots(queues.len());
        if entries.last().is_none_or(is_full) {
            entries.push(EntryBuilder::with_buffer(Default::default()));
        }
        let last = entries.len() - 1;
        &mut entries[last]
    }
}

impl OwnEntries {
    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied()
    }

    /// Returns `None` if the journal has failed. The node then stops.
    pub fn submit(self, base: &Base, queues: &Queues, is_awaited: bool) -> Option<Submitted> {
        // Nothing reads the outbox, so each batch has its own.
        let (outbox, mut submitted) = (Arc::default(), Submitted::new());
        for (group, entries) in self.0 {
            for entry in entries {
                let bytes = entry.len();
                let submission = Submission {
                    entry: Some(entry),
                    settles: &[],
                    sync: is_awaited,
                    is_awaited,
                };
                let receipt = queues
                    .submit(group, submission, &outbox, base.now_ms())
                    .ok()?;
                submitted.extend(
                    (receipt.commit != CommitPoint::Now).then_some((receipt.commit, bytes)),
                );
            }
        }
        Some(submitted)
    }
}
