//! Measures and copies a group's live messages for compaction. A message that several queues hold
//! is counted once and written once.

use std::borrow::Cow;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::log::compactor::{Messages, Survey, walk};
use leveret_cluster::log::reclaim::ReclaimError;
use leveret_queue::{EntryBuilder, Message, QueueState, Seq};
use leveret_storage::{Journal, Record};
use rustc_hash::FxHashSet;

use crate::BodyStore;
use crate::live::{LiveMessages, Reference, Source};

/// The most references that may be pointed to their new record in one hold of a group's lock.
pub const RELOCATE_SLICE: usize = 256;

/// Size at which an entry of relocated messages is written.
const ENTRY_BYTES: usize = 256 << 10;
/// In small segments it is 1/`ENTRIES_MIN` of one, because an entry that does not fit leaves the
/// end of its segment unused.
const ENTRIES_MIN: usize = 32;
/// Bytes of a record's and an entry's header.
const ENTRY_HEADER_BYTES: usize = 56;
/// Bytes of a queue in an entry's table.
const TABLE_ITEM_BYTES: usize = 16;
/// Relocation waits for the journal's writer while more than this is not written.
const PENDING_BYTES_MAX: u64 = 8 << 20;

/// Bytes of the op that holds a relocated message, which may be a whole chunk.
fn op_bytes(references: usize, message: &Message) -> usize {
    let message = message.chunk_of_view().map_or(message, |(op, _)| op);
    let (exchange, routing_key, properties, body) = message.content();
    let content = exchange.len() + routing_key.len() + properties.len() + body.len();
    ((32 + 2 * references).next_multiple_of(8) + 8 * references + content).next_multiple_of(8)
}

/// Predicts the bytes that a [`Batcher`] writes.
#[derive(Default)]
struct Meter {
    entry_bytes_max: usize,
    segment: u32,
    /// The bytes and the queues of the entry that would be open.
    entry_bytes: usize,
    queues: FxHashSet<QueueId>,
    /// The stream and the first number of the last chunk.
    chunk: Option<Reference>,
}

impl Meter {
    fn add(&mut self, segment: u32, references: &[Reference], message: &Message) -> u64 {
        let view = message.chunk_of_view().zip(references.first());
        let chunk = view.map(|((_, index), (id, seq))| (*id, seq.wrapping_sub(index.into())));
        if std::mem::replace(&mut self.chunk, chunk) == chunk && chunk.is_some() {
            return 0;
        }
        if self.entry_bytes >= self.entry_bytes_max || segment != self.segment {
            (self.segment, self.entry_bytes) = (segment, 0);
            self.queues.clear();
        }
        let known = self.queues.len();
        self.queues.extend(references.iter().map(|(id, _)| *id));
        let table = (self.queues.len() - known) * TABLE_ITEM_BYTES;
        let header = usize::from(known == 0) * ENTRY_HEADER_BYTES;
        let op = op_bytes(references.len(), message);
        self.entry_bytes += op;
        (header + table + op) as u64
    }
}

/// Collects messages into entries and passes these to `write`, with their sorted references.
struct Batcher<'a, W> {
    journal: &'a Journal,
    write: W,
    entry_bytes_max: usize,
    entry: EntryBuilder,
    references: Vec<Reference>,
    written: u64,
}

impl<W> Batcher<'_, W>
where
    W: FnMut(Bytes, Vec<Reference>) -> Result<Location, ReclaimError>,
{
    fn add(&mut self, references: &[Reference], message: &Message) -> Result<(), ReclaimError> {
        if !self.entry.continues_chunk(references, message) {
            let bytes = op_bytes(references.len(), message);
            if bytes >= self.entry_bytes_max || !self.entry.has_slots(references.len()) {
                self.write_entry()?;
            }
            if !self.journal.has_room((self.entry.len() + bytes) as u64) {
                // The message stays where it is, and keeps its segment until a later round.
                return Ok(());
            }
        }
        self.entry.relocated(references, message);
        self.references.extend_from_slice(references);
        if self.entry.weight() >= self.entry_bytes_max && !self.entry.is_inside_chunk() {
            self.write_entry()?;
        }
        Ok(())
    }

    fn write_entry(&mut self) -> Result<(), ReclaimError> {
        if self.references.is_empty() {
            return Ok(());
        }
        let entry = std::mem::take(&mut self.entry).finish(None).to_bytes();
        let mut references = std::mem::take(&mut self.references);
        references.sort_unstable();
        self.written += entry.len() as u64;
        let at = (self.write)(entry, references)?;
        if self.journal.pending_bytes() > PENDING_BYTES_MAX {
            self.journal.wait_durable(at)?;
        }
        Ok(())
    }
}

