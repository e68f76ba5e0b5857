//! Tells the leader what a consumer adds to its messages.

use bytes::Bytes;
use leveret_queue::ConsumerSlot;

use super::GroupSession;
use super::state::UncommittedBatch;
use crate::protocol::{Annotations, BatchContent, ConsumerEvent, ToLeader};

impl GroupSession {
    /// Sends the annotations of an unacked delivery, ahead of its settlement.
    pub fn annotate(&self, slot: ConsumerSlot, number: u64, encoded: &[u8]) {
        self.with_holder(slot.key(), |session, mut inner| {
            if let Some(consumer) = inner.consumer(slot.key())
                && let Some(held) = consumer.held.get(number)
                && held.number.is_some()
            {
                let content = BatchContent::Annotations(Box::new(Annotations {
                    queue: consumer.queue,
                    seq: held.seq,
                    encoded: Bytes::copy_from_slice(encoded),
                }));
                inner.push_batch(UncommittedBatch::unobserved(Vec::new(), content), false);
            }
            session.pump(inner);
        });
    }

    /// Says that a consumer leaves in order. It is sent with the consumer's release.
    pub fn mark_detached(&self, slot: ConsumerSlot) {
        self.with_holder(slot.key(), |_, mut inner| {
            if let Some(consumer) = inner.consumer(slot.key()) {
                let (queue, key, event) = (consumer.queue, slot.key(), ConsumerEvent::Detached);
                inner.send(ToLeader::Report { queue, key, event });
            }
        });
    }
}
