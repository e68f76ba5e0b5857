//! Chooses the gap in the delivery bounds of a queue with keys: the messages that others have
//! overtaken, without those that will probably go soon.

use std::ops::Range;

use super::Queue;
use crate::Seq;
use crate::handover::{Gap, SeqSet};

/// The most deliveries that one gap expects. It bounds the forecast's work and its record.
pub(super) const EXPECTED_MAX: u64 = 32 * 1024;

impl Queue {
    /// The numbers that are more than a step from both the oldest ready message and `newest`.
    fn overtaken(&self, newest: Seq, step: u64) -> Option<Range<Seq>> {
        self.ready.key_index()?;
        if self.ready.messages().min(self.journaled_messages) <= 2 * step {
            return None;
        }
        let oldest = self.ready.firsts().map(|(first, _)| first).min()?;
        Some(oldest.saturating_add(step)..newest.saturating_sub(step))
            .filter(|seqs| !seqs.is_empty())
    }

    /// Whether a new gap would spare a further step of messages, or none is needed any more.
    pub(super) fn is_gap_stale(&self, logged: Option<&Gap>, step: u64) -> bool {
        match self.overtaken(self.delivered_end, step) {
            Some(seqs) => {
                seqs.end
                    .saturating_sub(logged.map_or(seqs.start, |gap| gap.seqs.end))
                    > step
            }
            None => logged.is_some(),
        }
    }

    /// The gap for the next `step` deliveries. It does not hold back the `needed` message.
    pub(super) fn next_gap(&self, step: u64, needed: Option<Seq>) -> Option<Gap> {
        let seqs = self.overtaken(self.delivered_end.max(needed.unwrap_or(0)), step)?;
        let held = self
            .consumers
            .iter()
            .flat_map(|(_, consumer)| consumer.held());
        let mut expected = SeqSet::default();
        self.ready.key_index()?.forecast_overtaken(
            needed,
            held.map(|hot| hot.seq),
            (step.min(EXPECTED_MAX) as usize, seqs.end),
            &mut |seq| _ = seqs.contains(&seq) && expected.insert(seq),
        );
        Some(Gap { seqs, expected })
    }
}