/// The [`Messages`] of a queue group.
struct Relocator<'a, W> {
    live: LiveMessages<'a>,
    meter: Meter,
    batcher: Batcher<'a, W>,
}

impl<'a, W> Relocator<'a, W> {
    fn new(journal: &'a Journal, live: LiveMessages<'a>, write: W) -> Self {
        let entry_bytes_max = ENTRY_BYTES.min(journal.segment_size_bytes() as usize / ENTRIES_MIN);
        Relocator {
            live,
            meter: Meter {
                entry_bytes_max,
                ..Meter::default()
            },
            batcher: Batcher {
                journal,
                write,
                entry_bytes_max,
                entry: EntryBuilder::default(),
                references: Vec::new(),
                written: 0,
            },
        }
    }
}

impl<W> Messages for Relocator<'_, W>
where
    W: FnMut(Bytes, Vec<Reference>) -> Result<Location, ReclaimError>,
{
    fn measure(&mut self, record: &Record, survey: &mut Survey) {
        let segment = record.location.segment();
        self.live.each(record, |references, message| {
            let bytes = self.meter.add(segment, references, &message);
            survey.references += references.len() as u64;
            survey.bytes += bytes;
            survey.largest = survey.largest.max(bytes);
        });
    }

    fn copy(&mut self, record: &Record) -> Result<(), ReclaimError> {
        let mut result = Ok(());
        self.live.each(record, |references, message| {
            if result.is_ok() {
                result = self.batcher.add(references, &message);
            }
        });
        result
    }

    fn flush(&mut self) -> Result<u64, ReclaimError> {
        self.batcher.write_entry()?;
        Ok(std::mem::take(&mut self.batcher.written))
    }
}

impl BodyStore {
    /// The journaled messages of a group, for compaction. `queues` is sorted by id. `write` appends
    /// an entry of copies, and points the given messages to it.
    pub fn journaled_messages<'a>(
        &'a self,
        group: GroupId,
        queues: Vec<(QueueId, QueueState)>,
        write: impl FnMut(Bytes, Vec<(QueueId, Seq)>) -> Result<Location, ReclaimError> + 'a,
    ) -> Box<dyn Messages + 'a> {
        let live = LiveMessages::new(Source::Journal(group), Cow::Owned(queues));
        Box::new(Relocator::new(self.journal(), live, write))
    }

    /// The paged messages of a group, for compaction. `queues` is sorted by id. `moved` gets each
    /// slice of copied messages with their new location, and must release one of their two copies.
    pub fn paged_messages<'a>(
        &'a self,
        queues: Vec<(QueueId, QueueState)>,
        mut moved: impl FnMut(&[(QueueId, Seq)], Location) + 'a,
    ) -> Box<dyn Messages + 'a> {
        let write = move |entry: Bytes, references: Vec<Reference>| {
            let at = self.append_page(entry, references.len())?;
            for slice in references.chunks(RELOCATE_SLICE) {
                moved(slice, Location(at.0 | Location::PAGED));
            }
            Ok::<_, ReclaimError>(at)
        };
        let live = LiveMessages::new(Source::Pager, Cow::Owned(queues));
        Box::new(Relocator::new(self.pager(), live, write))
    }
}

/// Relocates `messages` out of `segments`, until the segment in which it reaches `bytes_max`.
/// Returns the bytes written.
///
/// # Errors
/// Returns an error if a segment cannot be read or the journal refuses an append.
pub fn relocate_segments(
    journal: &Journal,
    messages: &mut dyn Messages,
    segments: &[u32],
    bytes_max: u64,
) -> Result<u64, ReclaimError> {
    let mut written = 0;
    for &segment in segments {
        if written >= bytes_max {
            break;
        }
        let start = Location::new(segment, 0);
        walk(journal, start, |record| {
            messages.copy(record).map(|()| true)
        })?;
        written += messages.flush()?;
    }
    Ok(written)
}
