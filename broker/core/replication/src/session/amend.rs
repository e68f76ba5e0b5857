//! Tells the leader what a consumer adds to its messages.

use leveret_queue::ConsumerSlot;

use super::Session;
use super::state::Batch;
use crate::message::{Annotations, SettleSeqs, ToLeader};

impl Session {
    /// Sends the annotations of an unacked delivery, ahead of its settlement. Needs cluster
    /// version 7.
    pub fn annotate(&self, slot: ConsumerSlot, number: u64, encoded: &[u8]) {
        let mut inner = self.inner.lock();
        let entry = inner.consumer(slot.key()).and_then(|consumer| {
            let held = consumer.held.get(number).filter(|held| held.number != 0)?;
            let annotations = Annotations {
                queue: consumer.queue,
                seq: held.seq,
                encoded,
            };
            Some(annotations.encode())
        });
        if let Some(entry) = entry {
            let batch = Batch {
                number: 0,
                settles: Vec::new(),
                entry,
                is_marked: false,
                is_awaited: false,
                notify: None,
                refused: None,
            };
            inner.submit(batch, false);
        }
        self.pump(inner);
    }

    /// Says that a consumer leaves in order. It is sent with the consumer's release.
    pub fn mark_detached(&self, slot: ConsumerSlot) {
        let mut inner = self.inner.lock();
        if let Some(consumer) = inner.consumer(slot.key()) {
            let settle = SettleSeqs::detached(consumer.queue, slot.key());
            inner.send(ToLeader::Read { settle });
        }
    }
}
