//! Adds large bodies to an entry without growing or copying its buffer.

use super::EntryBuilder;
use crate::entry::{HEADER, MESSAGE_HEADER, u16_at, u32_at};

/// Spare capacity behind a large body, for the padding, a Ttl op and the table of a few queues.
const TAIL_BYTES: usize = 256;

/// A body that is assembled at the offset that it will have in an entry for one queue, so that the
/// entry can take over its buffer.
#[derive(Debug, Default)]
pub struct BodyBuffer {
    buf: Vec<u8>,
    start: usize,
}

impl BodyBuffer {
    /// The size from which a body is worth an entry of its own.
    pub const LARGE_BYTES: usize = 256 << 10;

    /// An empty body with room for `capacity` bytes. `head_bytes` is the total size of its message's
    /// exchange, routing key and properties.
    pub fn new(head_bytes: usize, capacity: usize) -> BodyBuffer {
        let start = HEADER + MESSAGE_HEADER + 2 + head_bytes;
        let mut buf = Vec::with_capacity(start + capacity + TAIL_BYTES);
        buf.resize(start, 0);
        BodyBuffer { buf, start }
    }

    /// Appends to the body.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.buf.extend_from_slice(bytes);
    }

    /// Shortens the body to `length` bytes.
    pub fn truncate(&mut self, length: usize) {
        self.buf.truncate(self.start + length);
    }
}

impl std::ops::Deref for BodyBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.buf[self.start..]
    }
}

impl EntryBuilder {
    /// Makes room for a large op of `bytes`. Doubling would copy the unused capacity too, and
    /// `finish` would then copy the entry into a smaller buffer.
    #[cold]
    pub(in crate::entry) fn reserve_large(&mut self, bytes: usize, queues: usize) {
        let tail = self.tail_bytes() + queues * crate::entry::TABLE_ITEM + TAIL_BYTES;
        let needed = self.buf.len() + bytes + tail;
        if needed > self.buf.capacity() {
            let mut buf = Vec::with_capacity(needed.max(2 * self.buf.len()));
            buf.extend_from_slice(&self.buf);
            self.buf = buf;
        }
    }

    /// Sets the body of the entry's only message. The body is copied only if it is at another offset.
    ///
    /// # Panics
    /// The entry is not one message with an empty body.
    pub fn set_body(&mut self, mut body: BodyBuffer) {
        let op = &self.buf[HEADER..];
        assert!(
            self.ops == 1 && u32_at(op, 8) == Some(0),
            "the entry is not one empty message"
        );
        let slots = usize::from(u16_at(op, 2).unwrap_or(0));
        let head_bytes =
            usize::from(op[16]) + usize::from(op[17]) + u32_at(op, 12).unwrap_or(0) as usize;
        self.buf
            .truncate(HEADER + MESSAGE_HEADER + 2 * slots + head_bytes);
        self.buf[HEADER + 8..HEADER + 12].copy_from_slice(&(body.len() as u32).to_le_bytes());
        if self.buf.len() == body.start {
            body.buf[..body.start].copy_from_slice(&self.buf);
            self.buf = body.buf;
        } else {
            self.reserve_large(body.len(), 0);
            self.buf.extend_from_slice(&body);
        }
        self.end(HEADER);
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;

    use super::*;
    use crate::NewMessage;

    fn entry(capacity: usize, body: &[u8]) -> EntryBuilder {
        let message = NewMessage {
            exchange: b"e",
            routing_key: b"key",
            properties: &[0, 0],
            body: &[body],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 1,
        };
        let mut entry = EntryBuilder::with_capacity(capacity);
        entry.enqueue(&[QueueId(7)], &message, true);
        entry
    }

    #[test]
    fn finishing_does_not_move_a_large_body() {
        let entry = entry(1 << 20, &vec![1; 1 << 20]);
        let address = entry.buf.as_ptr();
        assert_eq!(entry.finish(None).as_ptr(), address);
    }

    #[test]
    fn entry_takes_over_a_buffer_with_the_right_offset_and_copies_any_other() {
        let bytes = vec![1; BodyBuffer::LARGE_BYTES + 3];
        for head_bytes in [5, 6, 7] {
            let mut body = BodyBuffer::new(head_bytes, bytes.len());
            body.extend_from_slice(&bytes);
            let (address, mut built) = (body.buf.as_ptr(), entry(0, &[]));
            built.set_body(body);
            let built = built.finish(None);
            assert!(built[..] == entry(0, &bytes).finish(None)[..]);
            assert_eq!(built.as_ptr() == address, head_bytes == 6);
        }
    }
}
