//! Released items that the broker does not use. They convert to the working types.

use crate::internal::SettledRange;
use crate::{ConsumerSlot, Effects, Machine, QueueId, Seq, Settle, Store};

/// A range of consecutive sequence numbers that a consumer settles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeqRange {
    /// The first message's delivery number, with the rest consecutive. It is only a lookup hint and
    /// may be wrong.
    pub number: u64,
    /// The first sequence number.
    pub first: Seq,
    /// The number of messages.
    pub count: u32,
}

impl Machine {
    /// Settles messages by sequence number, whether they are ready or held by `slot`. Skips
    /// messages that are gone or held by another consumer. Returns the number settled.
    #[allow(clippy::too_many_arguments, reason = "a released signature")]
    pub fn settle_seqs(
        &mut self,
        id: QueueId,
        slot: Option<ConsumerSlot>,
        items: &[SeqRange],
        how: Settle,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64 {
        let decode =
            |item: &SeqRange| SettledRange::decode((item.number, item.first, item.count), how);
        let ranges = Vec::from_iter(items.iter().map(decode));
        self.settle_ranges(id, slot, &ranges, how, now_ms, store, effects)
    }
}
