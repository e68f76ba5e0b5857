//! Joins the publishes of several connections into one entry.

use super::EntryBuilder;
use crate::entry::{HEADER, KIND_ENQUEUE, MESSAGE_HEADER, u16_at, u32_at};

/// The room that an entry gets when a second one joins it, because more are likely to follow.
const JOINED_BYTES: usize = 12 << 10;
const JOINED_QUEUES: usize = 8;

impl EntryBuilder {
    /// The offset of each op.
    fn op_offsets(&self) -> impl Iterator<Item = usize> {
        let next = |at: &usize| Some(at + u32_at(&self.buf, at + 4)? as usize);
        std::iter::successors(Some(HEADER), next).take(self.ops as usize)
    }

    /// Whether the entry has only single messages, and nothing that applies to it as a whole or
    /// that refers to an op by its number.
    pub fn has_only_messages(&self) -> bool {
        self.keys.is_empty()
            && self.buf[1] == 0
            && !self.is_committed
            && self.omitted.is_none()
            && !self.slots.iter().any(|slot| slot.is_refusable())
            && self.op_offsets().all(|at| self.buf[at] == KIND_ENQUEUE)
    }

    /// Appends the messages of `other`. [`EntryBuilder::has_only_messages`] must hold for both.
    pub fn append(&mut self, other: &EntryBuilder) {
        debug_assert!(self.has_only_messages() && other.has_only_messages());
        let shift = self.buf.len() - HEADER;
        if self.buf.capacity() < JOINED_BYTES {
            self.buf.reserve(JOINED_BYTES - self.buf.len());
            self.slots.reserve(JOINED_QUEUES);
        }
        self.buf.extend_from_slice(&other.buf[HEADER..]);
        for op in other.op_offsets() {
            let count = usize::from(u16_at(&other.buf, op + 2).unwrap_or(0));
            for at in (op + MESSAGE_HEADER..).step_by(2).take(count) {
                // A slot that names no queue, such as a refused one, keeps its value.
                let target = u16_at(&other.buf, at).and_then(|slot| other.slots.get(slot as usize));
                if let Some(target) = target {
                    let slot = self.slot(target.queue);
                    self.slots[usize::from(slot)].enqueues += 1;
                    self.buf[shift + at..][..2].copy_from_slice(&slot.to_le_bytes());
                }
            }
        }
        self.ops += other.ops;
        self.durable |= other.durable;
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;

    use super::*;
    use crate::NewMessage;

    fn entry_of(routes: &[&[QueueId]]) -> EntryBuilder {
        let mut entry = EntryBuilder::default();
        for queues in routes {
            let message = NewMessage {
                exchange: b"e",
                routing_key: b"key",
                properties: &[0, 0],
                body: &[&vec![7; queues.len() * 3]],
                persistent: true,
                expiration_ms: None,
                priority: 0,
                time_ms: 1,
            };
            entry.enqueue(queues, &message, true);
        }
        entry
    }

    #[test]
    fn joined_entry_equals_one_that_got_all_messages() {
        let many = Vec::from_iter((1..=12).map(QueueId));
        let routes: [&[QueueId]; 5] = [
            &[QueueId(5)],
            &[7, 5].map(QueueId),
            &many,
            &[],
            &[40, 7].map(QueueId),
        ];
        for cut in 0..=routes.len() {
            let mut joined = entry_of(&routes[..cut]);
            joined.append(&entry_of(&routes[cut..]));
            assert_eq!(**joined.finish(None), **entry_of(&routes).finish(None));
        }
    }

    #[test]
    fn entry_with_another_op_or_a_flag_cannot_be_joined() {
        let mut with_op = entry_of(&[&[QueueId(1)]]);
        assert!(with_op.has_only_messages());
        with_op.deliver(QueueId(1), 1);
        let mut with_flag = entry_of(&[&[QueueId(1)]]);
        with_flag.count_overhead();
        assert!(!with_op.has_only_messages() && !with_flag.has_only_messages());
    }
}
