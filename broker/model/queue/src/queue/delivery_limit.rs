//! Enforces the delivery limit when a consumer is lost together with the queue's leader.
//!
//! A leader counts a delivery when the message returns, which a dead leader never sees. A queue
//! with a limit therefore logs the next count when it delivers. The next leader, or the restarted
//! node, reads that count for each message, and takes it back if the consumer still holds the
//! message. The delivery does not wait for the log, so a crash right after it can miss its count.
//! A planned change of leader misses none, because the leader freezes before it.
//!
//! A delivery to a mover is not logged, because the loss of a mover never counts.

use super::dead::marked;
use super::{Ctx, Queue};
use crate::ready::Hot;

impl Queue {
    /// The count that a held message has if its consumer and this leader are both lost.
    pub fn returns_if_lost(&self, hot: &Hot) -> u32 {
        let is_limited = self.settings.delivery_limit.is_some();
        hot.returns.saturating_add(u32::from(is_limited))
    }

    /// Logs a delivery in a queue with a limit. `holder` is the index of its consumer.
    #[inline(always)]
    pub fn log_delivery(&mut self, hot: &Hot, holder: Option<u32>, ctx: &mut Ctx<'_>) {
        if self.settings.delivery_limit.is_some() && hot.location.is_journaled() {
            self.log_count_ahead((hot.seq, self.returns_if_lost(hot)), holder, ctx);
        }
    }

    fn log_count_ahead(
        &mut self,
        count: (crate::Seq, u32),
        holder: Option<u32>,
        ctx: &mut Ctx<'_>,
    ) {
        let holder = holder.and_then(|index| self.consumers.get(index));
        if !holder.is_some_and(|it| it.spec.link.is_mover()) {
            ctx.effects.make_room();
            ctx.effects.journal.returned(self.id, &[count]);
            ctx.effects.is_awaited = true;
        }
    }

    /// Notes that the limit has come or gone. The next leader takes a count back exactly if the queue
    /// has a limit then, so the counts of all unacked messages must be logged again.
    pub(super) fn mark_counts_stale(&mut self) {
        self.has_stale_counts = true;
        for consumer in self.consumers.iter_mut() {
            consumer.stale_counts_below = u64::MAX;
        }
    }

    /// Logs as many stale counts as the group's budget for requeues allows, and sets the timer for
    /// the rest.
    #[cold]
    pub(super) fn log_held_counts(&mut self, ctx: &mut Ctx<'_>) {
        self.has_stale_counts = false;
        if !ctx.is_mirrored || self.stream.is_some() {
            return;
        }
        let is_limited = self.settings.delivery_limit.is_some();
        let (budget, mut counts) = (&mut ctx.effects.requeues, Vec::new());
        for consumer in self.consumers.iter_mut() {
            let ahead = u32::from(is_limited && !consumer.spec.link.is_mover());
            while let (end @ 1.., max @ 1..) =
                (consumer.stale_counts_below, budget.left(ctx.now_ms))
            {
                let first = consumer.start_of_last(0..end, max);
                for hot in consumer.held_in(first, end) {
                    budget.spend(1, ctx.now_ms);
                    if hot.location.is_journaled() && marked(hot.returns).is_none() {
                        counts.push((hot.seq, hot.returns.saturating_add(ahead)));
                    }
                }
                consumer.stale_counts_below = first;
            }
            if budget.left(ctx.now_ms) == 0 {
                self.has_stale_counts = true;
                break;
            }
        }
        ctx.effects.make_room();
        ctx.effects.journal.returned(self.id, &counts);
        ctx.effects.is_awaited |= !counts.is_empty();
        if self.has_stale_counts {
            self.ring(ctx.now_ms.saturating_add(1), ctx);
        }
    }

    /// Takes back the logged count of a message whose consumer has reattached or resent its requeue.
    pub fn uncount_delivery(&self, hot: &mut Hot) {
        if self.settings.delivery_limit.is_some() && marked(hot.returns).is_none() {
            hot.returns = hot.returns.saturating_sub(1);
        }
    }

    /// Keeps a message that a mover has reclaimed within the limit. The log of an earlier release
    /// has counted its delivery.
    pub(super) fn cap_count(&self, hot: &mut Hot) {
        if let (Some(limit), None) = (self.settings.delivery_limit, marked(hot.returns)) {
            hot.returns = hot.returns.min(limit);
        }
    }

    /// Whether a message used up its deliveries under an earlier leader.
    #[inline]
    pub(super) fn is_over_delivery_limit(&self, hot: &Hot) -> bool {
        let limit = self.settings.delivery_limit;
        hot.seq < self.restored_below && limit.is_some_and(|limit| hot.returns > limit)
    }
}
