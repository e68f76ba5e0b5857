//! Reduces the memory of a ready list's index.

use super::keyed::short_run_barrier;
use super::{Hot, Ready};
use crate::RunSet;
use crate::handover::Delivered;

impl Ready {
    /// Turns the messages in each head that are on disk into runs of the tail, which frees their bodies and about 50
    /// bytes each. The first message stays, because the queue's timer needs its deadline. Returns
    /// how many messages were packed.
    ///
    /// The `inherited` messages get their marks back when they are read.
    pub fn pack_heads(&mut self, inherited: &Delivered) -> usize {
        /// Bounds the work of one call. The rest follows with the next call.
        const MESSAGES_MAX: usize = 16 * 1024;
        let (mut packed, has_keys) = (0, self.key_index().is_some());
        for level in &mut self.levels {
            let fits_run = |hot: &Hot| {
                let is_restored = inherited.contains(hot.seq);
                let is_plain = hot.redelivered == is_restored && hot.claimable == is_restored;
                is_plain && hot.returns == 0 && hot.location.is_some()
            };
            let behind_first = level.head.iter().skip(1).rev().take(MESSAGES_MAX - packed);
            let count = behind_first.take_while(|hot| fits_run(hot)).count();
            if count == 0 {
                continue;
            }
            let mut runs = RunSet::default();
            for hot in level.head.drain(level.head.len() - count..) {
                level.head_bytes -= u64::from(hot.size);
                let barrier = if has_keys {
                    short_run_barrier(self.barrier, hot.location)
                } else {
                    self.barrier
                };
                runs.insert_behind(hot.seq, hot.location, barrier);
            }
            runs.append(std::mem::take(&mut level.tail));
            level.tail = runs;
            level.head.shrink_to_fit();
            packed += count;
        }
        packed
    }

    /// Shares the blocks of a replica's `levels` with the tails; see [`RunSet::share`].
    pub fn share(&mut self, levels: &[RunSet], budget: &mut usize) {
        if self.key_index().is_some() {
            // The replica's runs are too long for it.
            return;
        }
        for (level, replicated) in self.levels.iter_mut().zip(levels) {
            level.tail.share(replicated, budget);
        }
    }
}
