//! The older runs of a set: packed blocks, and an unpacked front where consumers work.

use std::collections::VecDeque;
use std::sync::Arc;

use super::block::{Block, RUNS_MAX};
use super::{Run, plain};
use crate::Seq;

/// The most runs in a block that was changed. Further changes near it then decode less.
const EDITED_RUNS_MAX: usize = 128;
/// The number of runs that are unpacked ahead of a consumer.
const UNPACK_RUNS: usize = 32;
/// The front takes no more runs from blocks once it has this many. Only acknowledgements that
/// arrive out of order make it so long.
const FRONT_RUNS_MAX: usize = 1024;

/// Runs in ascending order: first `front`, then `blocks`. No block is empty.
#[derive(Clone, Default)]
pub(super) struct Older {
    pub front: VecDeque<Run>,
    pub blocks: VecDeque<Arc<Block>>,
}

impl Older {
    pub fn is_empty(&self) -> bool {
        self.front.is_empty() && self.blocks.is_empty()
    }

    pub fn first_seq(&self) -> Option<Seq> {
        let packed = || self.blocks.front().map(|block| block.first());
        self.front.front().map(|run| run.first).or_else(packed)
    }

    /// One past the last number.
    pub fn end(&self) -> Seq {
        let unpacked = || self.front.back().map_or(0, Run::end);
        self.blocks
            .back()
            .map_or_else(unpacked, |block| block.end())
    }

    /// Packs a few runs behind all others, into a copy of the last block if they fit.
    pub fn push_runs(&mut self, runs: impl ExactSizeIterator<Item = Run>) {
        match self.blocks.back_mut() {
            Some(last) if last.run_count() + runs.len() <= RUNS_MAX => {
                *last = Arc::new(last.extended(runs));
            }
            _ => self.blocks.push_back(Arc::new(Block::pack(runs))),
        }
    }

    /// Removes the block at `at` and returns its runs.
    fn take_block(&mut self, at: usize) -> VecDeque<Run> {
        let Some(block) = self.blocks.remove(at) else {
            return VecDeque::new();
        };
        let mut runs = VecDeque::with_capacity(block.run_count() + 2);
        runs.extend(block.runs());
        runs
    }

    /// Packs runs into small blocks of equal length, and inserts these at `at`.
    fn put_runs(&mut self, at: usize, mut runs: VecDeque<Run>) {
        let runs = runs.make_contiguous();
        let blocks = runs.len().div_ceil(EDITED_RUNS_MAX).max(1);
        for (at, runs) in (at..).zip(runs.chunks(runs.len().div_ceil(blocks).max(1))) {
            let block = Block::pack(runs.iter().copied());
            self.blocks.insert(at, Arc::new(block));
        }
    }

    /// Moves the first block's runs to the front, as far as [`UNPACK_RUNS`] beyond `seq`.
    fn unpack(&mut self, seq: Seq) {
        let is_paged = self.blocks.front().is_some_and(|b| b.file().is_some());
        let mut runs = self.take_block(0);
        if let Some(next) = self.blocks.front().filter(|_| is_paged) {
            // Starts to load it. A follower cannot defer the read, because it applies a settle.
            next.is_ready();
        }
        let count = (plain::position(&runs, seq) + UNPACK_RUNS).min(runs.len());
        self.front.reserve(count);
        self.front.extend(runs.drain(..count));
        self.put_runs(0, runs);
    }

    /// The front, with at least the first run in it.
    pub fn front_runs(&mut self) -> &mut VecDeque<Run> {
        if self.front.is_empty() {
            self.unpack(0);
        }
        &mut self.front
    }

    /// Applies `change` to the runs among which `seq` belongs.
    pub fn edit<R>(&mut self, seq: Seq, change: impl FnOnce(&mut VecDeque<Run>) -> R) -> R {
        let after = self.blocks.partition_point(|block| block.first() <= seq);
        match after.checked_sub(1) {
            Some(at) => self.edit_block(at, change),
            None => change(&mut self.front),
        }
    }

    fn edit_block<R>(&mut self, at: usize, change: impl FnOnce(&mut VecDeque<Run>) -> R) -> R {
        let Some(block) = self.blocks.get(at) else {
            return change(&mut VecDeque::new());
        };
        let mut runs = VecDeque::with_capacity(block.run_count() + 2);
        runs.extend(block.runs());
        let result = change(&mut runs);
        if (EDITED_RUNS_MAX / 2..=EDITED_RUNS_MAX).contains(&runs.len()) {
            // The usual case shifts no other block.
            self.blocks[at] = Arc::new(Block::pack(runs.into_iter()));
            return result;
        }
        self.blocks.remove(at);
        if (1..EDITED_RUNS_MAX / 2).contains(&runs.len()) {
            // A short block joins the next one, which bounds the overhead for each run.
            runs.append(&mut self.take_block(at));
        }
        self.put_runs(at, runs);
        result
    }

    /// Removes the messages in `first..end`, and returns how many there were.
    pub fn remove(&mut self, mut first: Seq, end: Seq) -> u64 {
        let mut removed = plain::remove(&mut self.front, first, end);
        while first < end {
            let at = self.blocks.partition_point(|block| block.end() <= first);
            let Some(block) = self.blocks.get(at).filter(|block| block.first() < end) else {
                break;
            };
            if block.first() >= first && block.end() <= end {
                let to = self.blocks.partition_point(|block| block.end() <= end);
                let whole = self.blocks.drain(at..to);
                removed += whole.map(|block| block.messages()).sum::<u64>();
                continue;
            }
            let block_end = block.end();
            let next = block.runs().find(|run| run.end() > first);
            if next.is_none_or(|run| run.first >= end) {
                break;
            }
            if at == 0 && self.front.len() < FRONT_RUNS_MAX {
                self.unpack(first);
                removed += plain::remove(&mut self.front, first, end);
            } else {
                removed += self.edit_block(at, |runs| plain::remove(runs, first, end));
                first = block_end;
            }
        }
        removed
    }

    /// Packs a front that has grown too long, and frees unused capacity.
    pub fn restore_bounds(&mut self) {
        if self.front.len() > 2 * FRONT_RUNS_MAX {
            let excess = self.front.split_off(FRONT_RUNS_MAX);
            self.put_runs(0, excess);
        }
        shrink(&mut self.front);
        shrink(&mut self.blocks);
    }
}

fn shrink<T>(list: &mut VecDeque<T>) {
    if list.capacity() > 4 * list.len().max(UNPACK_RUNS) {
        list.shrink_to(2 * list.len());
    }
}
