//! Message expiry, overflow and queue expiry.

use leveret_bytes::QueueId;

use super::waiting::{LATE_MS, POLL_MS};
use super::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, QueueClock, Seq, Store, StoreError, TtlHistory};

/// The remaining budget of one slice. A million messages that fall due together then neither block
/// the group nor become dead letters in memory at once. The timer runs the next slice.
pub(super) struct Quota {
    messages: usize,
    /// The budget for body bytes, which are read from disk.
    bytes: u64,
}

impl Quota {
    const BYTES: u64 = 32 << 20;
    pub(super) const BACKLOG_MESSAGES: usize = 8 * 1024;

    /// The quota for expired messages.
    pub(super) fn expired() -> Quota {
        Quota {
            messages: 2048,
            bytes: Quota::BYTES,
        }
    }

    /// The quota for overflow and deliveries. It exceeds what one entry can enqueue, so a length
    /// limit holds after every publish and drops nothing that a consumer could take. Large messages
    /// can cause a brief exception.
    pub(super) fn surplus() -> Quota {
        Quota {
            messages: 32 * 1024,
            bytes: Quota::BYTES,
        }
    }

    /// The quota for overflow when no publish is being applied.
    fn backlog() -> Quota {
        Quota {
            messages: Quota::BACKLOG_MESSAGES,
            bytes: Quota::BYTES,
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.messages == 0 || self.bytes == 0
    }

    pub(super) fn take(&mut self, hot: &Hot) {
        self.messages = self.messages.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(u64::from(hot.size));
    }
}

/// The reason for an expiry pass.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expire {
    /// Regular expiry. It pauses while too many dead letters are in flight.
    InTime,
    /// Expiry before a delivery. It removes only messages strictly past their deadline, and spares
    /// those not yet offered to a consumer unless they arrived late.
    ForDelivery,
    /// Expiry before a basic.get. It also removes messages exactly at their deadline, so that the
    /// queue is not mistaken for empty.
    ForGet,
}

/// The queue's `message-ttl` for each message. As in RabbitMQ, a message keeps the TTL in effect
/// when it arrived. A stream's retention uses the current value.
#[derive(Debug)]
pub(super) struct Ttls {
    /// Streams ignore per-message expiration.
    is_stream: bool,
    history: TtlHistory,
    /// The TTL that the log records for new messages. The metadata has no history from which a new
    /// leader or a restart could learn earlier values.
    logged_ms: u64,
    /// `logged_ms` is set. An `Option` would make each queue 8 bytes larger.
    has_logged: bool,
}

impl Ttls {
    pub(super) fn new(ttl_ms: Option<u64>, is_stream: bool) -> Ttls {
        Ttls {
            is_stream,
            history: TtlHistory::always(ttl_ms),
            logged_ms: 0,
            has_logged: false,
        }
    }

    fn logged(&self) -> Option<u64> {
        self.has_logged.then_some(self.logged_ms)
    }

    fn set_logged(&mut self, ttl_ms: Option<u64>) {
        self.has_logged = ttl_ms.is_some();
        self.logged_ms = ttl_ms.unwrap_or(0);
    }

    pub(super) fn set(&mut self, ttl_ms: Option<u64>, next_seq: Seq) {
        if self.is_stream {
            self.history = TtlHistory::always(ttl_ms)
        } else {
            self.history.set(next_seq, ttl_ms)
        }
    }

    pub(super) fn any(&self) -> bool {
        self.history.any()
    }

