//! The key index's part in a [prefetch](mod@crate::prefetch).

use super::KeyIndex;
use crate::Seq;
use crate::dispatch::keys::KeyId;
use crate::dispatch::slots::Slot;
use crate::prefetch::{BATCH_MESSAGES, Prefetched, prefetch};
use crate::ready::Hot;

/// The state of fewer keys stays in the processor's cache.
const KEYS_MIN: usize = 512;

impl KeyIndex {
    /// Counts a delivery, and returns whether it was the last one that was prefetched.
    #[inline]
    pub fn needs_prefetch(&mut self) -> bool {
        self.prefetched = self.prefetched.saturating_sub(1);
        self.prefetched == 0 && self.eligible.len() >= KEYS_MIN
    }

    /// Prefetches the keys that go next. Returns their next messages of priority 0 if those are
    /// scattered over the backlog, as they are in fair order.
    pub fn prefetch_turns(&mut self) -> Prefetched<Seq> {
        let turns = self.eligible.next_turns().take(BATCH_MESSAGES);
        let ids = Prefetched::from_iter(turns.map(|turn| turn.key()));
        self.prefetched = ids.len();
        self.prefetch_keys(ids.iter().copied());
        if !self.rules.is_fair {
            return Prefetched::new();
        }
        let seqs = Prefetched::from_iter(ids.iter().map(|id| self.keys[*id].lane.first));
        self.prefetch_slots(seqs.iter().copied());
        seqs
    }

    /// Prefetches what the settles of a batch of messages change.
    pub fn prefetch_settled(&self, settled: &[Hot]) {
        if settled.len() > 1 && self.keys.len() >= KEYS_MIN {
            let slots = self.prefetch_slots(settled.iter().map(|hot| hot.seq));
            self.prefetch_keys(slots.into_iter().flatten().map(|slot| slot.key));
        }
    }

    fn prefetch_keys(&self, ids: impl Iterator<Item = KeyId>) {
        // These fields are spread over all of a key's cache lines.
        prefetch(ids.map(|id| &self.keys[id]), |key| {
            (key.lane.first, key.rank, key.status)
        });
    }

    fn prefetch_slots(&self, seqs: impl Iterator<Item = Seq>) -> Prefetched<&Option<Slot>> {
        prefetch(seqs.filter_map(|seq| self.lanes.slots.cell(seq)), |cell| {
            *cell
        })
    }
}
