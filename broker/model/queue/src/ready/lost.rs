//! Removes ready messages whose stored copy cannot be read.

use std::ops::Range;

use super::Ready;
use crate::{Run, Seq};

impl Ready {
    /// The parts of the tails' runs that have numbers in `seqs` and lie in `segment`.
    pub fn tail_runs_in(&self, seqs: &Range<Seq>, segment: u32) -> Vec<Run> {
        let mut found = Vec::new();
        for level in &self.levels {
            let mut next = seqs.start;
            while let Some(run) = level.tail.first_in(next, seqs.end) {
                next = run.end();
                found.extend((run.location.segment() == segment).then_some(run));
            }
        }
        found
    }

    /// Removes a run of [`Ready::tail_runs_in`] without reading it.
    pub fn remove_unread(&mut self, run: &Run, bytes: u64) {
        if let Some(index) = self.key_index_mut() {
            (run.first..run.end()).for_each(|seq| index.remove(seq));
        }
        for level in &mut self.levels {
            self.messages -= level.tail.remove(run.first, run.count);
        }
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}
