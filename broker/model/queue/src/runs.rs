//! The index of a queue's messages on disk: runs of neighbouring messages, in compact blocks.
//!
//! A [`RunSet`] keeps its newest runs in a plain list, where they can be extended. Older runs are
//! packed into immutable [`Block`]s, which clones of the set share and which a checkpoint pages
//! out. `older` manages the blocks, and `plain` edits a list of unpacked runs.

mod block;
mod older;
mod plain;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

pub use self::block::{Block, BlockFile};
use self::older::Older;
use leveret_bytes::Location;

use crate::Seq;

/// `count` messages with consecutive numbers, found by walking the store from `location`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// First number.
    pub first: Seq,
    /// Record of the first message, or of an earlier one of the same run.
    pub location: Location,
    /// The number of messages, at least 1.
    pub count: u32,
    /// Distance in bytes from `location` to the record of the last message.
    pub span: u32,
}

impl Run {
    /// The run of one message.
    pub(crate) fn single(seq: Seq, location: Location) -> Run {
        Run {
            first: seq,
            location,
            count: 1,
            span: 0,
        }
    }

    /// One past the last number.
    #[inline]
    pub fn end(&self) -> Seq {
        self.first.saturating_add(u64::from(self.count))
    }

    /// Whether `location` is within the run's span, after its first record.
    pub(crate) fn passes(&self, location: Location) -> bool {
        location.segment() == self.location.segment()
            && location.offset() > self.location.offset()
            && location.offset() - self.location.offset() <= self.span
    }

    /// Whether `location` is within the run's span.
    pub fn covers(&self, location: Location) -> bool {
        location == self.location || self.passes(location)
    }

    /// Limit on the unrelated bytes between two messages of a run, which bounds its read cost.
    pub const GAP_BYTES_MAX: u32 = 64 * 1024;
    /// A larger gap is allowed while the run averages at most this many bytes per message.
    pub const BYTES_PER_MESSAGE_MAX: u64 = 4096;

    /// Adds a message if it is this run's neighbour.
    #[inline]
    pub fn extend(&mut self, seq: Seq, location: Location) -> bool {
        if seq != self.end()
            || location.segment() != self.location.segment()
            || location.offset() < self.location.offset()
            || self.count == u32::MAX
        {
            return false;
        }
        let span = location.offset() - self.location.offset();
        // Large records may be far apart without unrelated data between them.
        let dense = u64::from(span) <= u64::from(self.count) * Self::BYTES_PER_MESSAGE_MAX;
        if span < self.span || (span - self.span > Self::GAP_BYTES_MAX && !dense) {
            return false;
        }
        self.span = span;
        self.count += 1;
        true
    }
}

/// The number of recent runs that stay unpacked.
const RECENT_RUNS_MAX: usize = 16;

/// Live messages as runs in the order of their numbers.
///
/// A packed run takes about 3 bytes. An operation on one message costs a binary search and the
/// decoding of at most two blocks. A clone shares the blocks.
#[derive(Clone, Default)]
pub struct RunSet {
    /// The runs before `recent`. It is `None` instead of empty.
    older: Option<Box<Older>>,
    recent: VecDeque<Run>,
    count: u64,
}

impl PartialEq for RunSet {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.iter().eq(other.iter())
    }
}

impl Eq for RunSet {}

impl std::fmt::Debug for RunSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl RunSet {
    /// The first run that ends after `seq`. Returns `None` if its block is not in the page cache,
    /// and loads that block in the background.
    pub fn cached_run_after(&self, seq: Seq) -> Option<Run> {
        let Older { front, blocks } = self.older();
        let block = blocks.get(blocks.partition_point(|block| block.end() <= seq));
        if plain::next_from(front, seq).is_none() && block.is_some_and(|block| !block.is_ready()) {
            return None;
        }
        self.iter_from(seq).next()
    }

    /// The number of messages.
    pub fn len(&self) -> u64 {
        self.count
    }

