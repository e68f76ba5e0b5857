//! Requeueing a large set of unacked messages in slices.
//!
//! The messages stay with their consumer until their slice, so checkpoints and compaction find them
//! there. The last ones go first, which puts each slice at the front of the ready list. The queue
//! delivers, expires and drops nothing until all are back, so their order is kept.
//!
//! A connection or node that is lost releases many consumers at once, so all queues of a group share
//! one [`RequeueBudget`].

use super::{Ctx, Queue};
use crate::ConsumerSlot;

/// Messages that one slice requeues.
pub(crate) const REQUEUE_MAX: u32 = 32 * 1024;

/// The time without a requeue after which a budget is whole again.
const PAUSE_MS: u64 = 100;

/// The messages that a group has requeued in the current slice, or whose delivery counts it has
/// logged again. Its timer starts the next slice.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequeueBudget {
    used: u32,
    last_ms: u64,
}

impl RequeueBudget {
    pub fn left(self, now_ms: u64) -> u32 {
        if now_ms.saturating_sub(self.last_ms) < PAUSE_MS {
            REQUEUE_MAX.saturating_sub(self.used)
        } else {
            REQUEUE_MAX
        }
    }

    pub(super) fn spend(&mut self, count: u32, now_ms: u64) {
        self.used = (REQUEUE_MAX - self.left(now_ms)).saturating_add(count);
        self.last_ms = now_ms;
    }
}

/// Deliveries of one consumer that are being requeued.
#[derive(Clone, Copy, Debug)]
struct Returning {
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

/// The requeues of a queue that are in progress. There is at least one.
#[derive(Debug, Default)]
pub(super) struct Requeues {
    ranges: Vec<Returning>,
    messages: u64,
}

impl Queue {
    /// Whether `count` messages are requeued in slices. That needs the queue's timer.
    pub fn requeues_in_slices(&self, count: u32, ctx: &Ctx<'_>) -> bool {
        count > REQUEUE_MAX && !ctx.is_armed && !self.settings.is_held()
    }

    /// Whether the `count` messages of a released consumer are requeued in slices. If not, they are
    /// charged to the current slice.
    pub(super) fn releases_in_slices(&self, count: u32, ctx: &mut Ctx<'_>) -> bool {
        let budget = &mut ctx.effects.requeues;
        let is_sliced =
            count > budget.left(ctx.now_ms) && !ctx.is_armed && !self.settings.is_held();
        if !is_sliced && count > 0 {
            budget.spend(count, ctx.now_ms);
        }
        is_sliced
    }

    fn push_returning(&mut self, range: Returning) {
        if let Some(consumer) = self.consumers.find(range.slot) {
            consumer.has_sliced_requeue = true;
        }
        let requeues = self.returning.get_or_insert_default();
        requeues.messages += u64::from(range.count);
        requeues.ranges.push(range);
    }

    /// Starts to requeue `count` deliveries of a consumer, from number `first` on.
    pub fn requeue_range(&mut self, slot: ConsumerSlot, first: u64, count: u32) {
        self.push_returning(Returning {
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
        if self
            .consumers
            .peek(slot)
            .is_some_and(|it| it.has_sliced_requeue)
            && let Some(requeues) = &mut self.returning
        {
            for range in requeues.ranges.extract_if(.., |it| it.slot == slot) {
                requeues.messages -= u64::from(range.count);
            }
        }
        self.push_returning(Returning {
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
        self.returning
            .as_ref()
            .map_or(0, |it| it.messages.min(self.unacked))
    }

    /// Requeues as much as the group's budget allows. Returns `true` if nothing is left.
    pub(super) fn requeue_slice(&mut self, ctx: &mut Ctx<'_>) -> bool {
        while let max @ 1.. = ctx.effects.requeues.left(ctx.now_ms)
            && self.returning.is_some()
        {
            self.requeue_last(max, ctx);
        }
        self.returning.is_none()
    }

    /// Requeues up to `max` messages from the end of the last range.
    fn requeue_last(&mut self, max: u32, ctx: &mut Ctx<'_>) {
        let mut requeues = self.returning.take().unwrap_or_default();
        let Some(mut range) = requeues.ranges.pop() else {
            return;
        };
        requeues.messages -= u64::from(range.count);
        self.returning = (!requeues.ranges.is_empty()).then_some(requeues);
        let Some(consumer) = self.consumers.find(range.slot) else {
            return;
        };
        let from = consumer.start_of_last(range.first..range.end, max);
        let mut held = Vec::new();
        consumer.take(from, range.end - from, &mut held);
        for hot in &mut held {
            hot.claimable = range.claimable;
        }
        let taken = held.len() as u32;
        ctx.effects.requeues.spend(taken.max(1), ctx.now_ms);
        let is_mover = range.is_released && self.is_mover(range.slot);
        let has_failed =
            range.is_released && (range.claimable || self.fails_on_release(range.slot));
        if range.is_released {
            self.count_lost(range.slot, &held, ctx);
        }
        self.gave_up(range.slot, taken, ctx);
        let earlier = self.ready.requeues();
        self.come_back_from(held, has_failed, is_mover, ctx);
        self.ready.prefer_requeues(earlier);
        if from > range.first {
            (range.end, range.count) = (from, range.count.saturating_sub(taken));
            self.push_returning(range);
        } else if range.is_released {
            self.consumers.remove_if_empty(range.slot);
        }
    }

    /// Requeues all that is left, for an operation that must find it in the ready list.
    #[inline]
    pub(super) fn finish_requeue(&mut self, ctx: &mut Ctx<'_>) {
        while self.returning.is_some() {
            self.requeue_last(REQUEUE_MAX, ctx);
        }
    }
}
