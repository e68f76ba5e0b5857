//! The log of a group that is not replicated.

use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};
use leveret_storage::{AppendError, Journal, RecordKind};

/// Appends the entries of one group to the journal. The group's state owns it, so appends happen
/// under the group's lock and entries are ordered as they were appended.
#[derive(Clone)]
pub struct GroupLog {
    group: GroupId,
    next_index: u64,
    journal: Arc<Journal>,
}

impl std::fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "GroupLog(group {}, next {})",
            self.group, self.next_index
        )
    }
}

impl GroupLog {
    /// Creates the log of `group`. Its next entry gets `next_index`, or 1 if that is 0.
    pub fn new(group: GroupId, next_index: u64, journal: Arc<Journal>) -> Self {
        GroupLog {
            group,
            next_index: next_index.max(1),
            journal,
        }
    }

    /// The index that the next entry gets.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }

    /// The journal that this log writes to.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// Reserves the next index for an entry that the caller appends as part of an atomic unit
    /// ([`Journal::append_unit`]).
    pub fn take_index(&mut self) -> u64 {
        self.next_index += 1;
        self.next_index - 1
    }

    /// Appends one entry. Set `sync` if a caller waits for it to become durable; otherwise it
    /// becomes durable within the journal's sync interval.
    ///
    /// # Errors
    /// The journal is poisoned or closed, or the entry is too large.
    pub fn append(&mut self, payload: Bytes, sync: bool) -> Result<Location, AppendError> {
        let location = self.journal.append(
            RecordKind::Entry,
            0,
            self.group,
            self.next_index,
            0,
            payload,
            sync,
        )?;
        self.next_index += 1;
        Ok(location)
    }
}
