//! Serves a [`KeyIndex`]: reads the ready messages for it, and takes out the one that it chooses.
//!
//! That message can be anywhere in a backlog. Runs are therefore kept short, and messages that will
//! probably go soon wait beside the tail.

use leveret_bytes::{Location, QueueId};

use super::{Hot, Level, REFILL_MESSAGES, Ready, Refill, read_run};
use crate::dispatch::KeyIndex;
use crate::prefetch::prefetch;
use crate::{Message, Run, Seq, Store, StoreError};

/// The most bytes from the start of a run to the record of its last message.
const RUN_SPAN_MAX: u32 = 32 << 10;
/// One slice of indexing. The first ones are short, because a failover is still in progress.
const SLICE_MESSAGES_MIN: u64 = 512;
const SLICE_MESSAGES_MAX: u64 = 4096;
const SLICE_BYTES: usize = 4 << 20;
/// A new message goes soon if its key has no more ready ones than this.
const SHORT_KEY_MESSAGES: u32 = 16;
/// In fair order, keys advance through a backlog at different speeds. This many messages for each
/// key may wait in memory between the slowest and the fastest, up to these bytes.
const SPREAD_MESSAGES_PER_KEY: usize = 64;
const SPREAD_BYTES_MAX: u64 = 128 << 20;
/// The least that a message beside the tail counts for.
const MESSAGE_BYTES_MIN: u64 = 256;
/// One byte in each of the first cache lines of a message. The processor fetches later ones itself.
const PREFETCHED_OFFSETS: [usize; 6] = [0, 64, 128, 192, 256, 320];

/// How likely a message is to go soon, as the MiB of messages beside the tail up to which it may
/// join them. Those of a blocked key thus leave room for others.
#[derive(Clone, Copy)]
enum Prospect {
    Unknown = 16,
    Soon = 24,
    Next = 48,
}

/// The barrier that keeps the run of a message at `location` short.
pub(super) fn short_run_barrier(barrier: Location, location: Location) -> Location {
    barrier.max(Location(location.0.saturating_sub(RUN_SPAN_MAX.into())))
}

impl Level {
    /// Whether a further message of about `size` bytes may wait beside the tail.
    fn has_room(&self, prospect: Prospect, size: u64, store: &dyn Store) -> bool {
        let bytes_max = (prospect as u64) << if store.memory_tight() { 14 } else { 20 };
        (self.beside.len() as u64).saturating_mul(size.max(MESSAGE_BYTES_MIN)) < bytes_max
    }

    /// Whether a whole read may wait beside the tail for the turns of `keys` keys.
    fn has_room_for_turns(&self, keys: usize, size: u64, store: &dyn Store) -> bool {
        let messages = self.beside.len() + REFILL_MESSAGES as usize;
        messages <= keys.saturating_mul(SPREAD_MESSAGES_PER_KEY)
            && (messages as u64).saturating_mul(size.max(MESSAGE_BYTES_MIN)) <= SPREAD_BYTES_MAX
            && !store.memory_tight()
    }

    /// Moves up to `max` messages from the start of `run` beside the tail, and at least one.
    /// Returns the number after the last.
    fn read_beside(
        &mut self,
        run: &Run,
        max: u32,
        at: u8,
        refill: &Refill<'_>,
    ) -> Result<Seq, StoreError> {
        let stored = self.read_run(refill, run, max)?;
        let count = stored.len() as u32;
        self.tail.remove(run.first, count);
        let loaded = stored
            .into_iter()
            .map(|stored| (stored.seq, refill.hot(stored, at)));
        self.beside.extend(loaded);
        Ok(run.first + u64::from(count))
    }

    /// Prefetches those of these messages that are beside the tail.
    fn prefetch(&self, seqs: &[Seq]) {
        let cells = seqs.iter().filter_map(|seq| self.beside.cell(*seq));
        let cells = prefetch(cells, |cell| {
            cell.as_ref().map(|hot| (hot.seq, hot.message.is_some()))
        });
        let messages = cells
            .into_iter()
            .flatten()
            .filter_map(|hot| hot.message.as_ref());
        prefetch(messages.map(Message::op), |op| {
            PREFETCHED_OFFSETS.map(|at| op.get(at).copied().unwrap_or(0))
        });
    }

