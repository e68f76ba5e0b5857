//! Streams: each consumer reads from its own offset and removes nothing.
//!
//! Only the length and age limits remove messages. The newest stay in memory until all consumers
//! have received them. Consumers further behind read from disk, in slices that nearby consumers
//! share. Memory use therefore stays small for any stream length and number of readers.
//!
//! An unacked delivery is only a number that occupies a prefetch slot. Any ack, nack or reject
//! frees it.

mod bulk;
mod queries;
mod replay;
mod seek;
mod unpacking;
mod unsynced;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use leveret_bytes::Location;

use super::{Ctx, Queue};
use crate::consumer::State;
use crate::ready::{ByTime, Hot, Seek};
use crate::streams::groups::Groups;
use crate::streams::tracking::SharedTracking;
use crate::{ConsumerSlot, Message, Seq, Start, Store, StoreError, Stored};

/// Limit on the recent messages cached for consumers that have not received them.
const RECENT_MESSAGES_MAX: usize = 4096;
/// Limit on the body bytes of cached recent messages. A single message may exceed it.
const RECENT_BYTES_MAX: u64 = 4 << 20;
/// Limit on cached recent messages while the node exceeds its memory budget.
const RECENT_TIGHT_MAX: usize = 64;
/// Messages per disk read. Consumers also rotate after this many deliveries, so that nearby
/// consumers stay together.
const SLICE_MESSAGES: u32 = 256;
/// Messages per disk read for a consumer without acks. The store also ends a read after 1 MiB.
const BULK_SLICE_MESSAGES: u32 = 4096;
/// Limit on cached slices. If more lagging consumers are far apart, each reads only as much as its
/// prefetch window allows.
const SLICES_MAX: usize = 16;
/// Limit on cached message locations, which save a new consumer from scanning a whole segment.
const PLACES_MAX: usize = 256;
/// Deliveries before the group's lock is released. The timer continues the work.
const DELIVERIES_MAX: u32 = 16 * 1024;
/// Sequence numbers per Unix millisecond, used after an unclean shutdown of a standalone node. It
/// exceeds the publish rate.
const NUMBERS_A_MS: u64 = 1 << 10;
/// Sequence numbers skipped instead if the clock went back. That many messages cannot have been
/// lost, since each takes over 40 bytes of memory until it is on disk.
const NUMBERS_LOST_MAX: u64 = 1 << 32;
/// Sequence numbers of one group generation differ only in this many low bits.
const GENERATION_BITS: u32 = 40;

/// The number with which a stream continues if it may have lost its messages from `next_seq` on.
pub(crate) fn number_after_loss(next_seq: Seq, now_ms: u64) -> Seq {
    let by_clock = now_ms.saturating_mul(NUMBERS_A_MS);
    if next_seq < by_clock {
        by_clock
    } else {
        next_seq.saturating_add(NUMBERS_LOST_MAX)
    }
}

/// A stream's consumer cursors and read caches.
#[derive(Debug)]
pub(crate) struct Stream {
    /// One past the last message's number.
    end: Seq,
    /// The records that may not be durable, each after the value that `end` had before it.
    unsynced: VecDeque<(Seq, Location)>,
    /// The readable end when the consumers at the end were last woken.
    notified_end: Seq,
    /// All messages from `recent_from` on.
    recent: VecDeque<Stored>,
    recent_from: Seq,
    /// Bytes of their bodies.
    recent_bytes: u64,
    /// Recently read slices, newest last.
    slices: VecDeque<Slice>,
    /// The message for which another thread unpacks a chunk.
    unpacking: Option<Stored>,
    /// The locations of the first messages of such slices. Relocation may make them stale.
    places: BTreeMap<Seq, Location>,
    /// A recent timestamp seek, which saves seeks for a similar time from scanning a whole segment.
    by_time: Option<ByTime>,
    /// The cursors of attached consumers, by consumer index.
    cursors: Vec<Option<Cursor>>,
    /// The next sequence number and the index of the slowest consumer at the last check.
    slowest: Option<(Seq, u32)>,
    /// The searches for a time that a deferred read has interrupted, by consumer index.
    seeks: BTreeMap<u32, Seek>,
    /// In a recreated group, the first sequence numbers of the generation and of this leader.
    pub recreated: Option<(Seq, Seq)>,
    /// The interrupted searches of queries, oldest first.
    resolving: VecDeque<Seek>,
    pub tracking: SharedTracking,
    pub groups: Groups,
}

