//! What leaves a queue without being delivered: expired messages, those beyond its length, its own expiry.

use super::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, QueueClock, Seq, StoreError, TtlHistory};

/// What may still leave in one go, so that a million messages that fall due together hold nobody up, and their dead letters are not in memory at once. The timer
/// takes the next.
pub(super) struct Quota {
    messages: usize,
    /// Of their bodies, which are read from the disk.
    bytes: u64,
}

impl Quota {
    const BYTES: u64 = 32 << 20;

    /// Of expired messages.
    pub(super) fn expired() -> Quota {
        Quota {
            messages: 2048,
            bytes: Quota::BYTES,
        }
    }

    /// Of messages over a length limit, or for consumers: more than one entry can bring, so that a limit holds after every publish, and takes nothing that a consumer
    /// has room for, but for a moment where large ones have to leave.
    pub(super) fn surplus() -> Quota {
        Quota {
            messages: 32 * 1024,
            bytes: Quota::BYTES,
        }
    }

    /// Of messages over a length limit, when no publish is being applied.
    fn backlog() -> Quota {
        Quota {
            messages: 8 * 1024,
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

/// A mirrored message that comes so long after its deadline is not offered to anybody before it expires: it waited for a leader, or for a majority.
/// One that comes a moment after it is: with a TTL of zero it can have no other consumer.
const LATE_MS: u64 = 1000;
/// What expires while somebody is there for it, and only the log or his session has still to say that he gets it, stays for so long at most.
const OFFERED_MS: u64 = 50;

/// When a message leaves that has this deadline.
fn leaves_at(deadline_ms: u64, offered_until_ms: u64) -> u64 {
    offered_until_ms.clamp(deadline_ms, deadline_ms.saturating_add(OFFERED_MS))
}

/// Why expired messages are looked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expire {
    /// Their time has come. They stay while the queue has many dead letters under way.
    InTime,
    /// A consumer is to get what is behind them. Only those past their deadline go, not those that reach it now, nor those that have not been
    /// offered to a consumer yet, unless they came late.
    ForDelivery,
    /// The same for basic.get, with those that reach it now: what is behind must not be taken for an empty queue.
    ForGet,
}

/// The queue's `message-ttl` for each message. A message keeps the one that held when it came, as in RabbitMQ; what a stream keeps is up to the one
/// that holds now.
#[derive(Debug)]
pub(super) struct Ttls {
    /// Messages have no expiration of their own: those of a stream.
    is_stream: bool,
    history: TtlHistory,
    /// What the log says of messages that come now. The metadata do not tell the next leader, or the next start, what held before.
    logged_ms: Option<u64>,
}

impl Ttls {
    pub(super) fn new(ttl_ms: Option<u64>, is_stream: bool) -> Ttls {
        Ttls {
            is_stream,
            history: TtlHistory::always(ttl_ms),
            logged_ms: None,
        }
    }

    pub(super) fn set(&mut self, ttl_ms: Option<u64>, next_seq: Seq) {
        match self.is_stream {
            true => self.history = TtlHistory::always(ttl_ms),
            false => self.history.set(next_seq, ttl_ms),
        }
    }

    pub(super) fn any(&self) -> bool {
        self.history.any()
    }

    /// The steady time at which a message expires.
    #[inline]
    pub(super) fn deadline(&self, hot: &Hot, clock: &QueueClock, now_ms: u64) -> Option<u64> {
        let message = hot.message.as_ref()?;
        let own = message.expiration_ms().filter(|_| !self.is_stream);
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
    pub(super) fn expires(&self) -> bool {
        self.has_expiration || self.ttls.any()
    }

    /// Whether the log is to say which `message-ttl` the messages have that come now.
    #[inline]
    pub fn has_new_ttl(&self, is_mirrored: bool) -> bool {
        let ttls = &self.ttls;
        let is_new = !ttls.is_stream && ttls.history.now_ms() != ttls.logged_ms;
        is_new && (is_mirrored || self.settings.durable)
    }

    /// The log says it from now on.
    pub fn log_ttl(&mut self) -> Option<u64> {
        self.ttls.logged_ms = self.ttls.history.now_ms();
        self.ttls.logged_ms
    }

    /// Which TTLs the messages have, for a checkpoint. For those behind it the log says only what is new to the log: a change that no message has come
    /// under would else hold for them, taken back or not.
    pub fn ttl_history(&self) -> TtlHistory {
        if self.ttls.is_stream {
            return TtlHistory::default();
        }
        let mut history = self.ttls.history.clone();
        history.set(self.next_seq, self.ttls.logged_ms);
        history
    }

    /// The `message-ttl` of each message, whether or not the log has it.
    pub fn ttls_in_force(&self) -> TtlHistory {
        self.ttls.history.clone()
    }

    /// Takes over what the log says of the messages that are there. What is set now holds for those that come.
    pub fn restore_ttls(&mut self, logged: TtlHistory) {
        if !self.ttls.is_stream {
            let now_ms = self.ttls.history.now_ms();
            self.ttls.logged_ms = logged.now_ms();
            self.ttls.history = logged;
            self.ttls.history.set(self.next_seq, now_ms);
        }
    }

    /// Takes expired messages from the front. `false`: there may be more, and the timer is to go on with them.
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
        let offered_until_ms = self.offered_until_ms;
        while !quota.is_over() {
            if stays && self.holds_back(ctx) {
                return Ok(true);
            }
            let fresh_from = self.fresh_from;
            let (ready, refill, ttls) = self.refill(ctx.store);
            let due = |hot: &Hot| {
                ttls.deadline(hot, &clock, now).is_some_and(|at| match why {
                    Expire::InTime => leaves_at(at, offered_until_ms) <= now,
                    Expire::ForDelivery => {
                        let is_over = leaves_at(at, offered_until_ms) < now;
                        is_over && (hot.seq < fresh_from || now - at > late_ms)
                    }
                    Expire::ForGet => at <= now,
                })
            };
            let Some(hot) = ready.pop_expired(&refill, due)? else {
                return Ok(true);
            };
            quota.take(&hot);
            self.counters.expired += 1;
            self.discard(hot, DeadReason::Expired, ctx);
            if why != Expire::InTime && self.has_many_letters() {
                // In their places the others cost hardly any memory. What is behind them is given out once enough have arrived.
                return Ok(false);
            }
        }
        Ok(false)
    }

    /// Somebody is there for what waits, and is about to get it.
    pub(super) fn offer(&mut self, now_ms: u64) {
        self.offered_until_ms = now_ms.saturating_add(OFFERED_MS);
    }

    /// Drops from the front what is over the limits. `false`: there is more.
    pub(super) fn drop_excess(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        let (retrying, retrying_bytes) = self.retrying();
        let left = |max: Option<u64>, used| max.unwrap_or(u64::MAX).saturating_sub(used);
        let max = left(self.settings.max_length, retrying);
        let max_bytes = left(self.settings.max_length_bytes, retrying_bytes);
        let mut quota = match self.fresh_from {
            Seq::MAX => Quota::backlog(),
            _ => Quota::surplus(),
        };
        while self.ready.messages() > max || self.ready.bytes() > max_bytes {
            if quota.is_over() {
                return Ok(false);
            }
            if self.settings.dead_letter && self.holds_back(ctx) {
                return Ok(true);
            }
            let (ready, refill, _) = self.refill(ctx.store);
            if ready.front(&refill)?.is_none() {
                break;
            }
            let Some(hot) = ready.pop() else { break };
            quota.take(&hot);
            self.counters.dropped += 1;
            self.discard(hot, DeadReason::MaxLen, ctx);
        }
        Ok(true)
    }

    /// `unfinished`: a slice ended before its work did; the timer goes on with it.
    pub(super) fn set_timer(
        &mut self,
        ctx: &mut Ctx<'_>,
        unfinished: bool,
    ) -> Result<(), StoreError> {
        // Not now: others get the group first.
        let soon = ctx.now_ms.saturating_add(1);
        let mut at = if unfinished { soon } else { u64::MAX };
        at = at.min(self.held_until_ms(ctx.now_ms));
        let (holds, now) = (self.is_held_back(), ctx.now_ms);
        let offered_until_ms = self.offered_until_ms;
        if self.expires() && !self.ready.is_empty() {
            let clock = ctx.store.clock();
            let (ready, refill, ttls) = self.refill(ctx.store);
            for hot in ready.fronts(&refill)? {
                if let Some(deadline) = ttls.deadline(hot, &clock, now)
                    && !(holds && deadline <= now)
                {
                    at = at.min(leaves_at(deadline, offered_until_ms).max(soon));
                }
            }
        }
        if let Some(expires) = self.settings.expires_ms
            && self.consumers.attached == 0
        {
            at = at.min(self.last_used_ms.saturating_add(expires));
        }
        if at < self.timer_ms {
            self.timer_ms = at;
            ctx.effects.timers.push((at, self.id));
        }
        Ok(())
    }

    /// The timer rang.
    pub fn tick(&mut self, ctx: &mut Ctx<'_>) {
        self.timer_ms = u64::MAX;
        let is_unused = self.settings.expires_ms.is_some_and(|expires| {
            self.consumers.attached == 0 && self.last_used_ms.saturating_add(expires) <= ctx.now_ms
        });
        let last_used_ms = self.last_used_ms;
        if is_unused {
            // Should the deletion not come about, look again after a while.
            self.last_used_ms = ctx.now_ms;
        }
        let is_deferred = self.run_staged(ctx);
        ctx.staging.flush();
        if is_deferred && self.settings.dead_letter {
            // The retry shows whether expired messages have to be dead-lettered first.
            self.last_used_ms = last_used_ms;
        } else if is_unused {
            if !self.owes_letters(ctx) {
                ctx.effects.unused.push(self.id);
            }
            self.expired = true;
        }
    }

    /// Whether dead letters would go with the queue: not all have room at once, and those under way may be in this process only. Those that have to arrive may
    /// wait for ever.
    fn owes_letters(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if !self.settings.dead_letter || self.settings.sure_dead_letters {
            return false;
        }
        if self.has_letters() || self.is_held_back() {
            return true;
        }
        if !self.expires() || self.ready.is_empty() {
            return false;
        }
        let (now, clock) = (ctx.now_ms, ctx.store.clock());
        let (ready, refill, ttls) = self.refill(ctx.store);
        match ready.fronts(&refill) {
            Ok(mut fronts) => {
                fronts.any(|hot| ttls.deadline(hot, &clock, now).is_some_and(|at| at <= now))
            }
            Err(error) => {
                ctx.effects.failure.get_or_insert(error);
                true
            }
        }
    }
}
