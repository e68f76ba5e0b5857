//! The leader's operations that only Leveret's own crates call.

use super::{Effects, Machine, Settle};
use crate::account::Reason;
use crate::settled::{SettleCause, SettledRange};
use crate::{ConsumerSlot, QueueId, Store};

/// Further operations of a [`Machine`].
pub trait MachineExt {
    /// The number that a queue gives its next message.
    fn next_seq(&self, id: QueueId) -> Option<crate::Seq>;

    /// Undoes [`Machine::used_below`] for a queue that has moved in since the group was recreated.
    fn trust_recorded_use(&mut self, id: QueueId);

    /// Settles messages by sequence number, whether they are ready or held by `slot`. Skips
    /// messages that are gone or held by another consumer. Returns the number settled.
    #[allow(
        clippy::too_many_arguments,
        reason = "every operation takes the time, store and effects"
    )]
    fn settle_ranges(
        &mut self,
        id: QueueId,
        slot: Option<ConsumerSlot>,
        ranges: &[SettledRange],
        how: Settle,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64;

    /// Says that a consumer has exceeded `timeout_ms` and gets no messages, or with `None` that
    /// its client has responded. The requeue of the late deliveries must follow this call.
    fn set_late(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        timeout_ms: Option<u64>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    );

    /// Declines the deletion of an unused queue. It appears in [`Effects::unused`] again: soon if it
    /// has lost its last consumer, and otherwise after another `x-expires`.
    fn postpone_end(&mut self, id: QueueId, now_ms: u64, store: &dyn Store, effects: &mut Effects);
}

impl MachineExt for Machine {
    fn next_seq(&self, id: QueueId) -> Option<crate::Seq> {
        Some(self.queues.get(&id)?.next_seq)
    }

    fn trust_recorded_use(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.had_consumer = queue.use_recorded;
        }
    }

    fn settle_ranges(
        &mut self,
        id: QueueId,
        slot: Option<ConsumerSlot>,
        ranges: &[SettledRange],
        how: Settle,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64 {
        let settled = self.with(id, now_ms, store, effects, |queue, ctx| {
            let consumer = slot.and_then(|slot| queue.consumers.find(slot));
            let no_ack = consumer.is_some_and(|c| c.spec.no_ack);
            let (mut taken, mut exceptions) = (Vec::new(), Vec::new());
            for range in ranges {
                let is_exception =
                    range.cause != SettleCause::implied_by(how) && how != Settle::Ack;
                let taken = if is_exception {
                    &mut exceptions
                } else {
                    &mut taken
                };
                let before = taken.len();
                if let Some(slot) = slot {
                    queue.take_held_seqs(slot, range, ctx, taken);
                }
                if taken.len() - before < range.count as usize {
                    let (held, is_requeue) = (taken.len(), how == Settle::Requeue);
                    let result =
                        queue.take_waiting(range.first, range.count, is_requeue, ctx, taken);
                    if is_requeue {
                        // The delivery of a claimable message was already counted as lost. That of
                        // a mover was not, so its count can end one too low.
                        for hot in taken.iter_mut().skip(held) {
                            queue.uncount_delivery(hot, ctx);
                        }
                    }
                    if let Err(error) = result {
                        ctx.effects.failure.get_or_insert(error);
                    }
                }
            }
            let settled = (taken.len() + exceptions.len()) as u64;
            let ack_reason = match ranges.first() {
                Some(range) if range.cause == SettleCause::Moved => Reason::Moved,
                _ => Reason::Acknowledged,
            };
            queue.count_rejections(&taken, how, ctx);
            queue.settle(taken, how, ack_reason, ctx);
            if !exceptions.is_empty() {
                // A resent reject may name restored messages, which nobody is to claim now.
                exceptions.iter_mut().for_each(|hot| hot.claimable = false);
                queue.settle_exceptions(exceptions, how, ctx);
            }
            if no_ack && how == Settle::Ack {
                // No client has acknowledged these.
                queue.counters.acked -= settled;
            }
            queue.run(ctx);
            settled
        });
        settled.unwrap_or(0)
    }

    fn set_late(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        timeout_ms: Option<u64>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.consumers.set_late(slot, timeout_ms);
            // A run before the requeue could give newer messages to the next single active consumer.
            if timeout_ms.is_none() {
                queue.run(ctx);
            }
        });
    }

    fn postpone_end(&mut self, id: QueueId, now_ms: u64, store: &dyn Store, effects: &mut Effects) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.postpone_end(ctx)
        });
    }
}