/// A consumer's position in the stream.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    /// The lowest sequence number still to deliver.
    next: Seq,
    /// A pending seek to the first message at or after this time.
    since_ms: Option<u64>,
    /// The location of the last delivered message, which shortens the scan for the next.
    near: Location,
}

impl Cursor {
    fn at(next: Seq) -> Cursor {
        Cursor {
            next,
            since_ms: None,
            near: Location::NONE,
        }
    }
}

/// All messages in `from..=last`. Message `last` always exists.
#[derive(Debug)]
struct Slice {
    from: Seq,
    last: Seq,
    messages: Vec<Stored>,
}

impl Stream {
    /// A stream whose next message is numbered `next` or higher.
    pub fn new(next: Seq) -> Stream {
        Stream {
            end: next,
            unsynced: VecDeque::new(),
            notified_end: next,
            recent: VecDeque::new(),
            recent_from: next,
            recent_bytes: 0,
            slices: VecDeque::new(),
            unpacking: None,
            places: BTreeMap::new(),
            by_time: None,
            cursors: Vec::new(),
            slowest: None,
            seeks: BTreeMap::new(),
            recreated: None,
            resolving: VecDeque::new(),
            tracking: None,
            groups: Groups::default(),
        }
    }

    /// The number at which a consumer resumes that has received message `last`.
    ///
    /// A restored stream can have the numbers of a later generation, which fall back when its group
    /// is recreated. A consumer past the end then resumes with the messages that it cannot have had.
    fn resume_after(&self, last: Seq) -> Seq {
        match self.recreated.filter(|_| last >= self.end) {
            Some((first, _)) if last >> GENERATION_BITS > self.end >> GENERATION_BITS => first,
            Some((_, first_of_leader)) => first_of_leader,
            None => last.saturating_add(1),
        }
    }

    /// Sets or clears a consumer's cursor.
    fn place(&mut self, index: u32, cursor: Option<Cursor>) {
        let at = index as usize;
        if at >= self.cursors.len() {
            self.cursors.resize(at + 1, None);
        }
        if let Some(place) = self.cursors.get_mut(at) {
            *place = cursor;
        }
        let is_behind = |(next, _): (Seq, u32)| cursor.is_some_and(|cursor| cursor.next < next);
        if self.slowest.is_some_and(is_behind) {
            self.slowest = None;
        }
    }

    /// The number of the last message that was read from the disk.
    pub(super) fn last_read(&self) -> Seq {
        self.slices.back().map_or(self.end, |slice| slice.last)
    }

    fn cursor(&self, index: u32) -> Option<Cursor> {
        *self.cursors.get(index as usize)?
    }

    /// Caches a new message.
    fn remember(&mut self, stored: Stored, store: &dyn Store) {
        self.note_record(stored.location);
        self.end = stored.seq.saturating_add(1);
        self.recent_bytes += u64::from(stored.message.unpacked_body_len());
        self.recent.push_back(stored);
        let max = if store.memory_tight() {
            RECENT_TIGHT_MAX
        } else {
            RECENT_MESSAGES_MAX
        };
        while self.recent.len() > max
            || self.recent.len() > 1 && self.recent_bytes > RECENT_BYTES_MAX
        {
            self.forget_first();
        }
    }

    fn forget_first(&mut self) {
        if let Some(first) = self.recent.pop_front() {
            self.recent_from = first.seq.saturating_add(1);
            let bytes = u64::from(first.message.unpacked_body_len());
            self.recent_bytes = self.recent_bytes.saturating_sub(bytes);
        }
    }

    /// Drops all cached messages and returns their number.
    pub fn forget(&mut self) -> usize {
        let read = self.slices.drain(..).map(|slice| slice.messages.len());
        let messages = read.sum::<usize>() + self.recent.len();
        self.recent = VecDeque::new();
        self.recent_from = self.end;
        self.recent_bytes = 0;
        messages
    }

