//! The machine's calls for [amendments](crate::amendment).

use leveret_bytes::QueueId;

use super::{Effects, Machine};
use crate::amendment::Amendments;
use crate::{ConsumerSlot, Seq, Store};

impl Machine {
    /// Merges annotations from [`crate::amendment::put_annotation`] into those of a message that a
    /// consumer is about to requeue or drop. Only a quorum queue keeps them.
    pub fn annotate(
        &mut self,
        id: QueueId,
        seq: Seq,
        annotations: &[u8],
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.annotate(seq, annotations, ctx);
        });
    }

    /// Says that a consumer leaves in order, so its release counts no failed delivery.
    pub fn mark_detached(&mut self, id: QueueId, slot: ConsumerSlot) {
        let queue = self.queues.get_mut(&id);
        if let Some(consumer) = queue.and_then(|queue| queue.consumers.find(slot)) {
            consumer.is_detached = true;
        }
    }

    /// The amendments of all queues, for a checkpoint.
    pub fn amendments(&self) -> Amendments {
        let all = self.queues.values();
        let all = all.filter_map(|queue| Some((queue.id, queue.amendments.clone()?)));
        Amendments(all.collect())
    }

    /// Starts from the amendments of a checkpoint. Call it before the replay.
    pub fn restore_amendments(&mut self, amendments: Amendments) {
        self.replay_amendments = amendments;
    }
}
