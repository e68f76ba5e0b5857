//! Keeps the broker's own waiting from counting against messages.
//!
//! A consumer is *ready* while it has room for a message. If messages stay in the queue beside a
//! ready consumer, they wait for the broker: for a commit, a read, a slice, a grant of prefetch
//! slots, a connection that is full for a moment, or a new leader. Expiry and `drop-head` both ask
//! [`Waiting`], and leave such messages alone for up to [`WAIT_MS_MAX`].
//! `docs/clients/ttl.md` states the rules; [`crate::consumer`] decides whether one
//! consumer is ready.

use super::{Ctx, Queue};
use crate::Seq;
use crate::consumer::STALL_MS;
use crate::ready::Hot;

/// The longest time for which a message waits beyond its deadline, or a backlog beyond its limit.
const WAIT_MS_MAX: u64 = 10_000;
/// How often a queue that spares messages checks whether a consumer is still ready.
pub(super) const POLL_MS: u64 = 100;
/// A new message may take this long from its publisher to a consumer that has just become ready.
pub(super) const LATE_MS: u64 = 1000;
const NEVER: u64 = u64::MAX;

/// Since when a queue has had a ready consumer.
#[derive(Debug)]
pub(super) struct Waiting {
    /// A consumer has been ready without a break since this time; [`NEVER`] if none is ready.
    since_ms: u64,
    /// Messages from this number on arrived after `since_ms`.
    arrived_from: Seq,
    events: Option<Box<Events>>,
}

/// The part of [`Waiting`] that many queues never need.
#[derive(Debug, Default)]
struct Events {
    /// Until this time, consumers work off what arrived during a change of leader.
    catch_up_until_ms: u64,
    /// Until this time, a message that waits for its key or for a rate may do so only because a
    /// handover has caused a backlog or has emptied the buckets.
    limits_excused_until_ms: u64,
    /// The time of the last requeue, and the end of all requeued sequence numbers.
    requeued: (u64, Seq),
    /// When the backlog was found to exceed a length limit, and the queue's `turn` at which it is
    /// delivered.
    over: Option<(u64, u64)>,
}

/// A copy of what expiry needs from [`Waiting`].
#[derive(Clone, Copy)]
pub(super) struct Readiness {
    since_ms: u64,
    arrived_from: Seq,
    requeued: (u64, Seq),
}

impl Readiness {
    /// Whether a consumer has been ready for this message since its deadline.
    pub(super) fn was_ready_for(&self, hot: &Hot, deadline_ms: u64) -> bool {
        let (requeued_ms, requeued_end) = self.requeued;
        let was_away = hot.redelivered && hot.seq < requeued_end && deadline_ms < requeued_ms;
        let late_ms = if hot.seq >= self.arrived_from {
            LATE_MS
        } else {
            0
        };
        !was_away && self.since_ms <= deadline_ms.saturating_add(late_ms)
    }

    /// Whether a message stays although its deadline has passed.
    pub(super) fn spares(&self, hot: &Hot, deadline_ms: u64, now_ms: u64) -> bool {
        now_ms < deadline_ms.saturating_add(WAIT_MS_MAX) && self.was_ready_for(hot, deadline_ms)
    }
}

impl Waiting {
    pub(super) const NONE: Waiting = Waiting {
        since_ms: NEVER,
        arrived_from: Seq::MAX,
        events: None,
    };

    #[inline]
    pub(super) fn readiness(&self) -> Readiness {
        Readiness {
            since_ms: self.since_ms,
            arrived_from: self.arrived_from,
            requeued: self.events.as_ref().map_or((0, 0), |it| it.requeued),
        }
    }

    #[inline]
    fn is_catching_up(&self, now_ms: u64) -> bool {
        self.events
            .as_ref()
            .is_some_and(|it| now_ms < it.catch_up_until_ms)
    }

    /// Counts a wait for a key or a rate as the broker's own, for the next [`WAIT_MS_MAX`].
    pub(super) fn excuse_limits(&mut self, now_ms: u64) {
        let events = self.events.get_or_insert_default();
        events.limits_excused_until_ms = now_ms.saturating_add(WAIT_MS_MAX);
    }

