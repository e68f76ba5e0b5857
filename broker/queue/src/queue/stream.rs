//! Streams: each consumer reads what is there from a place of its own, and takes nothing out.
//!
//! Messages go when the stream is too long or they are too old, and for no other reason. The last ones are in memory until all consumers have had them. Who is
//! further behind gets them from the disk, in slices that consumers near each other share: however much there is, and however many read it, few
//! messages are in memory for them.
//!
//! What a consumer holds is a number that fills its window. An acknowledgement gives the place back, and so does everything else that a client may say of it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::{Ctx, Queue};
use crate::consumer::State;
use crate::ready::{ByTime, Hot, Seek};
use crate::{ConsumerSlot, Location, Message, Seq, Start, Store, StoreError, Stored};

/// The last messages in memory at most, while some consumer has not had them.
const RECENT_MESSAGES_MAX: usize = 4096;
/// The same in bytes of their bodies, but for a single one.
const RECENT_BYTES_MAX: u64 = 4 << 20;
/// What stays of them when the node's memory budget is exceeded.
const RECENT_TIGHT_MAX: usize = 64;
/// Messages read from the disk at once. After as many deliveries it is the next consumer's turn, so that those who are near each other stay so.
const SLICE_MESSAGES: u32 = 256;
/// Slices in memory: that many consumers can be far apart, and far behind, before they are read for each of them as far as its window goes.
const SLICES_MAX: usize = 16;
/// Places of messages that are remembered, so that who begins behind one is not led there through a whole segment.
const PLACES_MAX: usize = 256;
/// Deliveries after which others get the group; the timer goes on.
const DELIVERIES_MAX: u32 = 16 * 1024;
/// Numbers for each millisecond since 1970, for a node alone that did not end in order: more than messages come.
const NUMBERS_A_MS: u64 = 1 << 10;
/// Numbers that it passes over if its clock went back. So many cannot have been lost: each takes more than 40 bytes of memory until it is on disk.
const NUMBERS_LOST_MAX: u64 = 1 << 32;

/// See the module.
#[derive(Debug)]
pub(crate) struct Stream {
    /// One past the last message's number.
    end: Seq,
    /// Up to here, those who had read everything were told that there is more.
    told: Seq,
    /// All messages with numbers from `recent_from` on that have come since.
    recent: VecDeque<Stored>,
    recent_from: Seq,
    /// Bytes of their bodies.
    recent_bytes: u64,
    /// Parts of the stream that were read lately, the last one behind the others.
    slices: VecDeque<Slice>,
    /// Where the first messages of such parts were. They may have moved.
    places: BTreeMap<Seq, Location>,
    /// Where a consumer began that asked for a time: others who ask for about the same are not led there through a whole segment.
    by_time: Option<ByTime>,
    /// How far the attached consumers are, by their indexes.
    cursors: Vec<Option<Cursor>>,
    /// Who was the furthest behind when that was looked for last, and what it was to get next.
    slowest: Option<(Seq, u32)>,
    /// The searches for a time that a deferred read has interrupted, by consumer index.
    seeks: BTreeMap<u32, Seek>,
}

/// How far a consumer is.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    /// It has had, or does not want, what is before this number.
    next: Seq,
    /// It begins with the first message of this time or later, which is still to be found.
    since_ms: Option<u64>,
    /// Where the last message was that it got, so that the next one is found without a long walk.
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

/// All messages with numbers in `from..=last`, whose last is there.
#[derive(Debug)]
struct Slice {
    from: Seq,
    last: Seq,
    messages: Vec<Stored>,
}

/// The first of them with a number from `from` on.
fn first_from(messages: &[Stored], from: Seq) -> Option<&Stored> {
    messages.get(messages.partition_point(|stored| stored.seq < from))
}

impl Stream {
    /// One whose next message has this number, or a higher one.
    pub fn new(next: Seq) -> Stream {
        Stream {
            end: next,
            told: next,
            recent: VecDeque::new(),
            recent_from: next,
            recent_bytes: 0,
            slices: VecDeque::new(),
            places: BTreeMap::new(),
            by_time: None,
            cursors: Vec::new(),
            slowest: None,
            seeks: BTreeMap::new(),
        }
    }

    /// Notes where a consumer is; `None`: it reads no more.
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

    /// A message has come.
    fn remember(&mut self, stored: Stored, store: &dyn Store) {
        self.end = stored.seq.saturating_add(1);
        self.recent_bytes += u64::from(stored.message.body_len());
        self.recent.push_back(stored);
        let max = match store.memory_tight() {
            true => RECENT_TIGHT_MAX,
            false => RECENT_MESSAGES_MAX,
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
            let bytes = u64::from(first.message.body_len());
            self.recent_bytes = self.recent_bytes.saturating_sub(bytes);
        }
    }

    /// Lets go of all messages in memory; answers how many there were.
    pub fn forget(&mut self) -> usize {
        let read = self.slices.drain(..).map(|slice| slice.messages.len());
        let messages = read.sum::<usize>() + self.recent.len();
        self.recent = VecDeque::new();
        self.recent_from = self.end;
        self.recent_bytes = 0;
        messages
    }

