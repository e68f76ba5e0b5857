//! Keeps single queues waiting for the consumers of a node that may still run.

use leveret_bytes::QueueId;

use super::{Effects, Machine};
use crate::{ConsumerSlot, Store};

impl Machine {
    /// Exempts from the next [`Machine::go`] the queues with messages that an earlier leader may
    /// have delivered and that no consumer has reclaimed, and the streams with a consumer group that
    /// lacks its active member. Returns them. They accept publishes,
    /// but deliver, expire and drop nothing. The caller must hold back gets and purges.
    pub fn await_late_reattach(&mut self) -> Vec<QueueId> {
        let waiting = self.queues.values_mut().filter_map(|queue| {
            queue.awaits_reattach = match &queue.stream {
                Some(stream) => stream.groups.has_vacancy(),
                None => queue.ready.claimable(&queue.inherited) > 0,
            };
            queue.awaits_reattach.then_some(queue.id)
        });
        waiting.collect()
    }

    /// Resumes the queues of [`Machine::await_late_reattach`].
    pub fn end_late_reattach(&mut self, now_ms: u64, store: &dyn Store, effects: &mut Effects) {
        for queue in self.queues.values_mut() {
            if std::mem::take(&mut queue.awaits_reattach) {
                queue.end_reattach(now_ms);
            }
        }
        self.run_all(now_ms, store, effects);
    }

    /// Whether a consumer is exclusive or holds messages, so that a new consumer would be refused
    /// or would get later messages first.
    pub fn blocks_successor(&self, queue: QueueId, slot: ConsumerSlot) -> bool {
        let queue = self
            .queues
            .get(&queue)
            .filter(|queue| queue.stream.is_none());
        let consumer = queue.and_then(|queue| queue.consumers.peek(slot));
        consumer.is_some_and(|consumer| consumer.spec.exclusive || consumer.unacked_len > 0)
    }
}
