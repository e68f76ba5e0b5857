//! One priority level: where a new message goes, and where one that comes back does.

use std::collections::VecDeque;

use leveret_bytes::{Location, QueueId};

use super::Hot;
use crate::seq_map::SeqMap;
use crate::{RunSet, Seq, Store};

/// Bounds of a level's head; past them messages with a copy on disk are kept as runs.
const HEAD_MESSAGES_MAX: usize = 16 * 1024;
const HEAD_BYTES_MAX: u64 = 16 << 20;
/// Transient messages cost a write to leave memory, so they may stay longer.
const TRANSIENT_MESSAGES_MAX: usize = 256 * 1024;
const TRANSIENT_BYTES_MAX: u64 = 64 << 20;
/// The messages that a queue keeps in memory even when the node exceeds its budget.
const TIGHT_MESSAGES_MAX: usize = 128;
/// Smaller requeues are inserted one by one instead of merged.
const MERGE_MIN: usize = 8;
/// The most messages that are shifted to make room for one that comes back. A head that would need
/// more is cut there, and its rest waits beside the tail.
pub(super) const SHIFT_MAX: usize = 256;
/// The capacity that an empty head retains: enough for one socket read.
const HEAD_PLACES_KEPT: usize = 2048;
/// The number of `late` messages paged out with each new message.
const LATE_AT_ONCE: usize = 64;
#[derive(Debug, Default)]
pub(super) struct Level {
    pub head: VecDeque<Hot>,
    pub head_bytes: u64,
    pub tail: RunSet,
    /// The number of messages that the last refill requested.
    pub refilled: u32,
    /// The last message that was read for the tail, and its record.
    pub walked: Option<(Seq, Location)>,
    /// Messages behind the head that wait in memory because others came back before them, or
    /// because they came back themselves.
    pub beside: SeqMap<Hot>,
    pub late: VecDeque<Hot>,
}

impl Level {
    pub fn len(&self) -> u64 {
        (self.head.len() + self.beside.len() + self.late.len()) as u64 + self.tail.len()
    }

    #[inline(always)]
    pub fn has_messages(&self) -> bool {
        !self.head.is_empty() || self.len() > 0
    }

    fn spills(&self, journaled: bool, store: &dyn Store) -> bool {
        let n = self.head.len();
        if n < TIGHT_MESSAGES_MAX {
            return false;
        }
        let (messages, bytes) = if journaled {
            (HEAD_MESSAGES_MAX, HEAD_BYTES_MAX)
        } else {
            (TRANSIENT_MESSAGES_MAX, TRANSIENT_BYTES_MAX)
        };
        n >= messages || self.head_bytes >= bytes || store.memory_tight()
    }

    /// Whether the next message belongs in the head.
    #[inline(always)]
    pub fn takes(&self, journaled: bool, store: &dyn Store) -> bool {
        self.tail.is_empty()
            && self.beside.is_empty()
            && self.late.is_empty()
            && !self.spills(journaled, store)
    }

    /// Adds a message that the head does not take. No run that begins before the `barrier` of its
    /// location is extended. Returns the number of messages that were paged out.
    pub fn push_behind(
        &mut self,
        queue: QueueId,
        mut hot: Hot,
        store: &dyn Store,
        barrier: impl Fn(Location) -> Location,
    ) -> u64 {
        let (paged, is_stored) = (
            self.page_late(queue, store, &barrier),
            hot.location.is_some(),
        );
        if self.late.is_empty() && is_on_disk(queue, &mut hot, store) {
            self.tail
                .insert_behind(hot.seq, hot.location, barrier(hot.location));
            return paged + u64::from(!is_stored);
        }
        if self.tail.is_empty() && self.beside.is_empty() && self.late.is_empty() {
            self.head_bytes += u64::from(hot.size);
            self.head.push_back(hot);
        } else {
            self.late.push_back(hot);
        }
        paged
    }

    /// Retries paging out the `late` messages. Until they are gone, all newer messages stay in
    /// memory too. Returns the number that it paged out.
    fn page_late(
        &mut self,
        queue: QueueId,
        store: &dyn Store,
        barrier: impl Fn(Location) -> Location,
    ) -> u64 {
        let mut paged = 0;
        for _ in 0..LATE_AT_ONCE {
            let Some(hot) = self.late.front_mut() else {
                break;
            };
            let is_stored = hot.location.is_some();
            if !is_on_disk(queue, hot, store) {
                break;
            }
            paged += u64::from(!is_stored);
            self.tail
                .insert_behind(hot.seq, hot.location, barrier(hot.location));
            self.late.pop_front();
        }
        paged
    }

