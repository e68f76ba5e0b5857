//! Appends the messages of another broker's stream at their own offsets and times.
//!
//! The stored offset [`MARKER`] names the last message that is known to be a correct copy. An append
//! needs the stream to end there, and moves the marker only if each message got its offset. After a
//! client's publish, or a failure within an append, the stream therefore takes no further copies.
//! The source still has all messages, so the operator can start again.

use leveret_queue::{EntryBuilder, NewMessage, Receipt, StreamStats, StreamTracking};
use leveret_replication::session::Refused;
use leveret_topology::QueueInfo;

use super::{Backup, BackupError, await_cluster};
use crate::queues::streams::{StreamAdmin, StreamError};

/// The reference under which a stream keeps the offset of its last copied message.
const MARKER: &str = "leveret-migrate";
/// The task of the receipts. No task of the metadata reaches this id.
const TASK: u64 = (1 << 60) - 1;
/// The size at which an entry takes no further message.
const ENTRY_BYTES: usize = 1 << 20;
/// The entries that await their commit together. Each gap between offsets starts an entry.
const ENTRIES_IN_FLIGHT: usize = 1024;
/// The highest offset that leaves room for the stream's own messages.
const OFFSET_MAX: u64 = 1 << 62;

/// The reason why messages were not copied.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum StreamImportError {
    #[error(
        "the stream has already used the source's next offsets: a client has published to it, or a \
         node failed during the copy. Save any new messages, delete the stream at the destination, \
         and run the command again"
    )]
    OffsetsUsed,
    #[error("the offsets do not continue the copy; another migration may be running")]
    OutOfOrder,
    #[error("the stream refused messages: the disk is full, or the stream has moved")]
    Refused,
    #[error("{0}")]
    Stream(StreamError),
    #[error(transparent)]
    Storage(#[from] BackupError),
}

impl From<StreamError> for StreamImportError {
    fn from(error: StreamError) -> Self {
        StreamImportError::Stream(error)
    }
}

/// A copy into one stream. All methods block, and the caller runs one copy of a stream at a time.
pub struct StreamImport<'a> {
    backup: &'a Backup,
    stream: &'a QueueInfo,
    stats: StreamStats,
    tracking: StreamTracking,
}

fn value_of(tracked: &[(String, u64)], reference: &str) -> Option<u64> {
    let found = tracked.binary_search_by(|(name, _)| name.as_str().cmp(reference));
    tracked.get(found.ok()?).map(|(_, value)| *value)
}

impl<'a> StreamImport<'a> {
    /// Reads how far the copy has come.
    pub fn open(backup: &'a Backup, stream: &'a QueueInfo) -> Result<Self, StreamImportError> {
        let admin = StreamAdmin::new(&backup.queues, stream);
        Ok(StreamImport {
            backup,
            stream,
            stats: admin.stats()?,
            tracking: admin.tracking()?,
        })
    }

    fn admin(&self) -> StreamAdmin<'a> {
        StreamAdmin::new(&self.backup.queues, self.stream)
    }

    /// The offset behind the last copied message.
    pub fn next_offset(&self) -> u64 {
        value_of(&self.tracking.offsets, MARKER).map_or(0, |last| last.saturating_add(1))
    }

    /// Fails if the stream takes no further copies.
    pub fn check(&self) -> Result<(), StreamImportError> {
        if self.stats.next == self.next_offset() {
            Ok(())
        } else {
            Err(StreamImportError::OffsetsUsed)
        }
    }

    /// Appends messages with rising offsets, and waits until they are durable or committed.
    pub fn append<'m>(
        self,
        messages: impl Iterator<Item = (u64, NewMessage<'m>)>,
    ) -> Result<(), StreamImportError> {
        self.check()?;
        let (queue, mut next, mut count) = (self.stream.id, self.next_offset(), 0);
        let (mut entries, mut entry) = (Vec::new(), EntryBuilder::default());
        for (offset, message) in messages {
            if !(next..=OFFSET_MAX).contains(&offset) {
                return Err(StreamImportError::OutOfOrder);
            }
            if count > 0 && (offset > next || entry.len() >= ENTRY_BYTES) {
                entries.push(std::mem::take(&mut entry));
            }
            if entries.len() == ENTRIES_IN_FLIGHT {
                self.commit(std::mem::take(&mut entries))?;
            }
            let position = offset + 1;
            if !entry.restore(&[(queue, position)], &message, false) {
                return Err(StreamImportError::OutOfOrder);
            }
            entry.count_overhead();
            Receipt::Append {
                task: TASK,
                position,
            }
            .add_to(&mut entry, queue, true);
            (next, count) = (position, count + 1);
        }
        if count == 0 {
            return Ok(());
        }
        entries.push(entry);
        self.commit(entries)?;
        let after = self.admin().stats()?;
        if after.next != next || after.messages > self.stats.messages + count {
            return Err(StreamImportError::OffsetsUsed);
        }
        Ok(self.admin().store_offset(MARKER, next - 1)?)
    }

    /// Unlike [`Backup::fill`], this does not wait for each entry. A refused one leaves a gap, but
    /// the marker then stays before it.
    fn commit(&self, entries: Vec<EntryBuilder>) -> Result<(), StreamImportError> {
        let (queues, group) = (&self.backup.queues, self.stream.group);
        let is_accepted = match queues.session(group) {
            None => self
                .backup
                .fill(entries.into_iter().map(|entry| (group, entry)).collect())?,
            Some(session) => {
                let (refused, mut last) = (Refused::default(), 0);
                for entry in entries {
                    last = session.submit(Some(entry), &[], None, Some(&refused));
                }
                await_cluster(|| queues.committed(group) >= last).map_err(BackupError::from)?;
                refused.lock().is_empty()
            }
        };
        is_accepted.then_some(()).ok_or(StreamImportError::Refused)
    }

    /// Takes over the source's stored offsets and publisher sequences, unless this stream's are
    /// higher. Returns a remark for each consumer that may not continue at the same message.
    pub fn finish(self, mut source: StreamTracking) -> Result<Vec<String>, StreamImportError> {
        source.offsets.retain(|(name, _)| name != MARKER);
        let remarks = source.offsets.iter().filter_map(|(name, offset)| {
            Some(format!(
                "consumer {name:?} has stored offset {offset}, {}",
                self.remark(name, *offset)?
            ))
        });
        let remarks = remarks.collect();
        let own = &self.tracking;
        source
            .offsets
            .retain(|(name, offset)| value_of(&own.offsets, name) < Some(*offset));
        source
            .sequences
            .retain(|(name, id)| value_of(&own.sequences, name) < Some(*id));
        for (name, offset) in &source.offsets {
            self.admin().store_offset(name, *offset)?;
        }
        for (name, id) in &source.sequences {
            self.admin().raise_sequence(name, *id)?;
        }
        Ok(remarks)
    }

    fn remark(&self, consumer: &str, offset: u64) -> Option<String> {
        let first = self.stats.first.unwrap_or(self.stats.next);
        match value_of(&self.tracking.offsets, consumer) {
            Some(own) if own > offset => Some(format!(
                "and keeps the higher offset {own} that it has here"
            )),
            _ if offset > self.stats.next => {
                Some("which is past the end: start it before the publishers".to_owned())
            }
            _ if offset + 1 < first => Some(format!(
                "but retention has removed the messages before offset {first}"
            )),
            _ => None,
        }
    }
}
