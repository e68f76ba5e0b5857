//! Writing Settle ops.

use leveret_bytes::QueueId;

use super::EntryBuilder;
use crate::Seq;
use crate::entry::{
    KIND_SETTLE, RANGE_BYTES, RANGE_WITH_OVERHEAD_BYTES, SETTLE_HAS_OVERHEAD, SettledRange, u32_at,
    u64_at,
};

impl EntryBuilder {
    /// Adds a settled message: `bytes` is its body's length. Neighbours are merged into ranges.
    pub fn settle(&mut self, queue: QueueId, reason: u8, seq: Seq, bytes: u32) {
        self.settle_range(queue, reason, seq, 1, bytes);
    }

    /// Adds a settled range of messages.
    pub fn settle_range(&mut self, queue: QueueId, reason: u8, seq: Seq, count: u32, bytes: u32) {
        let range = SettledRange {
            first: seq,
            count,
            bytes,
        };
        self.settle_with_overhead(queue, reason, range, 0);
    }

    /// Adds a settled range whose messages count with this [overhead](crate::overhead). Without
    /// any, the op has the form that every release reads.
    pub(crate) fn settle_with_overhead(
        &mut self,
        queue: QueueId,
        reason: u8,
        range: SettledRange,
        overhead: u64,
    ) {
        self.durable = true;
        let slot = self.slot(queue);
        let flags = if overhead > 0 { SETTLE_HAS_OVERHEAD } else { 0 };
        let at = match self.open_settle {
            Some((at, s, r)) if s == slot && r == reason && self.buf[at + 1] == flags => {
                if self.extend_last_range(range, overhead).is_some() {
                    return;
                }
                at
            }
            _ => {
                let at = self.begin(KIND_SETTLE, flags, 1);
                self.buf.extend_from_slice(&slot.to_le_bytes());
                self.buf.extend_from_slice(&[reason, 0, 0, 0, 0, 0]);
                at
            }
        };
        self.buf.extend_from_slice(&range.first.to_le_bytes());
        self.buf.extend_from_slice(&range.count.to_le_bytes());
        self.buf.extend_from_slice(&range.bytes.to_le_bytes());
        if overhead > 0 {
            self.buf.extend_from_slice(&overhead.to_le_bytes());
        }
        self.end(at);
        self.open_settle = Some((at, slot, reason));
    }

    /// Keeps the next settled message out of the last range.
    pub(crate) fn end_range(&mut self) {
        self.open_settle = None;
    }

    /// Merges a range into the last one, if it follows that and the sums fit. The last range must
    /// have an overhead exactly if this one has.
    fn extend_last_range(&mut self, range: SettledRange, overhead: u64) -> Option<()> {
        let size = if overhead > 0 {
            RANGE_WITH_OVERHEAD_BYTES
        } else {
            RANGE_BYTES
        };
        let at = self.buf.len() - size;
        let last = &mut self.buf[at..];
        let last_count = u32_at(last, 8)?;
        if u64_at(last, 0)?.checked_add(last_count.into())? != range.first {
            return None;
        }
        let count = last_count.checked_add(range.count)?;
        let bytes = u32_at(last, 12)?.checked_add(range.bytes)?;
        if overhead > 0 {
            let sum = u64_at(last, RANGE_BYTES)?.checked_add(overhead)?;
            last[RANGE_BYTES..].copy_from_slice(&sum.to_le_bytes());
        }
        last[8..12].copy_from_slice(&count.to_le_bytes());
        last[12..16].copy_from_slice(&bytes.to_le_bytes());
        Some(())
    }
}
