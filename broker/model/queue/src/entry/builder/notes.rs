//! The parts of an entry that serve a [handover](crate::handover).

use leveret_bytes::QueueId;

use super::EntryBuilder;
use crate::entry::{
    DELIVER_NOTES, DELIVER_PIECE, HAS_PIECES, HEADER, KEEPS_WATERMARK, KIND_DELIVER, KIND_ENQUEUE,
    MESSAGE_HEADER, u16_at, u32_at,
};

impl EntryBuilder {
    /// Adds records that change a queue's notes.
    pub(crate) fn notes(&mut self, queue: QueueId, records: &[u8]) {
        self.deliver_with(queue, DELIVER_NOTES, records);
    }

    /// Adds a piece of a moving queue's state.
    pub(crate) fn piece(&mut self, queue: QueueId, piece: &[u8]) {
        self.buf[1] |= HAS_PIECES;
        let length = (piece.len() as u32).to_le_bytes();
        self.deliver_with(queue, DELIVER_PIECE, &[&length[..], piece].concat());
    }

    fn deliver_with(&mut self, queue: QueueId, flag: u8, content: &[u8]) {
        self.durable = true;
        let slot = self.slot(queue);
        let at = self.begin(KIND_DELIVER, flag, 1);
        self.buf.extend_from_slice(&slot.to_le_bytes());
        self.buf.extend_from_slice(&[0; 14]);
        self.buf.extend_from_slice(content);
        let length = (self.buf.len() - at).next_multiple_of(16);
        self.buf.resize(at + length, 0);
        self.end(at);
    }

    /// Keeps the entry's settles from raising the delivery watermarks.
    pub(crate) fn keep_watermark(&mut self) {
        self.buf[1] |= KEEPS_WATERMARK;
    }

    /// Calls `visit` with each slot of each message, in order, and the message's priority.
    pub(crate) fn visit_priorities(&self, mut visit: impl FnMut(usize, u8)) {
        let mut rest = &self.buf[HEADER..];
        while let (Some(slots), Some(length @ 1..)) = (u16_at(rest, 2), u32_at(rest, 4)) {
            if let (KIND_ENQUEUE, Some(&priority)) = (rest[0], rest.get(18)) {
                let slots =
                    (0..usize::from(slots)).filter_map(|at| u16_at(rest, MESSAGE_HEADER + 2 * at));
                slots.for_each(|slot| visit(slot.into(), priority));
            }
            rest = rest.get(length as usize..).unwrap_or_default();
        }
    }
}
