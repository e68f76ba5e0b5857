//! Pending dead letters in a backup and a restore.

use super::{TargetFilter, mark, marked};
use crate::Seq;
use crate::queue::Queue;

impl Queue {
    /// Marks for the pending dead letters that have none in the log. A delay queue needs no marks,
    /// because its messages become due again.
    pub fn unlogged_marks(&self) -> impl Iterator<Item = (Seq, u32)> {
        let dead = self.dead.iter().filter(|_| !self.settings.is_delay_queue());
        let letters = dead.flat_map(|dead| dead.letters.values());
        let unmarked = letters.filter(|letter| marked(letter.hot.returns).is_none());
        unmarked.map(|letter| (letter.hot.seq, mark(letter.reason, TargetFilter::default())))
    }

    /// Makes the next run take these newest ready messages out as dead letters. `marks` ascend.
    pub fn append_marks(&mut self, marks: &[(Seq, u32)]) {
        if marks.is_empty() {
            return;
        }
        let dead = self.dead.get_or_insert_default();
        let first = dead.last + 1;
        dead.last += marks.len() as u64;
        let placed = marks
            .iter()
            .enumerate()
            .map(|(at, &(seq, mark))| (first + at as u64, seq, mark));
        dead.marked.splice(..0, placed.rev());
        dead.marked_bytes_max = self.ready.bytes();
    }
}
