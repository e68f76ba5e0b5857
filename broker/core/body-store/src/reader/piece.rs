//! Pieces: the messages of one queue in a stretch of a journal, verified and ready to hand out.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE, STAGED};
use leveret_queue::entry::batch::read_messages;
use leveret_queue::{EntryBuf, Message, Seq, StoreError, Stored};
use leveret_storage::{Journal, ReadError, RecordHeader, RecordKind};

/// A piece ends after the record that brings its messages to this size.
pub(super) const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// A piece ends after the record that brings the bytes examined to this number.
pub(super) const EXAMINED_BYTES_MAX: usize = 1 << 20;
/// The bytes that a record counts for besides its payload, whether or not that is read.
const RECORD_BYTES: usize = 256;
/// Larger records are read only on demand, and only by a thread that may wait.
pub(super) const SHORT_RECORD_BYTES: u32 = 4 << 20;
/// Messages are copied out of a buffer that has more than this many bytes and is mostly other data.
const SHARED_BYTES_MAX: usize = 4 << 10;
/// A queue reads this many messages at once only after many have left it. They are not copied
/// unless they are a very small part of their buffer.
const MANY_MESSAGES: usize = 256;

/// How much a read may cost its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Reads short records from the page cache only.
    Cached,
    /// Reads short records, and waits for the disk.
    Ahead,
    /// Reads any record, and waits for the disk.
    Blocking,
}

/// The messages that a read is for.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    /// The queue's group, if it is known. Records of other groups are then skipped unread.
    pub group: Option<GroupId>,
    pub queue: QueueId,
    pub seqs: Range<Seq>,
    /// The record of the first message, or an earlier one in its segment.
    pub from: Location,
}

impl Wanted {
    /// The group, if it is replicated. A queue that has moved has records in several of those.
    pub fn replicated_group(&self) -> Option<GroupId> {
        self.group.filter(|group| *group >= MIRRORED_DURABLE)
    }

    /// Whether a record may have messages of the queue. After a standalone node has become a
    /// cluster, a replicated group also has messages in the records of local groups.
    pub fn may_be_in(&self, header: &RecordHeader) -> bool {
        let is_local = |group| group < MIRRORED_DURABLE;
        let is_foreign = |own| own != header.group && is_local(own) == is_local(header.group);
        matches!(header.kind, RecordKind::Entry | RecordKind::Relocated)
            && header.group != METADATA_GROUP
            && !(self.from.is_journaled() && self.group.is_some_and(is_foreign))
    }
}

/// All messages of one queue in the records from `from` up to `next`.
#[derive(Debug)]
pub(super) struct Piece {
    pub from: Location,
    pub next: Location,
    /// The [`Wanted::replicated_group`] that it was read for.
    pub group: Option<GroupId>,
    /// In the order of their records, and ascending within each.
    messages: Vec<Stored>,
    /// The records that were received in a snapshot transfer.
    staged: Vec<Location>,
    /// The memory that the bodies keep alive.
    buffer_bytes: usize,
    /// The bytes that were examined to make it.
    pub examined: usize,
    /// The number of messages that have been handed out.
    taken: AtomicUsize,
}

impl Piece {
    /// A piece of the records in `range` that has no message yet.
    pub fn empty(range: Range<Location>, buffer_bytes: usize, examined: usize) -> Piece {
        Piece {
            from: range.start,
            next: range.end,
            group: None,
            messages: Vec::new(),
            staged: Vec::new(),
            buffer_bytes,
            examined,
            taken: AtomicUsize::new(0),
        }
    }

    /// Adds the next message. `is_staged` says that its record came with a snapshot.
    pub fn push(&mut self, mut stored: Stored, is_staged: bool) {
        if is_staged && self.staged.last() != Some(&stored.location) {
            self.staged.push(stored.location);
        }
        crate::sharing::share_read(&mut stored.message);
        self.messages.push(stored);
    }

    /// Reads records from `position` on, at most until the last wanted message.
    ///
    /// # Errors
    /// Returns [`StoreError::deferred`] if `mode` does not allow reading the first record, or the
    /// journal's error.
    pub fn read(
        journal: &Journal,
        wanted: &Wanted,
        position: Location,
        mode: Mode,
    ) -> Result<Piece, StoreError> {
        let mark = position.0 & Location::PAGED;
        let marked = |at: Location| Location(at.0 | mark);
        let start = Location(position.0 & !mark);
        let mut walk = journal.walk_segment(start).skipping_damage().exact();
        if mode == Mode::Cached {
            walk = walk.cached_only();
        }
        let mut piece = Piece::empty(position..position, 0, 0);
        let is_too_long = |h: &RecordHeader| mode != Mode::Blocking && h.len > SHORT_RECORD_BYTES;
        let (mut found, mut read_bytes) = (Vec::new(), 0);
        let is_blocked = loop {
            let record = match walk.next_reading(|h| wanted.may_be_in(h) && !is_too_long(h)) {
                None => break false,
                Some(Ok(record)) => record,
                Some(Err(ReadError::Io { source, .. }))
                    if source.kind() == ErrorKind::WouldBlock =>
                {
                    break true;
                }
                Some(Err(error)) => return Err(StoreError(error.to_string())),
            };
            let (header, location) = (&record.header, marked(record.location));
            if wanted.may_be_in(header) {
                if is_too_long(header) {
                    break true;
                }
                let (payload, all) = (&record.payload, 0..Seq::MAX);
                read_messages(
                    payload,
                    location,
                    wanted.queue,
                    &all,
                    usize::MAX,
                    &mut found,
                )
                .map_err(|e| StoreError(format!("record at {}: {e}", record.location)))?;
                if header.kind == RecordKind::Relocated && header.index == STAGED {
                    piece.staged.push(location);
                }
                piece.examined += payload.len();
            }
            piece.examined += RECORD_BYTES;
            read_bytes += header.len as usize;
            piece.next = marked(walk.position());
            let is_complete = found
                .last()
                .is_some_and(|last| last.seq + 1 >= wanted.seqs.end);
            piece.buffer_bytes += bytes_of(&found);
            piece.messages.append(&mut found);
            let is_full = piece.buffer_bytes >= MESSAGE_BYTES_MAX;
            if is_complete || is_full || piece.examined >= EXAMINED_BYTES_MAX {
                break false;
            }
        };
        if is_blocked && piece.next == position {
            return Err(StoreError::deferred());
        }
        // The journal reads in chunks of 4 KiB or more, which may extend past the last record.
        if piece.buffer_bytes * 2 < read_bytes || piece.buffer_bytes < 4 * SHARED_BYTES_MAX {
            compact(&mut piece.messages)
        } else {
            piece.buffer_bytes = piece.buffer_bytes.max(read_bytes)
        }
        for stored in &mut piece.messages {
            crate::sharing::share_read(&mut stored.message);
        }
        Ok(piece)
    }

