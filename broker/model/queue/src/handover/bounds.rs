//! The stored form of a standalone queue's delivery bounds. `queue::bounds` maintains them.

use std::ops::Range;
use std::sync::Arc;

use super::SeqSet;
use crate::{QueueState, Seq};

/// Limits the messages that a standalone node may have delivered before a crash.
#[derive(Clone, Debug)]
pub(crate) struct StoredBounds {
    /// The delivery watermark when the bounds were logged. The notes have its marks.
    pub delivered_below: Seq,
    /// For each priority level: no other message from this number on was delivered.
    pub ends: Vec<Seq>,
    pub gap: Option<Arc<Gap>>,
}

/// Messages below the bounds that other keys have overtaken.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub seqs: Range<Seq>,
    /// Of `seqs`, only these may get their first delivery.
    pub expected: SeqSet,
}

impl Gap {
    #[inline]
    pub fn holds_back(&self, seq: Seq) -> bool {
        self.seqs.contains(&seq) && !self.expected.contains(seq)
    }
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
        let gap = self
            .gap
            .as_ref()
            .map_or(Seq::MAX..Seq::MAX, |gap| gap.seqs.clone());
        let watermark = used()
            .map(|(level, _)| end_of(level))
            .fold(state.next_seq, Seq::min)
            .min(gap.start.max(self.delivered_below));
        for (level, runs) in used().filter(|(level, _)| end_of(*level) > watermark) {
            let end = end_of(level);
            for seqs in runs.ranges().take_while(|seqs| seqs.start < end) {
                let (first, end) = (seqs.start.max(watermark), seqs.end.min(end));
                for seq in (first..end.min(gap.start)).chain(first.max(gap.end)..end) {
                    marks.insert(seq);
                }
            }
        }
        let expected = self.gap.iter().flat_map(|gap| gap.expected.iter());
        for seq in expected.filter(|seq| state.contains(*seq)) {
            marks.insert(seq);
        }
        watermark
    }
}
