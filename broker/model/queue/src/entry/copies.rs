//! Marks the messages that other groups get too, and finds them in the bytes that go to a peer.
//!
//! The mark is only a hint for the transport, which then sends the content once. Every release
//! ignores it when it applies an entry.

use std::ops::Range;

use super::batch::{Headers, is_batch};
use super::{
    EntryBuilder, FLAG_HAS_COPIES, HEADER, KIND_ENQUEUE, MESSAGE_HEADER, Message, VERSION, u32_at,
};

/// A shorter op is not marked, and an entry whose ops are shorter on average is not searched.
const OP_BYTES_MIN: usize = MESSAGE_HEADER + 256;

impl EntryBuilder {
    /// Calls `enqueue`, and marks the message that it adds.
    pub fn enqueue_copy<R>(&mut self, enqueue: impl FnOnce(&mut EntryBuilder) -> R) -> R {
        let at = self.buf.len();
        let result = enqueue(self);
        if self.buf.len() >= at + OP_BYTES_MIN {
            self.buf[at + 1] |= FLAG_HAS_COPIES;
        }
        result
    }
}

/// Whether these bytes begin with the op of a marked message. Unlike a batch, an op has slots.
#[inline]
pub fn has_copies(op: &[u8]) -> bool {
    matches!(op, [KIND_ENQUEUE, flags, low, high, ..] if flags & FLAG_HAS_COPIES != 0 && low | high != 0)
}

/// Reports where the content of each marked message lies in a batch, an entry or a single op. For
/// any other bytes too, the ranges are within them, ascend and do not overlap.
pub fn find_copies(bytes: &[u8], found: &mut dyn FnMut(Range<usize>)) {
    if has_copies(bytes) {
        find_in_ops(bytes, 0, found);
    } else if is_batch(bytes) {
        for (at, header) in Headers::new(bytes).into_iter().flatten().flatten() {
            if header.is_entry() {
                find_in_entry(&bytes[..at + header.length], at, found);
            }
        }
    } else {
        find_in_entry(bytes, 0, found);
    }
}

fn find_in_entry(bytes: &[u8], at: usize, found: &mut dyn FnMut(Range<usize>)) {
    if let (Some(&VERSION), Some(ops), Some(table)) =
        (bytes.get(at), u32_at(bytes, at + 4), u32_at(bytes, at + 8))
        && table as usize / OP_BYTES_MIN >= ops as usize
        && let Some(bytes) = bytes.get(..at + table as usize)
    {
        find_in_ops(bytes, at + HEADER, found);
    }
}

fn find_in_ops(bytes: &[u8], mut at: usize, found: &mut dyn FnMut(Range<usize>)) {
    while let Some(length @ 1..) = u32_at(bytes, at + 4)
        && let Some(op) = bytes.get(at..at + length as usize)
    {
        if has_copies(op)
            && let Some(content) = Message::content_range(op)
        {
            found(at + content.start..at + content.end);
        }
        at += op.len();
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;

    use super::*;
    use crate::entry::BatchBuilder;
    use crate::{NewMessage, SessionId};

    fn contents(bytes: &[u8]) -> Vec<&[u8]> {
        let (mut contents, mut end) = (Vec::new(), 0);
        find_copies(bytes, &mut |range| {
            assert!(std::mem::replace(&mut end, range.end) <= range.start);
            contents.push(&bytes[range]);
        });
        contents
    }

    #[test]
    fn marked_content_is_found_in_an_op_an_entry_and_a_batch() {
        let message = NewMessage {
            exchange: b"e",
            routing_key: b"k",
            properties: &[0, 0],
            body: &[&[7; 300]],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 1,
        };
        let (mut entry, mut batch) = (EntryBuilder::default(), BatchBuilder::default());
        entry.enqueue_copy(|entry| entry.enqueue(&[QueueId(1)], &message, true));
        let op = HEADER..entry.len();
        entry.enqueue(&[QueueId(1)], &message, true);
        entry.enqueue_copy(|entry| entry.enqueue(&[1, 2].map(QueueId), &message, true));
        let entry = entry.finish(None);
        batch.create(QueueId(1), 0);
        batch.entry(SessionId::FILLER, 1, &entry);
        let (batch, content) = (batch.finish(None), [&b"ek\0\0"[..], &[7; 300]].concat());
        assert_eq!(contents(&entry[op]), [&content]);
        assert_eq!(contents(&entry), [&content; 2]);
        assert_eq!(contents(&batch), [&content; 2]);
        for at in 0..batch.len() {
            let mut damaged = batch.to_vec();
            damaged[at] ^= 0x88;
            assert!(contents(&damaged).len() <= 3);
        }
    }
}