    #[inline(always)]
    pub fn pop(&mut self) -> Option<Hot> {
        let hot = self.head.pop_front()?;
        self.head_bytes -= u64::from(hot.size);
        if self.head.is_empty() && self.head.capacity() > HEAD_PLACES_KEPT {
            self.head = VecDeque::new();
        }
        Some(hot)
    }

    /// The sequence number that [`Level::fill`] puts at the front.
    #[inline(always)]
    pub fn next_seq(&self) -> Option<Seq> {
        let behind = || match self.head_end() {
            Seq::MAX => self.late.front().map(|hot| hot.seq),
            end => Some(end),
        };
        self.head.front().map(|hot| hot.seq).or_else(behind)
    }

    /// Numbers below it go into the head, others beside the tail.
    fn head_end(&self) -> Seq {
        let tail = self.tail.first_seq().unwrap_or(Seq::MAX);
        let beside = self.beside.first_seq().unwrap_or(Seq::MAX);
        tail.min(beside)
    }

    pub fn put_back(&mut self, hot: Hot) {
        debug_assert!(
            self.head
                .binary_search_by_key(&hot.seq, |ready| ready.seq)
                .is_err(),
            "message {} is requeued, but is ready already",
            hot.seq
        );
        if hot.seq >= self.head_end() {
            self.beside.insert(hot.seq, hot);
            return;
        }
        self.head_bytes += u64::from(hot.size);
        match self.head.front() {
            Some(front) if front.seq < hot.seq => {
                let at = self.head.partition_point(|h| h.seq < hot.seq);
                if at.min(self.head.len() - at) > SHIFT_MAX {
                    self.cut_head(at);
                }
                self.head.insert(at, hot);
            }
            _ => self.head.push_front(hot),
        }
    }

    /// Moves the head's messages from position `at` on beside the tail. A message moves there once
    /// for each time that it enters the head, so the amortized cost is logarithmic.
    pub fn cut_head(&mut self, at: usize) {
        for hot in self.head.drain(at..) {
            self.head_bytes -= u64::from(hot.size);
            self.beside.insert(hot.seq, hot);
        }
    }

    /// Like `put_back` for each message, but shifts existing messages only once.
    pub fn put_all_back(&mut self, mut back: Vec<Hot>) {
        // Merging shifts the whole head up to the last message that comes back.
        let shifted_max = SHIFT_MAX + 4 * back.len();
        let first_kept = self.head.get(shifted_max).map(|hot| hot.seq);
        if first_kept
            .zip(back.last())
            .is_some_and(|(seq, last)| last.seq > seq)
        {
            return back.into_iter().for_each(|hot| self.put_back(hot));
        }
        let end = self.head_end();
        if back.last().is_some_and(|hot| hot.seq >= end) {
            let beside = back.split_off(back.partition_point(|hot| hot.seq < end));
            self.beside.extend(beside.into_iter().map(|h| (h.seq, h)));
        }
        let last = match back.last() {
            Some(hot) if back.len() >= MERGE_MIN => hot.seq,
            _ => return back.into_iter().rev().for_each(|hot| self.put_back(hot)),
        };
        let before = self.head.partition_point(|hot| hot.seq < last);
        if before == 0 && back.len() > self.head.len().max(HEAD_PLACES_KEPT) {
            // Reuse a large requeue's buffer as the head instead of copying each message.
            self.head_bytes += back.iter().map(|hot| u64::from(hot.size)).sum::<u64>();
            let behind = std::mem::replace(&mut self.head, back.into());
            self.head.extend(behind);
            return;
        }
        let mut earlier = self.head.drain(..before).rev().peekable();
        let mut merged = Vec::with_capacity(before + back.len());
        while let Some(hot) = back.pop() {
            self.head_bytes += u64::from(hot.size);
            while let Some(later) = earlier.next_if(|h| h.seq > hot.seq) {
                merged.push(later);
            }
            merged.push(hot);
        }
        merged.extend(earlier);
        for hot in merged {
            self.head.push_front(hot);
        }
    }
}

/// Pages a message out if needed, and returns whether it can join a run. A message with a delivery
/// count or mark cannot.
fn is_on_disk(queue: QueueId, hot: &mut Hot, store: &dyn Store) -> bool {
    if !hot.location.is_some()
        && let Some(message) = &hot.message
        && let Ok(location) = store.page_out(queue, hot.seq, message)
    {
        hot.location = location;
    }
    hot.location.is_some() && hot.returns == 0
}