    /// What all consumers have had need not stay in memory.
    fn forget_read(&mut self) {
        if self.recent.is_empty() && self.slices.is_empty() {
            return;
        }
        // Thousands may read, and one may be stuck: they are not looked through for each acknowledgement.
        let is_there = |(next, at): (Seq, u32)| self.cursor(at).is_some_and(|c| c.next == next);
        if self.slowest.is_some_and(is_there) {
            return;
        }
        // Of several the last one: they acknowledge in their order, mostly.
        let places = (0..).zip(&self.cursors);
        self.slowest = places
            .filter_map(|(index, cursor)| Some((cursor.as_ref()?.next, index)))
            .min_by_key(|(next, index)| (*next, Reverse(*index)));
        let first = self.slowest.map_or(Seq::MAX, |(next, _)| next);
        while self.recent.front().is_some_and(|stored| stored.seq < first) {
            self.forget_first();
        }
        if self.recent.is_empty() && self.recent.capacity() > RECENT_TIGHT_MAX {
            self.recent = VecDeque::new();
        }
        self.slices.retain(|slice| slice.last >= first);
    }

    /// The first message from this number on, if it is known without a look at the disk.
    fn in_memory(&self, from: Seq) -> Option<&Stored> {
        if from >= self.recent_from {
            let at = self.recent.partition_point(|stored| stored.seq < from);
            return self.recent.get(at);
        }
        let slice = |slice: &&Slice| (slice.from..=slice.last).contains(&from);
        first_from(&self.slices.iter().rev().find(slice)?.messages, from)
    }

    /// Where a message is that comes before the one that a consumer gets next, or is that one.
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

/// What a consumer holds of a message that it has had.
fn held(seq: Seq) -> Hot {
    Hot {
        seq,
        message: None,
        location: Location::NONE,
        size: 0,
        returns: 0,
        redelivered: false,
        claimable: false,
        level: 0,
    }
}

impl Queue {
    /// A message has come. All of a stream's are kept, whatever their delivery mode.
    pub fn append(&mut self, seq: Seq, message: Message, location: Location, store: &dyn Store) {
        let size = message.body_len();
        self.counters.published += 1;
        if location.is_journaled() {
            self.journaled_messages += 1;
            self.journaled_bytes += u64::from(size);
        }
        let hot = Hot {
            message: Some(message.clone()),
            location,
            size,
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

    /// Gives a new consumer its place.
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
            Start::After(seq) => Cursor::at(seq.saturating_add(1)),
            Start::Since(since_ms) => Cursor {
                since_ms: Some(since_ms),
                ..Cursor::at(end)
            },
        };
        stream.place(index, Some(cursor));
    }

    /// A consumer gets no more.
    pub(super) fn end_reading(&mut self, index: u32) {
        if let Some(stream) = &mut self.stream {
            stream.place(index, None);
            stream.seeks.remove(&index);
        }
    }

    fn cursor(&self, index: u32) -> Option<Cursor> {
        self.stream.as_ref()?.cursor(index)
    }

    /// The number that a consumer of a stream goes on with. `None`: it is none of a stream, or the
    /// search for its start time continues in later slices.
    pub fn goes_on_with(
        &mut self,
        slot: ConsumerSlot,
        ctx: &mut Ctx<'_>,
    ) -> Result<Option<Seq>, StoreError> {
        if self.consumers.find(slot).is_none() {
            return Ok(None);
        }
        let (found, _) = self.bounded(ctx, |queue, ctx| queue.find_start(slot.index, ctx));
        match found {
            Err(error) if error.is_deferred() => return Ok(None),
            found => found?,
        }
        Ok(self.cursor(slot.index).map(|cursor| cursor.next))
    }

    /// Looks for the message with which a consumer begins that asked for a time.
    fn find_start(&mut self, index: u32, ctx: &Ctx<'_>) -> Result<(), StoreError> {
        let Some(cursor) = self.cursor(index) else {
            return Ok(());
        };
        let Some(since_ms) = cursor.since_ms else {
            return Ok(());
        };
        let known = self.stream.as_ref().and_then(|stream| stream.by_time);
        let begun = self.stream.as_mut().and_then(|s| s.seeks.remove(&index));
        let mut seek = begun.unwrap_or_else(|| Seek::new(since_ms, known));
        let (ready, refill, _) = self.refill(ctx.store);
        if let Err(error) = ready.seek(&refill, &mut seek) {
            if let Some(stream) = &mut self.stream {
                stream.seeks.insert(index, seek);
            }
            return Err(error);
        }
        let found = seek.found;
        let is_there = ready.last_seq().is_some_and(|last| found.next <= last);
        if let Some(stream) = &mut self.stream {
            // The next one may ask for a moment earlier.
            let is_near = |known: ByTime| {
                known.since_ms <= since_ms
                    && found.next.saturating_sub(known.next) < u64::from(SLICE_MESSAGES)
            };
            if !known.is_some_and(is_near) {
                stream.by_time = Some(found);
            }
            let cursor = match is_there {
                true => Cursor {
                    near: found.near,
                    ..Cursor::at(found.next)
                },
                // Without such a message it begins with the next, as it was when it came.
                false => Cursor::at(cursor.next),
            };
            stream.place(index, Some(cursor));
        }
        Ok(())
    }