    /// The steady time at which a message expires.
    #[inline]
    pub(super) fn deadline(
        &self,
        hot: &Hot,
        (store, queue): (&dyn Store, QueueId),
        clock: &QueueClock,
        now_ms: u64,
    ) -> Option<u64> {
        let message = hot.message.as_ref()?;
        // A claimable message is marked as redelivered even if no consumer has had it.
        let is_owed = || hot.redelivered && !hot.claimable && store.resends_expired(queue);
        let own = (message.expiration_ms()).filter(|_| !self.is_stream && !is_owed());
        let ttl = match (self.history.of(hot.seq), own) {
            (Some(a), Some(b)) => a.min(b),
            (Some(a), None) => a,
            (None, Some(b)) => b,
            (None, None) => return None,
        };
        Some(
            clock
                .published_ms(message.time_ms(), now_ms)
                .saturating_add(ttl),
        )
    }
}

impl Queue {
    /// Whether messages have to be checked for expiry.
    pub(super) fn expires(&self) -> bool {
        self.may_have_restored_expiration || self.has_expiration || self.ttls.any()
    }

    /// Whether an entry with messages for this queue has to state their `message-ttl`. Every such
    /// entry does once the queue has had a TTL, because a repair can give up any earlier entry.
    #[inline]
    pub fn logs_ttl(&self, is_mirrored: bool) -> bool {
        let ttls = &self.ttls;
        let has_had_ttl = ttls.any() || ttls.has_logged;
        has_had_ttl && !ttls.is_stream && (is_mirrored || self.settings.durable)
    }

    /// Marks the current TTL as logged and returns it.
    pub fn log_ttl(&mut self) -> Option<u64> {
        self.ttls.set_logged(self.ttls.history.now_ms());
        self.ttls.logged()
    }

    /// The TTL history for a checkpoint. It ends with the logged TTL, because an entry without
    /// a TTL continues that one. An unlogged change would otherwise apply to later messages even if
    /// it was reverted.
    pub fn ttl_history(&self) -> TtlHistory {
        if self.ttls.is_stream {
            return TtlHistory::default();
        }
        let mut history = self.ttls.history.clone();
        history.set(self.next_seq, self.ttls.logged());
        history
    }

    /// The `message-ttl` of each message, whether or not the log has it.
    pub fn ttls_in_force(&self) -> TtlHistory {
        self.ttls.history.clone()
    }

    /// Restores the logged TTLs of existing messages. The current setting applies to new ones.
    pub fn restore_ttls(&mut self, logged: TtlHistory) {
        if !self.ttls.is_stream {
            let now_ms = self.ttls.history.now_ms();
            self.ttls.set_logged(logged.now_ms());
            self.ttls.history = logged;
            self.ttls.history.set(self.next_seq, now_ms);
        }
    }

    /// Removes expired messages from the front. Returns `false` if the timer has to continue the
    /// work.
    pub(super) fn expire(
        &mut self,
        ctx: &mut Ctx<'_>,
        why: Expire,
        quota: &mut Quota,
    ) -> Result<bool, StoreError> {
        if self.ready.is_empty() {
            return Ok(true);
        }
        let stays = why == Expire::InTime && self.settings.dead_letter;
        let (now, clock) = (ctx.now_ms, ctx.store.clock());
        let late_ms = if ctx.is_mirrored { LATE_MS } else { u64::MAX };
        let waiting = self.waiting.readiness();
        let awaited_from = self.awaited_from();
        while !quota.is_over() {
            if stays && self.holds_back(ctx) {
                return Ok(true);
            }
            let fresh_from = self.fresh_from;
            let (ready, refill, ttls) = self.refill(ctx.store);
            let mut has_waited = false;
            let due = |hot: &Hot| {
                ttls.deadline(hot, (refill.store, refill.queue), &clock, now)
                    .is_some_and(|at| {
                        let is_over = match why {
                            Expire::InTime | Expire::ForGet => at <= now,
                            Expire::ForDelivery => {
                                at < now && (hot.seq < fresh_from || now - at > late_ms)
                            }
                        };
                        let is_due =
                            is_over && hot.seq < awaited_from && !waiting.spares(hot, at, now);
                        has_waited = is_due && waiting.was_ready_for(hot, at);
                        is_due
                    })
            };
            let Some(hot) = ready.pop_expired(&refill, due)? else {
                return Ok(true);
            };
            if has_waited {
                self.consumers.end_stalls();
            }
            quota.take(&hot);
            self.count_expired(ctx);
            self.discard(hot, DeadReason::Expired, ctx);
        }
        Ok(false)
    }