    /// The first messages from number `from` on, with the body of a single one that is in memory.
    fn first_from(&self, from: Seq) -> Option<(Run, Option<&Message>)> {
        let listed =
            [&self.head, &self.late].map(|it| it.get(it.partition_point(|h| h.seq < from)));
        let beside = self.beside.values_from(from).next();
        let hot = listed
            .into_iter()
            .flatten()
            .chain(beside)
            .min_by_key(|hot| hot.seq);
        let end = hot.map_or(Seq::MAX, |hot| hot.seq);
        match (from < end)
            .then(|| self.tail.first_in(from, end))
            .flatten()
        {
            Some(run) => Some((run, None)),
            None => hot.map(|hot| (Run::single(hot.seq, hot.location), hot.message.as_ref())),
        }
    }
}

impl Ready {
    #[inline]
    pub fn key_index(&self) -> Option<&KeyIndex> {
        self.dispatch.as_ref()?.index.as_deref()
    }

    #[inline]
    pub fn key_index_mut(&mut self) -> Option<&mut KeyIndex> {
        self.dispatch.as_mut()?.index.as_deref_mut()
    }

    /// An upper bound on the messages that may be delivered now. It is 0 exactly if there is none.
    #[inline]
    pub fn available(&self) -> u64 {
        match &self.dispatch {
            None => self.messages,
            Some(dispatch) => dispatch.available().min(self.messages),
        }
    }

