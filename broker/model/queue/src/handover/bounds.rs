//! The stored form of a standalone queue's delivery bounds. `queue::bounds` maintains them.

use super::SeqSet;
use crate::{QueueState, Seq};

/// Limits the messages that a standalone node may have delivered before a crash.
#[derive(Clone, Debug)]
pub(crate) struct StoredBounds {
    /// The delivery watermark when the bounds were logged. The notes have its marks.
    pub delivered_below: Seq,
    /// For each priority level: no other message from this number on was delivered.
    pub ends: Vec<Seq>,
}

impl StoredBounds {
    /// Returns the watermark after a crash, and marks the doubtful messages above it.
    pub fn after_crash(&self, state: &QueueState, marks: &mut SeqSet) -> Seq {
        let end_of = |level: usize| {
            self.ends
                .get(level)
                .map_or(Seq::MAX, |end| self.delivered_below.max(*end))
        };
        let used = || {
            state
                .levels
                .iter()
                .enumerate()
                .filter(|(_, runs)| !runs.is_empty())
        };
        let watermark = used()
            .map(|(level, _)| end_of(level))
            .fold(state.next_seq, Seq::min);
        for (level, runs) in used().filter(|(level, _)| end_of(*level) > watermark) {
            let end = end_of(level);
            for seqs in runs.ranges().take_while(|seqs| seqs.start < end) {
                for seq in seqs.start.max(watermark)..seqs.end.min(end) {
                    marks.insert(seq);
                }
            }
        }
        watermark
    }
}
