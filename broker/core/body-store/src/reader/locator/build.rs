//! Writes locator files for the stretches of a journal in which queues interleave.

use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;

use leveret_bytes::{Location, QueueId};
use leveret_cluster::{METADATA_GROUP, STAGED};
use leveret_queue::entry::{EntryError, EntryReader, Op, batch};
use leveret_queue::{Message, Run, Seq};
use leveret_storage::record::{HEADER_BYTES, stored_bytes};
use leveret_storage::{Journal, ReadError, Record, RecordHeader, RecordKind};

use super::Locators;
use super::format::{Item, Stretch};
use crate::reader::piece::SHORT_RECORD_BYTES;

/// A stretch ends after the record that brings it to this size, or to this number of messages.
const STRETCH_BYTES: u32 = 16 << 20;
const ITEMS_MAX: usize = 128 * 1024;
/// The builder skips the rest of a segment if locators would not halve the reads of any queue in a
/// sample of this many bytes.
const SAMPLE_BYTES: u32 = 1 << 20;
/// A file is written only if it is at most 1/`FILE_SHARE` of its stretch.
const FILE_SHARE: usize = 4;
/// The unit in which the page cache reads.
const PAGE_BYTES: u32 = 4096;

/// Whether walking the records of a queue's `items` reads at least twice their pages.
fn is_worth_listing(items: &[Item]) -> bool {
    let pages = |start: u32, end: u32| {
        u64::from(end.div_ceil(PAGE_BYTES).saturating_sub(start / PAGE_BYTES))
    };
    let (mut walked, mut walked_end, mut own, mut own_end) = (0, None::<u32>, 0, 0_u32);
    for item in items {
        // A walk also reads what lies between two records of one run.
        let is_near = |end: &u32| item.record.saturating_sub(*end) <= Run::GAP_BYTES_MAX;
        let near = walked_end.filter(is_near);
        let start = near.map_or(item.record, |end| end.next_multiple_of(PAGE_BYTES));
        walked += pages(start, item.record_end);
        walked_end = Some(item.record_end);
        own += pages(
            item.op.max(own_end.next_multiple_of(PAGE_BYTES)),
            item.op + item.len,
        );
        own_end = own_end.max(item.op + item.len);
    }
    walked >= 2 * own
}

/// Sorts `items`, and returns those of each queue that is worth listing.
fn lists(items: &mut Vec<Item>) -> Vec<&[Item]> {
    items.sort_unstable_by_key(|item| (item.queue, item.record, item.seq, item.op));
    items.dedup_by_key(|item| (item.queue, item.record, item.seq));
    let lists = items.chunk_by(|a, b| a.queue == b.queue);
    // Only a walk tells the records of a moving queue's two groups apart.
    let is_of_one_group = |list: &[Item]| list.iter().all(|item| item.group == list[0].group);
    lists
        .filter(|list| list.iter().all(|item| item.len > 0))
        .filter(|list| is_worth_listing(list) && is_of_one_group(list))
        .collect()
}

/// Adds the messages of a record to `items`, once for each of their queues.
fn add_items(record: &Record, items: &mut Vec<Item>) -> Result<(), EntryError> {
    let (header, start) = (&record.header, record.location.offset());
    for entry in batch::entries(&record.payload)? {
        let reader = EntryReader::new(&entry)?;
        let entry_start = HEADER_BYTES + entry.as_ptr().addr() - record.payload.as_ptr().addr();
        let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
        for op in reader.stored_ops() {
            let op = op?;
            if !matches!(op.op, Op::Enqueue | Op::Relocated) {
                continue;
            }
            if items.len() > 2 * ITEMS_MAX {
                // Such a wide fanout is not worth the memory.
                return Err(EntryError::Malformed(op.at as usize));
            }
            // A locator cannot name a message of a chunk. An empty item leaves its stream unlisted.
            let message = op.record().is_none().then(|| reader.message(&op));
            let bytes = message.as_ref().map_or(&[][..], Message::op_bytes);
            let item = Item {
                queue: QueueId(0),
                seq: 0,
                group: header.group.0 as u16,
                record: start,
                record_end: start + stored_bytes(record.payload.len()) as u32,
                is_staged: header.kind == RecordKind::Relocated && header.index == STAGED,
                op: start + entry_start as u32 + op.at,
                len: bytes.len() as u32,
                checksum: crc32c::crc32c(bytes),
            };
            for slot in op.slots().filter(|_| op.op == Op::Enqueue) {
                if let Some((queue, next)) = table.get_mut(usize::from(slot)) {
                    let (queue, seq) = (*queue, std::mem::replace(next, next.saturating_add(1)));
                    items.push(Item { queue, seq, ..item });
                }
            }
            for (slot, seq) in op.places() {
                let queue = reader.queue(slot);
                items.extend(queue.map(|queue| Item { queue, seq, ..item }));
            }
        }
    }
    Ok(())
}

/// What became of a stretch.
enum Built {
    /// It is done, with or without a file. The next one starts here.
    Until(Location),
    /// It is not in the page cache.
    Cold,
}

fn next_segment(at: Location) -> Location {
    Location::new(at.segment().saturating_add(1), 0)
}

/// Goes through a journal or a pager once, and writes its locator files.
pub struct LocatorBuilder {
    locators: Arc<Locators>,
    is_pager: bool,
    /// The start of the next stretch.
    next: Location,
    /// The starts of the parts of segments that were skipped because they needed the disk.
    cold: VecDeque<Location>,
}