    /// Whether there are messages, and all wait for their keys or for a rate.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.dispatch.as_ref().is_some_and(|it| {
            let waits_for_keys = |it: &KeyIndex| it.next().is_none() && !it.is_indexing();
            !self.is_empty() && (it.tokens() == 0 || self.key_index().is_some_and(waits_for_keys))
        })
    }

    /// Tells the index about messages that were taken out by their numbers.
    pub(super) fn note_taken(&mut self, taken: &[Hot]) {
        if let Some(index) = self.key_index_mut() {
            taken.iter().for_each(|hot| index.take(hot.seq, false));
        }
    }

    /// [`Ready::push`] in a queue with an index.
    pub fn push_keyed(&mut self, queue: QueueId, hot: Hot, store: &dyn Store) -> u64 {
        let of_key = self.key_index_mut().and_then(|index| index.arrive(&hot));
        let (barrier, level) = (self.barrier, self.level_mut(hot.level));
        if level.takes(hot.location.is_some(), store) {
            return self.push(queue, hot, store);
        }
        let (size, mut paged) = (u64::from(hot.size), 0);
        let stays = match of_key {
            Some(..=SHORT_KEY_MESSAGES) => level.has_room(Prospect::Soon, size, store),
            _ => level.tail.is_empty() && level.has_room(Prospect::Unknown, size, store),
        };
        if stays && level.late.is_empty() {
            level.beside.insert(hot.seq, hot);
        } else {
            paged = level.push_behind(queue, hot, store, |at| short_run_barrier(barrier, at));
        }
        self.messages += 1;
        self.bytes += size;
        paged
    }

    /// The message that the index has chosen, with its body.
    pub(super) fn front_keyed(&mut self, refill: &Refill<'_>) -> Result<Option<&Hot>, StoreError> {
        let Some((seq, at)) = self.key_index().and_then(KeyIndex::next_with_level) else {
            return Ok(None);
        };
        let level = self.level_mut(at);
        if level
            .beside
            .get(seq)
            .is_some_and(|hot| hot.message.is_some())
        {
            // In the head, each message that overtakes others would shift them.
            return Ok(self.level_mut(at).beside.get(seq));
        }
        if !level.has_requeued(seq) && level.next_seq() != Some(seq) {
            self.move_beside(seq, at, refill)?;
        }
        self.level_mut(at).load_one(seq, at, refill)
    }

    /// Moves a message beside the tail. A read examines whole records, so its neighbours move
    /// too if there is room.
    fn move_beside(&mut self, seq: Seq, at: u8, refill: &Refill<'_>) -> Result<(), StoreError> {
        let continues_key =
            (self.key_index()).is_some_and(|it| it.key_of(seq) == it.key_of(seq + 1));
        let size = self.bytes / self.messages.max(1);
        let keys = self.key_index().map_or(0, KeyIndex::rotating_keys);
        let level = self.level_mut(at);
        if level.has_room_for_turns(keys, size, refill.store)
            && let Some(whole) = level.tail.get(seq)
        {
            let skipped = (seq - whole.first) as u32 / REFILL_MESSAGES * REFILL_MESSAGES;
            let run = Run {
                first: whole.first + u64::from(skipped),
                count: whole.count - skipped,
                ..whole
            };
            // A read of large messages can end early.
            if level.read_beside(&run, REFILL_MESSAGES, at, refill)? > seq {
                return Ok(());
            }
        }
        let Some(run) = level
            .tail
            .first_in(seq, Seq::MAX)
            .filter(|it| it.first == seq)
        else {
            level
                .beside
                .extend(level.late.drain(..).map(|hot| (hot.seq, hot)));
            return Ok(());
        };
        let (prospect, count) = if level.tail.first_seq() == Some(seq) {
            (Prospect::Next, REFILL_MESSAGES)
        } else if continues_key {
            (Prospect::Next, 64)
        } else {
            (Prospect::Unknown, REFILL_MESSAGES)
        };
        let has_room = level.has_room(prospect, size, refill.store);
        level.read_beside(&run, if has_room { count } else { 1 }, at, refill)?;
        Ok(())
    }

    /// Removes the message that [`Ready::front_keyed`] returned. The caller tells the index why.
    #[inline(always)]
    pub(super) fn pop_keyed(&mut self) -> Option<Hot> {
        let (seq, level) = self.key_index()?.next_with_level()?;
        let hot = self.level_mut(level).remove_one(seq)?;
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(u64::from(hot.size));
        Some(hot)
    }

    /// [`Ready::pop`] in a queue with rules.
    pub(super) fn pop_by_rules(&mut self) -> Option<Hot> {
        let hot = match self.key_index() {
            Some(_) => self.pop_keyed()?,
            None => self.pop_first()?,
        };
        if let Some(dispatch) = &mut self.dispatch {
            dispatch.spend();
            if let Some(index) = &mut dispatch.index {
                index.take(hot.seq, true);
                if index.needs_prefetch() {
                    self.levels[0].prefetch(&index.prefetch_turns());
                }
            }
        }
        Some(hot)
    }

    /// Indexes ready messages that were requeued under an earlier leader, as if that happened now.
    pub fn index_requeued(
        &mut self,
        refill: &Refill<'_>,
        seqs: &std::ops::Range<Seq>,
    ) -> Result<(), StoreError> {
        let mut taken = Vec::new();
        let result = self.take(refill, seqs.start, seqs.end, &|_| false, &mut taken);
        for mut hot in taken {
            if let Some((index, message)) = self.key_index_mut().zip(hot.message.as_ref()) {
                index.add_ready(hot.seq, hot.level, message);
            }
            hot.message.take_if(|_| hot.location.is_some());
            self.put_back(hot);
        }
        result
    }

    /// Indexes one slice of the ready messages, in the order of their priorities and numbers.
    pub fn index_slice(&mut self, refill: &Refill<'_>) -> Result<(), StoreError> {
        let Some(index) = self.dispatch.as_mut().and_then(|it| it.index.as_mut()) else {
            return Ok(());
        };
        let messages = (index.scanned / 16).clamp(SLICE_MESSAGES_MIN, SLICE_MESSAGES_MAX);
        let (scanned_max, mut bytes) = (index.scanned + messages, 0);
        while index.scanned < scanned_max
            && bytes < SLICE_BYTES
            && let Some((priority, from)) = index.scan_from()
        {
            let levels = (0..=u8::MAX).zip(&self.levels);
            let levels = levels.filter(|(at, _)| index.priority_of(*at) == priority);
            let firsts = levels.filter_map(|(at, level)| Some((at, level.first_from(from)?)));
            let Some((at, (mut run, message))) = firsts.min_by_key(|(_, (run, _))| run.first)
            else {
                index.set_coverage(priority, Seq::MAX);
                continue;
            };
            if let Some(message) = message {
                index.add_ready(run.first, at, message);
            } else {
                let (store, queue) = (refill.store, refill.queue);
                let level = &mut self.levels[usize::from(at)];
                let near = level.tail.get(from.saturating_sub(1));
                let near = near.map_or(Location::NONE, |it| it.location);
                let stored = read_run(store, queue, &run, near, REFILL_MESSAGES)?;
                run.count = stored.len() as u32;
                for it in stored {
                    bytes += it.message.encoded_len();
                    index.add_ready(it.seq, at, &it.message);
                    if run.location < short_run_barrier(Location::ZERO, it.location) {
                        level.tail.split_run(it.seq, it.location);
                        run.location = it.location;
                    }
                }
            }
            index.scanned += u64::from(run.count);
            index.set_coverage(priority, run.end());
        }
        Ok(())
    }
}
