//! Decides which dead letters and due messages may be repeats, and so need the redelivered flag.
//!
//! A replicated queue commits a *horizon* before it sends the expired messages that are due up to
//! that time. The next leader flags none that is due later, whatever its own clock shows.

use crate::handover::records;
use crate::machine::Effects;
use crate::queue::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, QueueClock, Store};

/// A leader repeats within this margin any work that was due by the earlier leader's clock.
const MARGIN_MS: u64 = 10_000;
/// How far the horizon moves ahead of the clock.
const STEP_MS: u64 = 250;

/// The highest horizon that this leader has proposed, and has seen committed.
#[derive(Debug, Default)]
pub(super) struct Horizon {
    asked_ms: u64,
    committed_ms: u64,
}

impl Queue {
    /// The queue time at which a message is due. It depends on no clock.
    fn due_in_log_ms(&self, hot: &Hot, ctx: &Ctx<'_>) -> u64 {
        let due_ms = self
            .ttls
            .deadline(hot, (ctx.store, self.id), &QueueClock::default(), 0);
        due_ms.unwrap_or(0)
    }

    /// Logs the first horizon, which covers all that was sent without one.
    pub fn start_horizon(&mut self, now_ms: u64, store: &dyn Store, effects: &mut Effects) {
        if self.settings.dead_letter && !std::mem::replace(&mut self.has_horizon, true) {
            let doubt = self.inherited.doubt();
            let doubted_ms = if doubt.below > 0 {
                doubt.began_ms.saturating_add(MARGIN_MS)
            } else {
                0
            };
            let horizon_ms = store.clock().to_queue(now_ms.max(doubted_ms));
            effects.log_notes(self.id, &records::horizon(horizon_ms));
        }
    }

    /// Keeps the horizon ahead of an expired message, and returns whether that has to wait for it.
    pub(super) fn awaits_horizon(
        &mut self,
        hot: &Hot,
        reason: DeadReason,
        ctx: &mut Ctx<'_>,
    ) -> bool {
        let is_covered = reason == DeadReason::Expired && ctx.is_mirrored;
        if !is_covered || !(self.has_horizon || self.logs_notes(ctx)) {
            return false;
        }
        self.start_horizon(ctx.now_ms, ctx.store, ctx.effects);
        let due_ms = self.due_in_log_ms(hot, ctx);
        let horizon = &mut self.dead.get_or_insert_default().horizon;
        if due_ms.saturating_add(STEP_MS / 2) > horizon.asked_ms {
            let now_ms = ctx.store.clock().to_queue(ctx.now_ms);
            horizon.asked_ms = due_ms.max(now_ms).saturating_add(STEP_MS);
            ctx.effects
                .log_notes(self.id, &records::horizon(horizon.asked_ms));
        }
        let waits = due_ms > horizon.committed_ms;
        ctx.effects.is_awaited |= waits;
        waits
    }

    /// Applies a committed horizon.
    pub fn commit_horizon(&mut self, horizon_ms: u64) {
        if let Some(dead) = &mut self.dead {
            dead.horizon.committed_ms = dead.horizon.committed_ms.max(horizon_ms);
        }
    }

    /// Whether an earlier leader, or this node before a restart, may already have sent a dead
    /// letter. One that `is_inherited` was a letter then.
    pub(super) fn may_be_sent(
        &self,
        hot: &Hot,
        reason: DeadReason,
        is_inherited: bool,
        ctx: &Ctx<'_>,
    ) -> bool {
        let doubt = self.inherited.doubt();
        let until_ms = doubt.began_ms.saturating_add(MARGIN_MS);
        // Doubt makes a deadline later, and the earlier leader may have had none.
        let (mut clock, now_ms) = (ctx.store.clock(), ctx.now_ms);
        clock.doubt_ms = 0;
        hot.seq < doubt.below
            && match reason {
                // A reattached consumer does not report whether its messages were redelivered.
                DeadReason::Rejected | DeadReason::DeliveryLimit => {
                    is_inherited || hot.redelivered || self.inherited.contains(hot.seq)
                }
                DeadReason::Expired
                    if doubt
                        .horizon_ms
                        .is_some_and(|ms| self.due_in_log_ms(hot, ctx) > ms) =>
                {
                    false
                }
                DeadReason::Expired if self.settings.is_delay_queue() => {
                    let message = hot.message.as_ref();
                    message.is_none_or(|message| message.leaves_lane_ms(&clock, now_ms) <= until_ms)
                }
                DeadReason::Expired => self
                    .ttls
                    .deadline(hot, (ctx.store, self.id), &clock, now_ms)
                    .is_none_or(|at| at <= until_ms),
                DeadReason::MaxLen => {
                    is_inherited || self.waiting.over_since_ms(now_ms) <= until_ms
                }
            }
    }
}