    /// Drops cached messages that all consumers have received.
    fn forget_read(&mut self) {
        if self.recent.is_empty() && self.slices.is_empty() && self.unpacking.is_none() {
            return;
        }
        // Avoid scanning thousands of cursors on every ack while the slowest has not moved.
        let is_there = |(next, at): (Seq, u32)| self.cursor(at).is_some_and(|c| c.next == next);
        if self.slowest.is_some_and(is_there) {
            return;
        }
        // Break ties by the highest index, because consumers usually ack in index order.
        let places = (0..).zip(&self.cursors);
        self.slowest = places
            .filter_map(|(index, cursor)| Some((cursor.as_ref()?.next, index)))
            .min_by_key(|(next, index)| (*next, Reverse(*index)));
        let first = self.slowest.map_or(Seq::MAX, |(next, _)| next);
        self.unpacking.take_if(|stored| stored.seq < first);
        while self.recent.front().is_some_and(|stored| stored.seq < first) {
            self.forget_first();
        }
        if self.recent.is_empty() && self.recent.capacity() > RECENT_TIGHT_MAX {
            self.recent = VecDeque::new();
        }
        self.slices.retain(|slice| slice.last >= first);
    }

    /// Some consecutive cached messages, from the first that is numbered `from` or higher.
    fn in_memory(&self, from: Seq) -> &[Stored] {
        let messages = match self.recent.as_slices() {
            _ if from < self.recent_from => {
                let covers = |slice: &&Slice| (slice.from..=slice.last).contains(&from);
                self.slices
                    .iter()
                    .rev()
                    .find(covers)
                    .map_or(&[][..], |slice| &slice.messages)
            }
            (older @ [.., last], _) if last.seq >= from => older,
            (_, newer) => newer,
        };
        &messages[messages.partition_point(|stored| stored.seq < from)..]
    }

    /// A known location at or before the consumer's next message.
    fn near(&self, cursor: &Cursor) -> Location {
        if cursor.near.is_some() {
            return cursor.near;
        }
        let before = self.places.range(..=cursor.next).next_back();
        before.map_or(Location::NONE, |(_, at)| *at)
    }

    fn keep(&mut self, from: Seq, messages: Vec<Stored>) {
        let (Some(first), Some(last)) = (messages.first(), messages.last()) else {
            return;
        };
        let last = last.seq;
        self.places.insert(first.seq, first.location);
        if self.places.len() > PLACES_MAX {
            self.places.pop_first();
        }
        if self.slices.len() >= SLICES_MAX {
            self.slices.pop_front();
        }
        self.slices.push_back(Slice {
            from,
            last,
            messages,
        });
    }
}

/// Ends a slice before it could unpack to much memory, but not inside a chunk, which the next slice
/// would have to unpack again.
fn end_with_chunk(messages: &mut Vec<Stored>) {
    let mut bytes = 0;
    let excess = messages.iter().position(|stored| {
        bytes += u64::from(stored.message.unpacked_body_len());
        bytes > RECENT_BYTES_MAX && stored.message.chunk_of_view().is_some()
    });
    messages.truncate(excess.map_or(usize::MAX, |last| last + 1));
    while let Some(last) = messages.last()
        && let Some(message) = last.message.next_view()
    {
        messages.push(Stored {
            seq: last.seq + 1,
            message,
            location: last.location,
        });
    }
}

/// The placeholder for an unacked stream delivery.
fn held(seq: Seq) -> Hot {
    Hot {
        seq,
        message: None,
        location: Location::NONE,
        size: 0,
        overhead: 0,
        returns: 0,
        redelivered: false,
        claimable: false,
        level: 0,
    }
}

impl Queue {
    /// Appends a message. A stream keeps all messages, whatever their delivery mode.
    pub fn append(&mut self, seq: Seq, message: Message, location: Location, store: &dyn Store) {
        let size = message.body_len();
        self.counters.published += 1;
        if location.is_journaled() {
            self.journaled_messages += 1;
            self.journal_writes += 1;
            self.journaled_bytes += u64::from(size);
        }
        let hot = Hot {
            message: Some(message.clone()),
            location,
            size,
            overhead: message.overhead(),
            ..held(seq)
        };
        if let Some(stream) = &mut self.stream {
            let stored = Stored {
                seq,
                message,
                location,
            };
            stream.remember(stored, store);
        }
        self.ready.append(self.id, hot, store);
    }