    /// The memory that the piece keeps alive.
    pub fn bytes(&self) -> usize {
        size_of::<Piece>() + self.messages.capacity() * size_of::<Stored>() + self.buffer_bytes
    }

    /// Whether the piece has a message with this number or a higher one.
    pub fn reaches(&self, seq: Seq) -> bool {
        self.messages.last().is_some_and(|last| last.seq >= seq)
    }

    /// Whether it has handed out as many messages as it has, so that nobody is likely to return.
    pub fn is_used_up(&self) -> bool {
        (1..=self.taken.load(Ordering::Relaxed)).contains(&self.messages.len())
    }

    /// Moves all messages to `out`, if they are the next wanted ones and `out` then has at most
    /// `max`. Returns their bytes.
    pub fn take_all(
        &mut self,
        wanted: &Wanted,
        max: usize,
        out: &mut Vec<Stored>,
    ) -> Option<usize> {
        let awaited = out.last().map_or(wanted.seqs.start, |last| last.seq + 1);
        let seqs =
            (awaited..wanted.seqs.end).take(self.messages.len().min(max.saturating_sub(out.len())));
        let is_next = self.messages.iter().map(|m| m.seq).eq(seqs);
        if !is_next || self.messages.is_empty() || !self.staged.is_empty() {
            return None;
        }
        let bytes = bytes_of(&self.messages);
        out.append(&mut self.messages);
        Some(bytes)
    }

    /// Appends the wanted messages that follow those in `out`, from the record at `position` on,
    /// until `out` has `max`. Returns their bytes.
    pub fn take(
        &self,
        wanted: &Wanted,
        position: Location,
        max: usize,
        out: &mut Vec<Stored>,
    ) -> usize {
        let before = out.len();
        let start = self.messages.partition_point(|m| m.location < position);
        let mut rest = &self.messages[start..];
        while let Some(location) = rest.first().map(|first| first.location) {
            let awaited = out.last().map_or(wanted.seqs.start, |last| last.seq + 1);
            if out.len() >= max || awaited >= wanted.seqs.end {
                break;
            }
            let (record, later) = rest.split_at(rest.partition_point(|m| m.location == location));
            rest = later;
            // A staged copy may have gaps where this run has none. A copy that the replica uses
            // starts a run of its own.
            if location != wanted.from && self.staged.contains(&location) {
                continue;
            }
            let record = &record[record.partition_point(|m| m.seq < awaited)..];
            let record = record.iter().take_while(|m| m.seq < wanted.seqs.end);
            out.extend(record.take(max - out.len()).cloned());
        }
        let taken = &mut out[before..];
        self.taken.fetch_add(taken.len(), Ordering::Relaxed);
        let bytes = bytes_of(taken);
        let share = if taken.len() < MANY_MESSAGES { 4 } else { 16 };
        if bytes * share < self.buffer_bytes && self.buffer_bytes > SHARED_BYTES_MAX {
            // A few messages may stay at the front of an idle queue for long.
            compact(taken);
        }
        bytes
    }
}

/// The encoded size of messages.
pub(super) fn bytes_of(messages: &[Stored]) -> usize {
    messages.iter().map(|m| m.message.encoded_len()).sum()
}

/// Moves messages into one buffer that holds nothing else. The views of a chunk have their own.
fn compact(messages: &mut [Stored]) {
    let is_single = |stored: &Stored| stored.message.chunk_of_view().is_none();
    let singles = || messages.iter().filter(|stored| is_single(stored));
    let bytes = singles().map(|stored| stored.message.encoded_len()).sum();
    if bytes == 0 {
        return;
    }
    let mut buffer = Vec::with_capacity(bytes);
    for stored in singles() {
        buffer.extend_from_slice(stored.message.op_bytes());
    }
    let (buffer, mut start) = (EntryBuf::owned(buffer, None), 0);
    for stored in messages.iter_mut().filter(|stored| is_single(stored)) {
        let end = start + stored.message.op_bytes().len();
        if let Some(copy) = Message::in_buffer(&buffer, start..end) {
            stored.message = copy;
        }
        start = end;
    }
}
