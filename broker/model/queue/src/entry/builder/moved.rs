//! Divides an entry whose queues are in several groups: after a move, and for a transaction.

use leveret_bytes::QueueId;

use super::EntryBuilder;
use crate::entry::{COPIES, DUPLICATE, HEADER, MESSAGE_HEADER, OP_HEADER, chunk, u16_at, u32_at};

impl EntryBuilder {
    pub(crate) fn mark_as_copies(&mut self) {
        self.buf[1] |= COPIES;
    }

    /// The messages of a finished entry that are for the queues which `keeps` accepts. Returns
    /// `None` if it has no such queue, or is no entry of publishes.
    pub fn part_of(entry: &[u8], keeps: impl Fn(QueueId) -> bool) -> Option<EntryBuilder> {
        let mut part = EntryBuilder::reopen(entry.to_vec()).ok()?;
        part.retain_queues(keeps, false);
        (!part.slots.is_empty()).then_some(part)
    }

    /// Removes all other queues from an entry that was just reopened. Their slots in the messages
    /// become those of duplicates, which are confirmed and not stored. With `keeps_indexes`, a
    /// message stays even if it has no queue left.
    pub(crate) fn retain_queues(&mut self, keeps: impl Fn(QueueId) -> bool, keeps_indexes: bool) {
        let (mut numbers, mut kept) = (Vec::new(), 0);
        self.slots.retain(|slot| {
            let stays = keeps(slot.queue);
            numbers.push(stays.then_some(kept));
            kept += u16::from(stays);
            stays
        });
        let renumber = |slot: u16| *numbers.get(usize::from(slot))?;
        self.keys
            .retain_mut(|key| renumber(key.slot).map(|slot| key.slot = slot).is_some());
        let (mut at, mut end, mut op_numbers) = (HEADER, HEADER, Vec::new());
        self.ops = 0;
        while let (Some(slots), Some(length)) =
            (u16_at(&self.buf, at + 2), u32_at(&self.buf, at + 4))
        {
            let is_message = chunk::enqueues(self.buf[at]);
            let first = at
                + if is_message {
                    MESSAGE_HEADER
                } else {
                    OP_HEADER
                };
            let mut stays = is_message && keeps_indexes;
            for place in (first..).step_by(2).take(slots.into()) {
                let slot = u16_at(&self.buf, place).and_then(renumber);
                stays |= slot.is_some();
                self.buf[place..place + 2]
                    .copy_from_slice(&slot.unwrap_or(DUPLICATE).to_le_bytes());
            }
            if stays {
                self.buf.copy_within(at..at + length as usize, end);
                end += length as usize;
            }
            op_numbers.push(self.ops);
            self.ops += u32::from(stays);
            at += length as usize;
        }
        self.buf.truncate(end);
        for key in &mut self.keys {
            key.number = op_numbers
                .get(key.number as usize)
                .map_or(key.number, |op| u64::from(*op));
        }
    }
}