    /// Sets a new consumer's cursor.
    pub(super) fn begin(&mut self, index: u32, start: Option<Start>) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        let end = stream.end;
        let cursor = match start.unwrap_or_default() {
            Start::First => Cursor::at(1),
            Start::Last => Cursor::at(self.ready.last_seq().unwrap_or(end)),
            Start::Next => Cursor::at(end),
            Start::From(seq) => Cursor::at(seq.min(end)),
            Start::After(seq) => Cursor::at(stream.resume_after(seq)),
            Start::Since(since_ms) => Cursor {
                since_ms: Some(since_ms),
                ..Cursor::at(end)
            },
        };
        stream.place(index, Some(cursor));
    }

    /// Removes a consumer's cursor.
    pub(super) fn end_reading(&mut self, index: u32) {
        if let Some(stream) = &mut self.stream {
            stream.place(index, None);
            stream.seeks.remove(&index);
        }
    }

    fn cursor(&self, index: u32) -> Option<Cursor> {
        self.stream.as_ref()?.cursor(index)
    }

    /// An upper bound on the messages that a stream consumer has not had, and 0 if it has had all.
    pub(super) fn unread(&self, index: u32) -> u64 {
        let unread = match self.cursor(index).zip(self.ready.last_seq()) {
            Some((cursor, _)) if cursor.since_ms.is_some() => u64::MAX,
            Some((cursor, last)) => last.saturating_add(1).saturating_sub(cursor.next),
            None => 0,
        };
        unread.min(self.ready.messages())
    }

    /// Delivers unread messages while consumers accept them. Returns `false` if the timer has to
    /// continue the work.
    pub(super) fn read_out(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        let Some(stream) = &mut self.stream else {
            return Ok(true);
        };
        stream.groups.assign_roles();
        stream.follow_syncs(self.id, self.consumers.attached > 0, ctx);
        let end = stream.readable_end();
        if std::mem::replace(&mut stream.notified_end, end) < end {
            self.consumers.wake_read();
        }
        let mut left = DELIVERIES_MAX;
        while let Some(index) = self.consumers.next() {
            if left == 0 {
                return Ok(false);
            }
            left -= 1;
            // Each consumer may have a connection of its own.
            ctx.staging.flush_if_many();
            if let Err(error) = self.find_start(index, ctx) {
                self.postpone(index, error)?;
                continue;
            }
            let cursor = self.cursor(index).filter(|cursor| cursor.next < end);
            let Some(cursor) = cursor else {
                self.consumers.deactivate(index, State::AtEnd);
                continue;
            };
            // A consumer asks for a grant only when its message is in memory. Two that wait for the
            // disk would otherwise wake each other with unused grants, in a busy loop.
            if self.needs_grant(index)
                && let Err(error) = self.read(index, cursor, ctx)
            {
                self.postpone(index, error)?;
                continue;
            }
            if !self.may_take(index, ctx) {
                continue;
            }
            let next = self.read(index, cursor, ctx);
            match next.map(|next| next.filter(|stored| stored.seq < end)) {
                Ok(Some(_))
                    if self
                        .consumers
                        .get(index)
                        .is_some_and(|reader| reader.spec.no_ack) =>
                {
                    left = left.saturating_sub(self.pass_on_many(index, cursor, ctx).unwrap_or(0));
                    self.consumers.rotate();
                    continue;
                }
                Ok(Some(stored)) => self.pass_on(index, stored, ctx),
                // Retention has removed all the remaining readable messages.
                Ok(None) => {
                    self.give_back_place(index);
                    self.consumers.deactivate(index, State::AtEnd);
                }
                Err(error) => {
                    self.give_back_place(index);
                    self.postpone(index, error)?;
                }
            }
            if left.is_multiple_of(SLICE_MESSAGES) {
                self.consumers.rotate();
            }
        }
        if let Some(stream) = &mut self.stream {
            stream.forget_read();
        }
        Ok(true)
    }

    /// Whether a consumer must ask its session for credit before its next delivery.
    fn needs_grant(&mut self, index: u32) -> bool {
        let consumer = self.consumers.get(index).filter(|it| it.promised == 0);
        let limiter = consumer.and_then(|it| it.spec.limiter.as_ref());
        limiter.is_some_and(|it| it.is_granted() && it.limit() == 0)
    }

    /// Skips a consumer until the next run if its read was deferred, so that the others continue.
    /// Returns any other error.
    fn postpone(&mut self, index: u32, error: StoreError) -> Result<(), StoreError> {
        let Some(stream) = self.stream.as_mut().filter(|_| error.is_deferred()) else {
            return Err(error);
        };
        stream.notified_end = 0;
        self.consumers.deactivate(index, State::AtEnd);
        Ok(())
    }

    /// Reads a consumer's next message, which is then quick to deliver.
    fn read(
        &mut self,
        index: u32,
        cursor: Cursor,
        ctx: &Ctx<'_>,
    ) -> Result<Option<Stored>, StoreError> {
        if let Some(stream) = &mut self.stream {
            stream.take_unpacked();
        }
        let next = self.find(index, cursor, ctx)?;
        if let (Some(stored), Some(stream)) = (&next, &mut self.stream)
            && stored.message.is_slow_to_unpack()
        {
            let takes_chunks = self
                .consumers
                .get(index)
                .is_some_and(|reader| reader.spec.no_ack);
            if !takes_chunks || stored.message.whole_chunk().is_none() {
                stream.unpack(stored, ctx.store)?;
            }
        }
        Ok(next)
    }

    /// Finds a consumer's next message in memory or on the disk.
    fn find(
        &mut self,
        index: u32,
        cursor: Cursor,
        ctx: &Ctx<'_>,
    ) -> Result<Option<Stored>, StoreError> {
        let Some(stream) = &self.stream else {
            return Ok(None);
        };
        if let Some(known) = stream.in_memory(cursor.next).first() {
            return Ok(Some(known.clone()));
        }
        let near = stream.near(&cursor);
        // With more scattered readers than slices, read-ahead would be evicted before use. It is
        // still worthwhile if this reader's previous slice has survived.
        let slices = &stream.slices;
        let is_kept = slices.len() < SLICES_MAX
            || slices
                .iter()
                .any(|slice| slice.last.saturating_add(1) == cursor.next);
        let max = match self.consumers.get(index) {
            Some(reader) if !is_kept => reader.window_left().clamp(1, SLICE_MESSAGES),
            Some(reader) if reader.spec.no_ack => BULK_SLICE_MESSAGES,
            _ => SLICE_MESSAGES,
        };
        let (ready, refill, _) = self.refill(ctx.store);
        let mut messages = ready.slice(&refill, cursor.next, near, max)?;
        end_with_chunk(&mut messages);
        let first = messages.first().cloned();
        if let Some(stream) = &mut self.stream {
            stream.keep(cursor.next, messages);
        }
        Ok(first)
    }

    /// Delivers a message without removing it.
    fn pass_on(&mut self, index: u32, stored: Stored, ctx: &mut Ctx<'_>) {
        if let Some(stream) = &mut self.stream {
            let cursor = Cursor {
                near: stored.location,
                ..Cursor::at(stored.seq.saturating_add(1))
            };
            stream.place(index, Some(cursor));
        }
        let message = stored.message.unpacked();
        let hot = Hot {
            size: message.body_len(),
            redelivered: message.may_be_again(),
            message: Some(message),
            ..held(stored.seq)
        };
        self.hand_over(index, hot, ctx);
        if let Some(consumer) = self.consumers.get(index) {
            consumer.forget_last_body();
        }
    }

    /// Drops cached slices of removed messages, which would pin their segments on disk.
    pub(super) fn forget_gone(&mut self) {
        let first = self.ready.next_seq();
        if let Some(stream) = &mut self.stream {
            let first = first.unwrap_or(stream.end);
            stream.slices.retain(|slice| slice.last >= first);
        }
    }

    /// Releases unacked deliveries, whether they were acked or rejected.
    pub(super) fn let_go(&mut self, held: &[Hot]) {
        for hot in held {
            self.uncount_unacked(hot);
        }
    }

    /// Restores unacked deliveries from the previous leader, which still occupy prefetch slots.
    pub(super) fn hold_read(&mut self, slot: ConsumerSlot, seqs: &[Seq]) -> Vec<Option<u64>> {
        let hold = |seq: &Seq| self.hold_again(slot, held(*seq));
        seqs.iter().map(hold).collect()
    }

    /// Skips the sequence numbers that a crash may have lost. Consumers may know a position behind
    /// messages that never reached the disk, and would miss new ones with their numbers. The next
    /// number comes from the clock, because even a short-lived process leaves no record of how far
    /// it got.
    pub fn pass_over_lost(&mut self, now_ms: u64) {
        // No consumer has had a message of a held stream.
        if let Some(stream) = self.stream.as_mut().filter(|_| !self.settings.is_held()) {
            self.next_seq = number_after_loss(self.next_seq, now_ms);
            **stream = Stream {
                tracking: stream.tracking.take(),
                ..Stream::new(self.next_seq)
            };
        }
    }
}