    /// Drops messages from the front until the length limits hold. Returns `false` if unfinished.
    pub(super) fn drop_excess(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        if self.ready.is_empty() || !self.is_over_limit() || self.spares_excess(ctx) {
            return Ok(true);
        }
        let mut quota = match self.fresh_from {
            Seq::MAX => Quota::backlog(),
            _ => Quota::surplus(),
        };
        let awaited_from = self.awaited_from();
        while self.is_over_limit() {
            if quota.is_over() {
                return Ok(false);
            }
            if self.settings.dead_letter && self.holds_back(ctx) {
                return Ok(true);
            }
            let (ready, refill, _) = self.refill(ctx.store);
            if ready
                .first(&refill)?
                .is_none_or(|hot| hot.seq >= awaited_from)
            {
                break;
            }
            let Some(hot) = ready.pop_first() else { break };
            quota.take(&hot);
            self.count_dropped(ctx);
            self.discard(hot, DeadReason::MaxLen, ctx);
        }
        Ok(true)
    }

    /// Schedules the queue's timer. If `unfinished`, it fires soon to run the next slice.
    pub(super) fn set_timer(
        &mut self,
        ctx: &mut Ctx<'_>,
        unfinished: bool,
    ) -> Result<(), StoreError> {
        // Wait 1 ms, so that others get the group's lock first.
        let soon = ctx.now_ms.saturating_add(1);
        let mut at = if unfinished { soon } else { u64::MAX };
        at = at.min(self.held_until_ms(ctx.now_ms));
        at = at.min(self.rules_timer_ms(ctx.now_ms).unwrap_or(u64::MAX));
        let (holds, now) = (self.is_held_back(), ctx.now_ms);
        let waiting = self.waiting.readiness();
        if self.expires() && !self.ready.is_empty() {
            let clock = ctx.store.clock();
            let (ready, refill, ttls) = self.refill(ctx.store);
            for hot in ready.fronts(&refill)? {
                at = at.min(
                    match ttls.deadline(hot, (refill.store, refill.queue), &clock, now) {
                        Some(deadline) if deadline > now => deadline,
                        Some(deadline) if waiting.spares(hot, deadline, now) => {
                            now.saturating_add(POLL_MS)
                        }
                        Some(_) if !holds => soon,
                        _ => u64::MAX,
                    },
                );
            }
        }
        if let Some(expires) = self.settings.expires_ms
            && self.consumers.attached == 0
            && !self.is_ending()
        {
            at = at.min(self.last_used_ms.saturating_add(expires));
        }
        if at < self.timer_ms {
            self.timer_ms = at;
            ctx.effects.timers.push((at, self.id));
        }
        Ok(())
    }

    /// Handles the queue's timer.
    pub fn tick(&mut self, ctx: &mut Ctx<'_>) {
        self.timer_ms = u64::MAX;
        let is_unused = self.settings.expires_ms.is_some_and(|expires| {
            self.consumers.attached == 0 && self.last_used_ms.saturating_add(expires) <= ctx.now_ms
        });
        let last_used_ms = self.last_used_ms;
        if is_unused {
            // Check again after another period in case the deletion fails.
            self.last_used_ms = ctx.now_ms;
        }
        let is_deferred = self.run_staged(ctx);
        ctx.staging.flush();
        if is_deferred && self.settings.dead_letter {
            // The retry shows whether expired messages have to be dead-lettered first.
            self.last_used_ms = last_used_ms;
        } else if is_unused || self.is_ending() {
            self.expired |= is_unused;
            self.try_end(ctx);
        }
    }
}
