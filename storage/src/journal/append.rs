//! Batch appends, and the level of persistence that their caller waits for.

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};

use super::Journal;
use super::tail::Pending;
use crate::error::AppendError;
use crate::record::{self, PAYLOAD_BYTES_MAX, RecordKind};

/// The persistence that the caller of an append waits for. The writer provides it without delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// The caller does not wait. The record is written and synced with the next awaited record, or
    /// when the sync interval expires.
    Nobody,
    /// The caller waits until the record is written, and so survives a process crash. The sync is
    /// not brought forward.
    Written,
    /// The caller waits until the record is synced, and so survives a power cut.
    Durable,
}

impl Wait {
    pub(super) const fn of(sync: bool) -> Wait {
        if sync { Wait::Durable } else { Wait::Nobody }
    }
}

/// A record to be appended.
#[derive(Debug, Clone)]
pub struct NewRecord {
    /// The record's kind, which must not be an internal one.
    pub kind: RecordKind,
    /// Caller-defined flags. They must not include `record::FLAGS_RESERVED`.
    pub flags: u8,
    /// The group that owns the record.
    pub group: GroupId,
    /// The group's log index, or another value that the kind defines.
    pub index: u64,
    /// The group's term.
    pub term: u64,
    /// At most [`PAYLOAD_BYTES_MAX`].
    pub payload: Bytes,
}

impl Journal {
    /// Appends records in order under one lock, and pushes their locations to `locations`.
    ///
    /// The batch is not atomic: a crash may keep only a prefix. The call does not block when the
    /// tail is full, so the caller must apply its own backpressure.
    ///
    /// # Errors
    /// As for [`Journal::append`]. The records before the rejected one stay in the journal, and
    /// their locations are in `locations`.
    pub fn append_all(
        &self,
        records: impl IntoIterator<Item = NewRecord>,
        wait: Wait,
        locations: &mut Vec<Location>,
    ) -> Result<(), AppendError> {
        let shared = &*self.shared;
        let records: Vec<_> = records
            .into_iter()
            .map(|new| (self.checksum(&new.payload), new))
            .collect();
        let mut wake = false;
        let mut tail = shared.tail.lock();
        let mut append = |(checksum, new): (_, NewRecord)| {
            if new.kind.is_internal() {
                return Err(AppendError::ReservedKind(new.kind as u8));
            }
            if new.flags & record::FLAGS_RESERVED != 0 {
                return Err(AppendError::ReservedFlags(new.flags));
            }
            if new.payload.len() > PAYLOAD_BYTES_MAX {
                return Err(AppendError::TooLarge(new.payload.len()));
            }
            let (location, woken) = tail.append(
                Pending {
                    checksum,
                    payload: new.payload,
                    location: Location::ZERO,
                    index: new.index,
                    term: new.term,
                    group: new.group,
                    kind: new.kind,
                    flags: new.flags,
                },
                wait,
            )?;
            locations.push(location);
            wake |= woken;
            Ok(())
        };
        let result = records.into_iter().try_for_each(&mut append);
        drop(tail);
        if wake {
            self.wake_writer();
        }
        result
    }
}