    /// Whether the set has no messages.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn older(&self) -> &Older {
        static EMPTY: Older = Older {
            front: VecDeque::new(),
            blocks: VecDeque::new(),
        };
        self.older.as_deref().unwrap_or(&EMPTY)
    }

    /// The packed blocks, in order. Some unpacked runs may precede and follow them.
    pub fn blocks(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.older().blocks.iter()
    }

    /// The unpacked runs before and after the blocks.
    pub(crate) fn unpacked(&self) -> (&VecDeque<Run>, &VecDeque<Run>) {
        (&self.older().front, &self.recent)
    }

    /// The runs in order.
    pub fn iter(&self) -> impl Iterator<Item = Run> + '_ {
        let (front, recent) = self.unpacked();
        let packed = self.blocks().flat_map(|block| block.runs());
        let older = front.iter().copied().chain(packed);
        older.chain(recent.iter().copied())
    }

    /// The runs in order, up to the first block that is not in the page cache. That block is loaded
    /// in the background.
    pub(crate) fn iter_cached(&self) -> impl Iterator<Item = Run> + '_ {
        let (front, recent) = self.unpacked();
        let packed = self.blocks().flat_map(|block| {
            let runs = block.is_ready().then(|| block.runs());
            let end = runs.is_none().then_some(None);
            runs.into_iter().flatten().map(Some).chain(end)
        });
        let older = front.iter().copied().map(Some).chain(packed);
        let all = older.chain(recent.iter().copied().map(Some));
        all.map_while(|run| run)
    }

    /// Whether the first run can be read without waiting for the disk. Otherwise its block is
    /// loaded in the background.
    #[inline]
    pub(crate) fn is_first_cached(&self) -> bool {
        let packed = self.older.as_ref().filter(|older| older.front.is_empty());
        let first = packed.and_then(|older| older.blocks.front());
        first.is_none_or(|block| block.is_ready())
    }

    /// The runs in order, from the first one that ends after `seq`.
    pub fn iter_from(&self, seq: Seq) -> impl Iterator<Item = Run> + '_ {
        let Older { front, blocks } = self.older();
        let blocks = blocks.range(blocks.partition_point(|block| block.end() <= seq)..);
        let packed = blocks.flat_map(|block| block.runs());
        let older = plain::iter_from(front, seq).chain(packed.filter(move |run| run.end() > seq));
        older.chain(plain::iter_from(&self.recent, seq))
    }

    /// The runs in the segments that `wanted` accepts, in order. Other blocks are not read.
    pub fn iter_in<'a>(
        &'a self,
        wanted: impl Fn(u32) -> bool + Clone + 'a,
    ) -> impl Iterator<Item = Run> + 'a {
        let (front, recent) = self.unpacked();
        let has = wanted.clone();
        let blocks = self.blocks();
        let blocks = blocks.filter(move |block| block.segments().any(|(segment, _)| has(segment)));
        let older = front.iter().copied().chain(blocks.flat_map(|b| b.runs()));
        let all = older.chain(recent.iter().copied());
        all.filter(move |run| wanted(run.location.segment()))
    }

    /// The number of messages in each segment. A segment may come several times. No block is read.
    pub fn segments(&self) -> impl Iterator<Item = (u32, u64)> + '_ {
        let (front, recent) = self.unpacked();
        let unpacked = front.iter().chain(recent);
        let unpacked = unpacked.map(|run| (run.location.segment(), run.count.into()));
        unpacked.chain(self.blocks().flat_map(|block| block.segments()))
    }

    /// The number of messages that are in the journal and not in the pager.
    pub(crate) fn journaled_len(&self) -> u64 {
        let journaled = self.segments().filter(|(id, _)| is_journaled(*id));
        journaled.map(|(_, messages)| messages).sum()
    }

    /// The highest location at which a run begins.
    pub(crate) fn location_max(&self) -> Option<Location> {
        let (front, recent) = self.unpacked();
        let unpacked = front.iter().chain(recent).map(|run| run.location);
        let packed = self.blocks().map(|block| block.location_max());
        unpacked.chain(packed).max()
    }

    /// The ranges of consecutive numbers, regardless of where the messages are.
    pub fn ranges(&self) -> impl Iterator<Item = Range<Seq>> + '_ {
        ranges(self.iter())
    }

    /// The number of runs.
    pub fn run_count(&self) -> usize {
        let (front, recent) = self.unpacked();
        front.len() + self.blocks().map(|b| b.run_count()).sum::<usize>() + recent.len()
    }

    /// The lowest number. No block is read.
    #[inline]
    pub fn first_seq(&self) -> Option<Seq> {
        match &self.older {
            Some(older) => older.first_seq(),
            None => self.recent.front().map(|run| run.first),
        }
    }

    /// The first run.
    pub fn first(&self) -> Option<Run> {
        self.iter().next()
    }

    /// The last run.
    pub fn last(&self) -> Option<Run> {
        let Older { front, blocks } = self.older();
        let older = || match blocks.back() {
            Some(block) => block.runs().last(),
            None => front.back().copied(),
        };
        self.recent.back().copied().or_else(older)
    }

    /// The run that a message is in.
    pub fn get(&self, seq: Seq) -> Option<Run> {
        let is_inside = self.first_seq().is_some_and(|first| first <= seq);
        let next = is_inside.then(|| self.iter_from(seq).next());
        next.flatten().filter(|run| run.first <= seq)
    }

    /// Whether a message is in it.
    pub fn contains(&self, seq: Seq) -> bool {
        self.get(seq).is_some()
    }

    /// The first messages of one run with numbers in `first..end`.
    pub fn first_in(&self, first: Seq, end: Seq) -> Option<Run> {
        let run = self.iter_from(first).next()?;
        let from = run.first.max(first);
        (from < end).then(|| Run {
            first: from,
            count: (run.end().min(end) - from) as u32,
            ..run
        })
    }

    /// The number of messages below `end`. At most one block is read.
    pub(crate) fn count_below(&self, end: Seq) -> u64 {
        let below = |run: Run| run.end().min(end).saturating_sub(run.first);
        let (front, recent) = self.unpacked();
        let blocks = self.blocks().take_while(|block| block.first() < end);
        let packed = blocks.map(|block| {
            if block.end() <= end {
                block.messages()
            } else {
                block.runs().map(below).sum()
            }
        });
        let unpacked = front.iter().chain(recent).copied().map(below);
        unpacked.chain(packed).sum()
    }

    /// Appends a message, or inserts it in order if it is not the last (after a relocation).
    pub fn insert(&mut self, seq: Seq, location: Location) {
        self.insert_behind(seq, location, Location::ZERO);
    }

    /// Like [`RunSet::insert`], but extends no run that begins before `barrier`, because records
    /// that a scan must not read may lie in between.
    pub fn insert_behind(&mut self, seq: Seq, location: Location, barrier: Location) {
        match self.recent.back_mut() {
            Some(last) if seq >= last.end() => {
                if last.location >= barrier && last.extend(seq, location) {
                    self.count += 1;
                } else {
                    self.push_run(Run::single(seq, location));
                }
            }
            _ => {
                let added = self.edit(seq, |runs| plain::insert(runs, seq, location, barrier));
                self.count += u64::from(added);
            }
        }
    }

    /// Points a message to a new location. Returns whether the message is in the set. For
    /// `barrier`, see [`RunSet::insert_behind`].
    pub fn relocate(&mut self, seq: Seq, to: Location, barrier: Location) -> bool {
        self.contains(seq)
            && self.edit(seq, |runs| {
                plain::remove(runs, seq, seq + 1);
                plain::insert(runs, seq, to, barrier)
            })
    }

    /// Makes a run begin with message `seq`, whose record is at `location`.
    pub(crate) fn split_run(&mut self, seq: Seq, location: Location) {
        self.edit(seq, |runs| plain::split(runs, seq, location));
    }

    /// Applies `change` to the runs among which `seq` belongs.
    fn edit<R>(&mut self, seq: Seq, change: impl FnOnce(&mut VecDeque<Run>) -> R) -> R {
        let result = match &mut self.older {
            Some(older) if seq < older.end() => older.edit(seq, change),
            _ => change(&mut self.recent),
        };
        self.restore_bounds();
        result
    }

    /// Restores the limits on the unpacked runs after a change.
    #[inline]
    fn restore_bounds(&mut self) {
        if self.recent.len() > RECENT_RUNS_MAX {
            self.pack(self.recent.len() - 1);
            self.recent.shrink_to(RECENT_RUNS_MAX);
        }
        if let Some(older) = &mut self.older {
            older.restore_bounds();
            if older.is_empty() {
                self.older = None;
            }
        }
    }

    /// Packs the first `runs` recent runs.
    fn pack(&mut self, runs: usize) {
        let older = self.older.get_or_insert_default();
        older.push_runs(self.recent.drain(..runs));
    }

    /// Appends a whole run.
    pub(crate) fn push_run(&mut self, run: Run) {
        if run.count == 0 {
            return;
        }
        if self.recent.len() >= RECENT_RUNS_MAX {
            self.pack(self.recent.len());
        }
        self.count += u64::from(run.count);
        self.recent.push_back(run);
    }

    /// Adds a whole block behind all runs.
    pub(crate) fn push_block(&mut self, block: Arc<Block>) {
        if !self.recent.is_empty() {
            self.pack(self.recent.len());
        }
        self.count += block.messages();
        self.older.get_or_insert_default().blocks.push_back(block);
    }

    /// Removes the first block, if no run precedes it and `wanted` accepts it.
    fn pop_block_if(&mut self, wanted: impl FnOnce(&Arc<Block>) -> bool) -> Option<Arc<Block>> {
        let older = self.older.as_mut()?;
        if !older.front.is_empty() || !older.blocks.front().is_some_and(wanted) {
            return None;
        }
        let block = older.blocks.pop_front()?;
        self.count -= block.messages();
        self.restore_bounds();
        Some(block)
    }

    /// Adds a set whose numbers are all above those of this one.
    pub fn append(&mut self, mut other: RunSet) {
        if self.is_empty() {
            *self = other
        } else {
            other.move_front(Seq::MAX, self)
        }
    }

    /// Merges a set into this one. A message that is in both is kept once.
    pub fn merge(&mut self, mut other: RunSet) {
        let mut own = std::mem::take(self);
        while let (Some(first), Some(others)) = (own.first_seq(), other.first_seq()) {
            if first == others {
                other.take_front(own.first().map_or(1, |run| run.count));
                continue;
            }
            if first > others {
                std::mem::swap(&mut own, &mut other);
            }
            own.move_front(first.max(others), self);
        }
        self.append(own);
        self.append(other);
    }

    /// Removes the messages below `end` and returns them. Whole blocks move without being read.
    pub fn split_front(&mut self, end: Seq) -> RunSet {
        let mut front = RunSet::default();
        self.move_front(end, &mut front);
        front
    }

    /// Moves the messages below `end` behind those of `out`. `Seq::MAX` moves all.
    pub(crate) fn move_front(&mut self, end: Seq, out: &mut RunSet) {
        let is_below = |first: &Seq| *first < end || end == Seq::MAX;
        while let Some(first) = self.first_seq().filter(is_below) {
            let max = u32::try_from(end - first).unwrap_or(u32::MAX).max(1);
            if let Some(block) = self.pop_block_if(|block| block.end() <= end) {
                out.push_block(block);
            } else if let Some(run) = self.take_front(max) {
                out.push_run(run);
            }
        }
    }

    /// Removes the messages in `first..first + count` and returns how many were present.
    pub fn remove(&mut self, first: Seq, count: u32) -> u64 {
        if count == 0 {
            return 0;
        }
        let end = first.saturating_add(u64::from(count));
        let mut removed = plain::remove(&mut self.recent, first, end);
        if let Some(older) = &mut self.older {
            removed += older.remove(first, end);
        }
        self.count -= removed;
        self.restore_bounds();
        removed
    }

    /// The list that has the first run, unpacked if need be.
    fn front_runs(&mut self) -> &mut VecDeque<Run> {
        match &mut self.older {
            Some(older) => older.front_runs(),
            None => &mut self.recent,
        }
    }

    /// Takes up to `max` messages from the front: the range to read and where.
    pub(crate) fn take_front(&mut self, max: u32) -> Option<Run> {
        let runs = self.front_runs();
        let run = runs.front_mut()?;
        let taken = Run {
            count: run.count.min(max),
            ..*run
        };
        if taken.count == run.count {
            runs.pop_front();
        } else {
            run.first = taken.end();
            run.count -= taken.count;
        }
        self.count -= u64::from(taken.count);
        self.restore_bounds();
        Some(taken)
    }

    /// Advances the start of a partly consumed first run to `location`, to shorten the next scan.
    pub(crate) fn advance_front(&mut self, location: Location) {
        if let Some(run) = self.front_runs().front_mut()
            && run.passes(location)
        {
            run.span -= location.offset() - run.location.offset();
            run.location = location;
        }
    }

    /// Drops the messages that are in the pager. Blocks without any stay shared.
    pub(crate) fn into_journaled(self) -> RunSet {
        if self.journaled_len() == self.count {
            return self;
        }
        let mut out = RunSet::default();
        let is_kept = |run: &Run| run.location.is_journaled();
        let (front, recent) = self.unpacked();
        for run in front.iter().copied().filter(is_kept) {
            out.push_run(run);
        }
        for block in self.blocks() {
            if block.segments().all(|(id, _)| is_journaled(id)) {
                out.push_block(Arc::clone(block));
            } else if block.segments().any(|(id, _)| is_journaled(id)) {
                // One block for each keeps the contents stable from one checkpoint to the next.
                out.push_block(Arc::new(Block::pack(block.runs().filter(is_kept))));
            }
        }
        for run in recent.iter().copied().filter(is_kept) {
            out.push_run(run);
        }
        out
    }

    /// Replaces runs by those blocks of `other` that list exactly the same messages, so that both
    /// sets share the memory. `budget` is the number of blocks that may still be replaced.
    pub(crate) fn share(&mut self, other: &RunSet, budget: &mut usize) {
        let Some(first) = self.first_seq().filter(|_| self.older.is_some()) else {
            return;
        };
        let mut own = std::mem::take(self);
        for block in other.blocks().skip_while(|block| block.first() < first) {
            if *budget == 0 {
                break;
            }
            own.move_front(block.first(), self);
            if let Some(shared) = own.pop_block_if(|own| Arc::ptr_eq(own, block)) {
                self.push_block(shared);
                continue;
            }
            let part = own.split_front(block.end());
            if part.count == block.messages() && part.ranges().eq(ranges(block.runs())) {
                *budget -= 1;
                self.push_block(Arc::clone(block));
            } else {
                // Appending its runs one by one would copy the shared block before them.
                Block::pack_all(part.iter()).for_each(|own| self.push_block(Arc::new(own)));
            }
        }
        self.append(own);
    }

    /// Empties it.
    pub fn clear(&mut self) {
        *self = RunSet::default();
    }
}

fn is_journaled(segment: u32) -> bool {
    Location(u64::from(segment) << 32).is_journaled()
}

/// Joins adjacent runs into ranges of numbers.
fn ranges(runs: impl Iterator<Item = Run>) -> impl Iterator<Item = Range<Seq>> {
    let mut runs = runs.peekable();
    std::iter::from_fn(move || {
        let first = runs.next()?;
        let mut end = first.end();
        while let Some(next) = runs.next_if(|next| next.first == end) {
            end = next.end();
        }
        Some(first.first..end)
    })
}
