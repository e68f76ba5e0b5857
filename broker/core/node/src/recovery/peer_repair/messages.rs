//! Repairs damage from the other replicas.

use std::sync::Arc;

use leveret_body_store::damage::Unreadable;
use leveret_bytes::GroupId;

use crate::recovery::local_damage::{CopySource, Outcome};
use crate::recovery::peer_repair::Repair;

/// Whether `next` is in the queue of `range` and starts soon after it.
fn is_near(range: &Unreadable, next: &Unreadable) -> bool {
    /// Limit on the intact messages between the two, which are read in vain.
    const GAP_MAX: u64 = 256;
    let gap = next.seqs.start.checked_sub(range.seqs.end);
    range.queue == next.queue && gap.is_some_and(|gap| gap <= GAP_MAX)
}

impl CopySource for Repair {
    fn restore(self: Arc<Self>, group: GroupId, unreadable: &[Unreadable]) -> Outcome {
        let mut outcome = Outcome::default();
        // Acknowledgements and priorities split a queue's messages into many ranges. Fetch near
        // ones together.
        for ranges in unreadable.chunk_by(is_near) {
            let (first, last) = (&ranges[0], &ranges[ranges.len() - 1]);
            let span = first.seqs.start..last.seqs.end;
            let restored = self.restore_messages((group, first.queue), span);
            outcome.repaired += restored.messages;
            for lost in restored.lost {
                let parts = ranges.iter().map(|range| Unreadable {
                    seqs: range.seqs.start.max(lost.start)..range.seqs.end.min(lost.end),
                    ..range.clone()
                });
                outcome
                    .lost
                    .extend(parts.filter(|part| !part.seqs.is_empty()));
            }
        }
        outcome
    }
}
