//! Removes ready messages whose stored copy cannot be read.

use super::Ready;
use crate::Run;

impl Ready {
    /// Removes a run of a tail without reading it.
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
