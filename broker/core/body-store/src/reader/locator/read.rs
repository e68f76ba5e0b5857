//! Reads a piece through a locator file.

use std::io::ErrorKind;

use leveret_bytes::{Location, QueueId};
use leveret_queue::{EntryBuf, Message, StoreError, Stored};
use leveret_storage::disk::{Advice, DiskFile};

use super::Locators;
use super::format::{Item, PROBE_BYTES, find_list};
use crate::reader::piece::{EXAMINED_BYTES_MAX, MESSAGE_BYTES_MAX, Mode, Piece, Wanted};

/// A piece goes on past the wanted messages up to this many messages or bytes, so that a queue
/// does not look its list up for each of them.
const EXTRA_MESSAGES_MAX: usize = 16;
const EXTRA_BYTES_MAX: usize = 16 << 10;
/// The examined bytes that one system call counts for.
const READ_BYTES: usize = 2048;

/// Why a locator file did not supply a piece.
enum Miss {
    /// A read needs the disk.
    Cold,
    /// The records must be walked.
    Walk,
}

fn read(file: &dyn DiskFile, buffer: &mut [u8], offset: u64, mode: Mode) -> Result<(), Miss> {
    let read = match mode {
        Mode::Cached => file.read_cached_at(buffer, offset),
        Mode::Ahead | Mode::Blocking => file.read_exact_at(buffer, offset),
    };
    read.map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => Miss::Cold,
        _ => Miss::Walk,
    })
}

fn in_journal(position: Location) -> Location {
    Location(position.0 & !Location::PAGED)
}

/// The parts of `items` that one read each can get.
fn adjacent(items: &[Item]) -> impl Iterator<Item = &[Item]> {
    items.chunk_by(|a, b| a.op + a.len == b.op)
}

fn bytes_of(items: &[Item]) -> usize {
    items.iter().map(|item| item.len as usize).sum()
}

/// The first of `items` that make up a piece. They are whole records.
fn select<'a>(items: &'a [Item], wanted: &Wanted, mode: Mode) -> &'a [Item] {
    let (mut count, mut bytes, mut reads, mut is_complete) = (0, 0, 0, false);
    for record in items.chunk_by(|a, b| a.record == b.record) {
        count += record.len();
        bytes += bytes_of(record);
        reads += adjacent(record).count();
        is_complete |= record
            .last()
            .is_some_and(|last| last.seq + 1 >= wanted.seqs.end);
        let has_extra = count >= EXTRA_MESSAGES_MAX || bytes >= EXTRA_BYTES_MAX;
        let is_full = bytes >= MESSAGE_BYTES_MAX || reads * READ_BYTES >= EXAMINED_BYTES_MAX;
        if is_full || is_complete && (has_extra || mode == Mode::Blocking) {
            break;
        }
    }
    &items[..count]
}

impl Locators {
    /// Like [`Piece::read`], but reads only the queue's own messages. Returns `None` if no file
    /// lists them.
    pub(in crate::reader) fn piece(
        &self,
        wanted: &Wanted,
        position: Location,
        mode: Mode,
    ) -> Option<Result<Piece, StoreError>> {
        match self.read_piece(wanted, position, mode) {
            Ok(piece) => Some(Ok(piece)),
            Err(Miss::Cold) => Some(Err(StoreError::deferred())),
            Err(Miss::Walk) => None,
        }
    }

    /// Whether a file lists the queue's messages around `position`. Waits for the disk.
    pub(in crate::reader) fn lists(&self, queue: QueueId, position: Location) -> bool {
        self.items(queue, position, Mode::Ahead).is_ok()
    }

    /// The queue's messages in the stretch that contains `position`.
    fn items(&self, queue: QueueId, position: Location, mode: Mode) -> Result<Vec<Item>, Miss> {
        let stretch = self.stretch_at(in_journal(position)).ok_or(Miss::Walk)?;
        let (disk, dir) = self.journal.directory();
        let file = disk
            .open(&dir.join(stretch.name()))
            .map_err(|_| Miss::Walk)?;
        file.disable_read_ahead();
        let mut slots = [0; PROBE_BYTES];
        read(&*file, &mut slots, stretch.probe_offset(queue), mode)?;
        let (offset, len) = find_list(&slots, queue).ok_or(Miss::Walk)?;
        let mut list = vec![0; len];
        read(&*file, &mut list, offset, mode)?;
        let items = stretch.decode(self.journal.uuid(), queue, &list);
        items.ok_or(Miss::Walk)
    }

    fn read_piece(&self, wanted: &Wanted, position: Location, mode: Mode) -> Result<Piece, Miss> {
        let all = self.items(wanted.queue, position, mode)?;
        let first = all.partition_point(|item| item.record < position.offset());
        let mut items = select(&all[first..], wanted, mode);
        let segment = self.journal.open_unverified(in_journal(position).segment());
        let segment = segment.filter(|_| !items.is_empty()).ok_or(Miss::Walk)?;
        if mode != Mode::Cached {
            // The disk then works on all of them at once.
            for ops in adjacent(items).skip(1) {
                let start = u64::from(ops[0].op);
                segment.advise(start..start + bytes_of(ops) as u64, Advice::WillNeed);
            }
        }
        let (mut buffer, mut filled, mut examined) = (vec![0; bytes_of(items)], 0, 0);
        for ops in adjacent(items) {
            let part = &mut buffer[filled..filled + bytes_of(ops)];
            match read(&*segment, part, ops[0].op.into(), mode) {
                Err(Miss::Cold) if ops[0].record > items[0].record => {
                    items = &items[..items.partition_point(|item| item.record < ops[0].record)];
                    break;
                }
                read => read?,
            }
            filled += part.len();
            examined += part.len() + READ_BYTES;
        }
        if mode == Mode::Cached {
            // The whole list was decoded under the group's lock.
            examined += size_of_val(all.as_slice());
        }
        let at = |offset: u32| Location(position.0 >> 32 << 32 | u64::from(offset));
        let (buffer, mut start) = (EntryBuf::owned(buffer, None), 0);
        let next = at(items.last().ok_or(Miss::Walk)?.record_end);
        let mut piece = Piece::empty(position..next, buffer.len(), examined);
        for item in items {
            let range = start..start + item.len as usize;
            start = range.end;
            let message = Message::in_buffer(&buffer, range);
            // The walk reports the damage.
            let is_intact = |m: &Message| crc32c::crc32c(m.op_bytes()) == item.checksum;
            let stored = Stored {
                seq: item.seq,
                message: message.filter(is_intact).ok_or(Miss::Walk)?,
                location: at(item.record),
            };
            piece.push(stored, item.is_staged);
        }
        Ok(piece)
    }
}