    fn excuses_limits(&self, now_ms: u64) -> bool {
        let events = self.events.as_ref();
        events.is_some_and(|events| now_ms < events.limits_excused_until_ms)
    }

    /// Records messages that return to the ready list. No consumer was ready for them before.
    pub(super) fn note_requeued(&mut self, back: &[Hot], now_ms: u64) {
        if let Some(last) = back.iter().map(|hot| hot.seq).max() {
            let requeued = &mut self.events.get_or_insert_default().requeued;
            *requeued = (now_ms, requeued.1.max(last.saturating_add(1)));
        }
    }

    /// Whether a backlog has exceeded a length limit for too long to wait for consumers.
    pub(super) fn is_overdue(&self, now_ms: u64) -> bool {
        now_ms >= self.over_since_ms(now_ms).saturating_add(WAIT_MS_MAX)
    }

    /// When the messages that are dropped now could first have been dropped.
    pub(super) fn over_since_ms(&self, now_ms: u64) -> u64 {
        let over = self.events.as_ref().and_then(|it| it.over);
        over.map_or(now_ms, |(since_ms, _)| since_ms)
    }
}

impl Queue {
    /// Whether the queue gives messages to consumers that have room, and removes them for good.
    #[inline]
    pub(super) fn serves_consumers(&self, now_ms: u64) -> bool {
        let is_yielding = self.ready.is_rabbitmq_4() && self.consumers.is_yielding();
        self.consumers.attached > 0
            && !self.is_paused
            && self.stream.is_none()
            && (!self.ready.is_limited() || self.waiting.excuses_limits(now_ms))
            && !self.consumers.awaits_predecessor()
            && !is_yielding
    }

    /// Records whether a consumer is ready. Call it before and after deliveries.
    #[inline]
    pub(super) fn observe_consumers(&mut self, now_ms: u64) {
        let is_ready = self.serves_consumers(now_ms)
            && (self.waiting.is_catching_up(now_ms) || self.consumers.has_ready(now_ms));
        let waiting = &mut self.waiting;
        (waiting.since_ms, waiting.arrived_from) = if is_ready {
            (
                waiting.since_ms.min(now_ms),
                waiting.arrived_from.min(self.fresh_from),
            )
        } else {
            (NEVER, Seq::MAX)
        };
    }

    /// Records whether the backlog exceeds a length limit. Call it at the end of a run.
    #[inline]
    pub(super) fn observe_length(&mut self, now_ms: u64) {
        if !self.ready.is_empty() && self.is_over_limit() {
            let over = &mut self.waiting.events.get_or_insert_default().over;
            if over.is_none_or(|(_, turn)| self.turn >= turn) {
                *over = Some((now_ms, self.turn + self.ready.messages()));
            }
        } else if let Some(events) = &mut self.waiting.events {
            events.over = None;
        }
    }

    /// Whether `drop-head` waits for a ready consumer, or for a job that has reserved messages. It
    /// then sets the timer to check again.
    pub(super) fn spares_excess(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.waiting.is_overdue(ctx.now_ms) {
            self.consumers.end_stalls();
            return false;
        }
        let spares = self.waiting.since_ms != NEVER || self.reserved.is_some();
        if spares {
            self.ring(ctx.now_ms.saturating_add(POLL_MS), ctx);
        }
        spares
    }

    /// Takes over the consumers that have reattached to a new leader. If one is ready, the messages
    /// have waited for the change, and its prefetch, their keys or a rate may not let it take them
    /// all at once.
    pub fn resume_after_leader_change(&mut self, now_ms: u64) {
        if self.consumers.has_ready(now_ms) {
            self.waiting.since_ms = 0;
            self.waiting.excuse_limits(now_ms);
            let events = self.waiting.events.get_or_insert_default();
            events.catch_up_until_ms = now_ms.saturating_add(STALL_MS);
        }
    }
}
