//! Acks, rejects and requeues at the leader. They are journaled through [`Effects::journal`].

use leveret_bytes::QueueId;

use super::{Effects, Machine};
use crate::account::Reason;
use crate::consumer::UnackedRange;
use crate::entry::SETTLED_ACKED;
use crate::queue::Queue;
use crate::settled::{SettleCause, SettledRange};
use crate::{ConsumerSlot, EntryBuilder, SettleRange, Store};

/// How a held message is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settle {
    /// basic.ack.
    Ack,
    /// basic.reject or basic.nack without requeue.
    Drop,
    /// basic.reject or basic.nack with requeue, basic.recover.
    Requeue,
}

impl Machine {
    /// Acknowledges ranges of deliveries.
    pub fn ack(
        &mut self,
        id: QueueId,
        ranges: &[UnackedRange],
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.settle(id, ranges, Settle::Ack, now_ms, store, effects);
    }

    /// basic.reject or basic.nack: back to the queue, or dead-lettered.
    pub fn reject(
        &mut self,
        id: QueueId,
        ranges: &[UnackedRange],
        requeue: bool,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        let how = if requeue {
            Settle::Requeue
        } else {
            Settle::Drop
        };
        self.settle(id, ranges, how, now_ms, store, effects);
    }

    /// Settles ranges of deliveries.
    pub fn settle(
        &mut self,
        id: QueueId,
        ranges: &[UnackedRange],
        how: Settle,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            // The ranges of one call come from one connection.
            let consumer = ranges
                .first()
                .and_then(|range| queue.consumers.find(range.slot));
            let ack_reason = consumer.map_or(Reason::Acknowledged, |consumer| consumer.ack_reason);
            let (mut held, mut exceptions) = (Vec::new(), Vec::new());
            let mut given_back = Vec::new();
            for range in ranges {
                let (first, cause) = SettleCause::split(range.first, how);
                if cause != SettleCause::implied_by(how) && how != Settle::Ack {
                    queue.take_held(range.slot, first, range.count, ctx, &mut exceptions);
                    continue;
                }
                if how == Settle::Requeue && queue.has_set_aside(range.slot) {
                    queue.take_held(range.slot, range.first, range.count, ctx, &mut given_back)
                } else if how == Settle::Requeue && queue.requeues_in_slices(range.count, ctx) {
                    queue.requeue_range(range.slot, range.first, range.count)
                } else {
                    queue.take_held(range.slot, range.first, range.count, ctx, &mut held)
                }
            }
            queue.count_rejections(&held, how, ctx);
            queue.settle(held, how, ack_reason, ctx);
            if !given_back.is_empty() {
                queue.take_back(given_back, ctx);
            }
            if !exceptions.is_empty() {
                queue.settle_exceptions(exceptions, how, ctx);
            }
            queue.run(ctx);
        });
    }

    /// Settles messages by sequence number, whether they are ready or held by `slot`. Skips
    /// messages that are gone or held by another consumer. Returns the number settled.
    #[allow(
        clippy::too_many_arguments,
        reason = "every operation takes the time, store and effects"
    )]
    pub fn settle_ranges(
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
            let is_given_back =
                how == Settle::Requeue && slot.is_some_and(|slot| queue.has_set_aside(slot));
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
                            queue.uncount_delivery(hot);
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
            if is_given_back {
                queue.take_back(taken, ctx);
            } else {
                queue.settle(taken, how, ack_reason, ctx);
            }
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

    /// Adds to `entry` what [`Machine::settle`] would log for a transaction's `settle`, and changes
    /// nothing. A replay ignores them when they are logged a second time.
    pub fn record_settle(&mut self, settle: &SettleRange, entry: &mut EntryBuilder) {
        let Some(queue) = self.queues.get_mut(&settle.queue) else {
            return;
        };
        let removes = settle.how != Settle::Requeue;
        // A dead letter is settled when it has reached its targets.
        let is_letter = settle.how == Settle::Drop && queue.settings.dead_letter;
        let UnackedRange { slot, first, count } = settle.range;
        let consumer = queue.consumers.find(slot);
        let Some(consumer) = consumer.filter(|_| removes && queue.stream.is_none()) else {
            return;
        };
        let held = consumer.held_in(first, first.saturating_add(count.into()));
        let held = held.filter(|hot| hot.location.is_journaled());
        if is_letter {
            let marks = Vec::from_iter(held.map(|hot| (hot.seq, Queue::rejected_mark())));
            return entry.returned(settle.queue, &marks);
        }
        for hot in held {
            let overhead = queue.overhead.of(hot);
            entry.settle_with_overhead(settle.queue, SETTLED_ACKED, hot.settled_range(), overhead);
        }
    }
}