    /// Gives consumers what they have not had, as far as they take it. `false`: there is more, and the timer is to go on with it.
    pub(super) fn read_out(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        let Some(stream) = &mut self.stream else {
            return Ok(true);
        };
        let end = stream.end;
        if std::mem::replace(&mut stream.told, end) < end {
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
            if !self.may_take(index, ctx) {
                continue;
            }
            match self.read(index, cursor, ctx) {
                Ok(Some(stored)) => self.pass_on(index, stored, ctx),
                // All of it was too old, or too much.
                Ok(None) => self.consumers.deactivate(index, State::AtEnd),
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

    /// Skips a consumer until the next run if its read was deferred, so that the others continue.
    /// Returns any other error.
    fn postpone(&mut self, index: u32, error: StoreError) -> Result<(), StoreError> {
        let Some(stream) = self.stream.as_mut().filter(|_| error.is_deferred()) else {
            return Err(error);
        };
        stream.told = 0;
        self.consumers.deactivate(index, State::AtEnd);
        Ok(())
    }

    /// The first message that a consumer has not had.
    fn read(
        &mut self,
        index: u32,
        cursor: Cursor,
        ctx: &Ctx<'_>,
    ) -> Result<Option<Stored>, StoreError> {
        let Some(stream) = &self.stream else {
            return Ok(None);
        };
        if let Some(known) = stream.in_memory(cursor.next) {
            return Ok(Some(known.clone()));
        }
        let near = stream.near(&cursor);
        // Where more readers are far apart than there are slices, what is read for later is gone by then. Not if what was read before this is still there.
        let slices = &stream.slices;
        let is_kept = slices.len() < SLICES_MAX
            || slices
                .iter()
                .any(|slice| slice.last.saturating_add(1) == cursor.next);
        let max = match is_kept {
            true => SLICE_MESSAGES,
            false => self.consumers.get(index).map_or(1, |c| c.window_left()),
        };
        let max = max.clamp(1, SLICE_MESSAGES);
        let (ready, refill, _) = self.refill(ctx.store);
        let messages = ready.slice(&refill, cursor.next, near, max)?;
        let first = messages.first().cloned();
        if let Some(stream) = &mut self.stream {
            stream.keep(cursor.next, messages);
        }
        Ok(first)
    }

    /// Delivers a message that stays where it is.
    fn pass_on(&mut self, index: u32, stored: Stored, ctx: &mut Ctx<'_>) {
        if let Some(stream) = &mut self.stream {
            let cursor = Cursor {
                near: stored.location,
                ..Cursor::at(stored.seq.saturating_add(1))
            };
            stream.place(index, Some(cursor));
        }
        let hot = Hot {
            size: stored.message.body_len(),
            redelivered: stored.message.may_be_again(),
            message: Some(stored.message),
            ..held(stored.seq)
        };
        self.hand_over(index, hot, ctx);
        if let Some(consumer) = self.consumers.get(index) {
            consumer.forget_last_body();
        }
    }

    /// What is gone need not stay in memory either: its file would keep its room on the disk.
    pub(super) fn forget_gone(&mut self) {
        let first = self.ready.next_seq();
        if let Some(stream) = &mut self.stream {
            let first = first.unwrap_or(stream.end);
            stream.slices.retain(|slice| slice.last >= first);
        }
    }

    /// A consumer does not hold these any more, whatever its client said of them.
    pub(super) fn let_go(&mut self, held: &[Hot]) {
        for hot in held {
            self.unacked = self.unacked.saturating_sub(1);
            self.unacked_bytes = self.unacked_bytes.saturating_sub(u64::from(hot.size));
        }
    }

    /// A consumer held these under the last leader: they fill its window still.
    pub(super) fn hold_read(&mut self, slot: ConsumerSlot, seqs: &[Seq]) -> Vec<Option<u64>> {
        let hold = |seq: &Seq| self.hold_again(slot, held(*seq));
        seqs.iter().map(hold).collect()
    }

    /// Consumers may have had messages that the process before this one had not brought to the disk. Should others get their numbers, a consumer that goes on
    /// behind those would miss them. So the numbers go on by the clock: of a process that ended soon after its start, too, nothing says how far it came.
    pub fn pass_over_lost(&mut self, now_ms: u64) {
        // No consumer has had a message of a held stream.
        if self.stream.is_some() && !self.settings.is_held() {
            let by_clock = now_ms.saturating_mul(NUMBERS_A_MS);
            self.next_seq = match self.next_seq < by_clock {
                true => by_clock,
                false => self.next_seq.saturating_add(NUMBERS_LOST_MAX),
            };
            self.stream = Some(Box::new(Stream::new(self.next_seq)));
        }
    }
}