impl std::fmt::Debug for LocatorBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LocatorBuilder(at {})", self.next)
    }
}

impl LocatorBuilder {
    /// Adopts the files of an earlier run of a journal. A pager's are removed.
    pub(crate) fn new(locators: Arc<Locators>, is_pager: bool) -> LocatorBuilder {
        locators.load(if is_pager {
            Location::ZERO
        } else {
            locators.journal.durable()
        });
        LocatorBuilder {
            locators,
            is_pager,
            next: Location::ZERO,
            cold: VecDeque::new(),
        }
    }

    /// The end of the records that no crash can replace by others.
    fn limit(&self) -> Location {
        if self.is_pager {
            self.locators.journal.written()
        } else {
            self.locators.journal.durable()
        }
    }

    /// Whether a whole stretch waits for [`LocatorBuilder::build_next`].
    pub fn is_behind(&self) -> bool {
        let full = self.next.0.saturating_add(STRETCH_BYTES.into());
        full <= self.limit().0
    }

    /// Handles the next stretch, if there is one. It reads from the page cache only.
    pub fn build_next(&mut self) {
        if self.is_behind() {
            self.next = match self.build(self.next, true) {
                Built::Until(next) => next,
                Built::Cold => {
                    self.cold.push_back(self.next);
                    next_segment(self.next)
                }
            };
        }
    }

    /// Handles one of the stretches that were not in the page cache, and waits for the disk.
    pub fn build_cold(&mut self) {
        if let Some(start) = self.cold.pop_front()
            && let Built::Until(next) = self.build(start, false)
            && next.segment() == start.segment()
            && next > start
        {
            self.cold.push_front(next);
        }
    }

    /// Removes the files of segments that are gone.
    pub fn remove_orphans(&mut self) {
        let journal = &self.locators.journal;
        self.cold.retain(|at| journal.has_segment(at.segment()));
        self.locators.remove_orphans();
    }

    fn build(&self, start: Location, is_cached_only: bool) -> Built {
        let (journal, limit) = (&self.locators.journal, self.limit());
        if !journal.has_segment(start.segment()) {
            let ids = journal.segments().into_iter().map(|segment| segment.id);
            let next = ids.filter(|id| *id > start.segment()).min();
            return Built::Until(next.map_or(next_segment(start), |id| Location::new(id, 0)));
        }
        if let Some(stretch) = self.locators.stretch_at(start) {
            return Built::Until(stretch.end());
        }
        let mut walk = journal.walk_segment(start);
        if is_cached_only {
            walk = walk.exact().cached_only();
        }
        let has_messages = |header: &RecordHeader| {
            let is_kind = matches!(header.kind, RecordKind::Entry | RecordKind::Relocated);
            is_kind && header.group != METADATA_GROUP
        };
        let is_read = |h: &RecordHeader| has_messages(h) && h.len <= SHORT_RECORD_BYTES;
        let (mut items, mut end, mut is_sampled) = (Vec::<Item>::new(), start, false);
        let next = loop {
            let record = match walk.next_reading(is_read) {
                Some(Ok(record)) if record.location < limit => record,
                Some(Err(ReadError::Io { source, .. }))
                    if source.kind() == ErrorKind::WouldBlock =>
                {
                    return Built::Cold;
                }
                // The walk has reported the damage.
                Some(Err(_)) => return Built::Until(next_segment(start)),
                _ if start.segment() < limit.segment() => break next_segment(start),
                _ => break end,
            };
            if is_read(&record.header) {
                if add_items(&record, &mut items).is_err() {
                    return Built::Until(next_segment(start));
                }
            } else if has_messages(&record.header) || Journal::placeholder_bytes(&record).is_some()
            {
                // A large record belongs to no stretch, nor does a placeholder: a read must meet it.
                break walk.position();
            }
            end = walk.position();
            let is_full =
                end.offset() - start.offset() >= STRETCH_BYTES || items.len() >= ITEMS_MAX;
            let sample = items.first().map_or(0, |first| end.offset() - first.record);
            if !is_sampled && (sample >= SAMPLE_BYTES || is_full && sample > 0) {
                is_sampled = true;
                if lists(&mut items).is_empty() {
                    return Built::Until(next_segment(start));
                }
            }
            if is_full {
                break end;
            }
        };
        if is_sampled {
            self.write(start, end, &lists(&mut items));
        }
        Built::Until(next)
    }

    fn write(&self, start: Location, end: Location, lists: &[&[Item]]) {
        let journal = &self.locators.journal;
        let stretch = Stretch {
            start,
            end_offset: end.offset(),
            slots: 2 * lists.len() as u32 + 1,
        };
        let bytes = stretch.encode(journal.uuid(), lists);
        let is_small = bytes.len() * FILE_SHARE <= (end.offset() - start.offset()) as usize;
        if lists.is_empty() || !is_small || !journal.has_room(bytes.len() as u64) {
            return;
        }
        let (disk, dir) = journal.directory();
        let file = disk.create(&dir.join(stretch.name()));
        match file.and_then(|file| file.write_all_at(&mut [IoSlice::new(&bytes)], 0)) {
            Ok(()) => self.locators.add(stretch),
            Err(error) => {
                tracing::debug!(%error, "a locator file was not written");
                self.locators.remove(stretch);
            }
        }
    }
}
