//! Requeueing a large set of unacked messages in slices.
//!
//! The messages stay with their consumer until their slice, so checkpoints and compaction find them
//! there. The last ones go first, which puts each slice at the front of the ready list. The queue
//! delivers, expires and drops nothing until all are back, so their order is kept.

use super::{Ctx, Queue};
use crate::ConsumerSlot;

/// Messages that one slice requeues.
pub(crate) const REQUEUE_MAX: u32 = 32 * 1024;

/// Deliveries of one consumer that are being requeued.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Returning {
    slot: ConsumerSlot,
    /// The delivery numbers are `first..end`.
    first: u64,
    end: u64,
    /// The number of messages among them.
    count: u32,
    /// The consumer's channel is gone.
    is_released: bool,
    /// The consumer's node may come back and claim the messages.
    claimable: bool,
}

impl Queue {
    /// Whether `count` messages are requeued in slices. That needs the queue's timer.
    pub fn requeues_in_slices(&self, count: u32, ctx: &Ctx<'_>) -> bool {
        count > REQUEUE_MAX && !ctx.is_armed && !self.settings.is_held()
    }

    /// Starts to requeue `count` deliveries of a consumer, from number `first` on.
    pub fn requeue_range(&mut self, slot: ConsumerSlot, first: u64, count: u32) {
        self.returning.push(Returning {
            slot,
            first,
            end: first.saturating_add(u64::from(count)),
            count,
            is_released: false,
            claimable: false,
        });
    }

    /// Starts to requeue all `count` messages of a consumer whose channel is gone.
    pub(super) fn requeue_all(&mut self, slot: ConsumerSlot, count: u32, claimable: bool) {
        self.returning.retain(|returning| returning.slot != slot);
        self.returning.push(Returning {
            slot,
            first: 0,
            end: u64::MAX,
            count,
            is_released: true,
            claimable,
        });
    }

    /// The number of unacked messages that are being requeued.
    pub(super) fn returning_messages(&self) -> u64 {
        let counts = self.returning.iter().map(|range| u64::from(range.count));
        counts.sum::<u64>().min(self.unacked)
    }

    /// Requeues one slice. Returns `true` if nothing is left.
    pub(super) fn requeue_slice(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let Some(mut range) = self.returning.pop() else {
            return true;
        };
        let Some(consumer) = self.consumers.find(range.slot) else {
            return self.returning.is_empty();
        };
        let from = consumer.start_of_last(range.first..range.end, REQUEUE_MAX);
        let mut held = Vec::new();
        consumer.take(from, range.end - from, &mut held);
        for hot in &mut held {
            hot.claimable = range.claimable;
        }
        let taken = held.len() as u32;
        let is_mover = range.is_released && self.is_mover(range.slot);
        if range.is_released {
            self.count_lost(range.slot, &held, ctx);
        }
        self.gave_up(range.slot, taken, ctx);
        let earlier = self.ready.requeues();
        self.come_back_from(held, range.is_released, is_mover, ctx);
        self.ready.prefer_requeues(earlier);
        if from > range.first {
            (range.end, range.count) = (from, range.count.saturating_sub(taken));
            self.returning.push(range);
        } else if range.is_released {
            self.consumers.remove_if_empty(range.slot);
        }
        self.returning.is_empty()
    }

    /// Requeues all that is left, for an operation that must find it in the ready list.
    #[inline]
    pub(super) fn finish_requeue(&mut self, ctx: &mut Ctx<'_>) {
        while !self.returning.is_empty() {
            self.requeue_slice(ctx);
        }
    }
}
