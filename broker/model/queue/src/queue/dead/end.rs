//! The end of an unused queue, which waits for its dead letters.
//!
//! A queue that has expired or lost its last consumer is deleted only when all its dead letters have
//! arrived. It works as usual until then. A steady publisher would always keep a letter in flight,
//! so the queue finally *closes*: it dead-letters no further ready messages, which are deleted with
//! it. That also keeps new letters from appearing while the deletion is committed. A delay queue
//! waits for all its messages.
//!
//! Stuck letters may never arrive, and the queue would collect messages for ever. After
//! [`OVERDUE_MS`] it is therefore *overdue*: the node takes its name and its bindings away.

use super::mark;
use crate::Overflow;
use crate::queue::{Ctx, Queue};

/// The poll interval of an unused queue that has not been deleted yet.
const POLL_MS: u64 = 250;
/// A queue that waits polls after an eighth of the time that it has waited, up to this interval. The
/// arrival of its last letter wakes it at once.
const POLL_MS_MAX: u64 = 30_000;

/// The time for which an unused queue waits for stuck letters under its own name.
const OVERDUE_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum End {
    #[default]
    Open,
    /// The queue is unused. It closes when the letters up to this attempt have arrived, and all
    /// others are on their first attempt.
    Waiting(u64),
    Closed,
    /// The decision to delete the queue is in the log, so it stays closed.
    Final,
}

impl Queue {
    /// Whether the queue has expired, or has lost its last consumer and is auto-delete.
    pub fn is_unused(&self) -> bool {
        let has_expired = self.expired || self.settings.expires_ms == Some(0);
        self.consumers.attached == 0 && has_expired || self.is_left()
    }

    /// Whether the queue was found unused, and has not been deleted yet.
    pub fn is_ending(&self) -> bool {
        self.end() != End::Open
    }

    pub(in crate::queue) fn is_closed(&self) -> bool {
        self.end() == End::Final || self.end() == End::Closed && self.is_unused()
    }

    fn end(&self) -> End {
        self.dead.as_ref().map_or(End::Open, |dead| dead.end)
    }

    /// See [`crate::Machine::close_permanently`].
    pub fn close_permanently(&mut self) {
        self.dead.get_or_insert_default().end = End::Final;
    }

    /// Reports the queue as unused if it is, and if it may be deleted now.
    pub(in crate::queue) fn try_end(&mut self, ctx: &mut Ctx<'_>) {
        if self.end() == End::Final {
            return;
        }
        if !self.is_unused() {
            if let Some(dead) = &mut self.dead {
                dead.end = End::Open;
            }
            // Resume what was held back, and set the timer for `x-expires` again.
            self.ring(ctx.now_ms, ctx);
        } else if self.close(ctx) || self.is_overdue(ctx.now_ms) {
            ctx.effects.unused.push(self.id);
        }
    }

    /// See [`crate::Machine::is_overdue`].
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        let has_waited = self.dead.as_ref().is_some_and(|dead| {
            matches!(dead.end, End::Waiting(_))
                && now_ms.saturating_sub(dead.ending_since_ms) >= OVERDUE_MS
                && dead
                    .stuck_letters()
                    .any(|stuck| !stuck.cause.is_own_delay())
        });
        has_waited && self.is_unused() && self.settings.expires_ms != Some(0)
    }

    /// See [`crate::Machine::close`].
    pub fn close(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let has_letters = self.letters().messages > 0 || self.has_marks();
        if !self.settings.dead_letter && !has_letters && !self.is_ending() {
            return true;
        }
        let has_due = if self.settings.is_delay_queue() {
            self.account().waiting + self.admitted.0 > 0
        } else {
            !self.is_closed() && (self.is_held_back() || self.has_due_messages(ctx))
        };
        if ctx.is_mirrored && !self.is_ending() {
            self.mark_in_flight(ctx);
        }
        let dead = self.dead.get_or_insert_default();
        if dead.end == End::Open {
            dead.ending_since_ms = ctx.now_ms;
        }
        let awaited = match dead.end {
            End::Open => dead.last,
            End::Waiting(place) => place,
            End::Closed => 0,
            End::Final => return true,
        };
        let waits = has_due
            || !dead.lines.is_empty()
            || dead.admitted > 0
            || !dead.marked.is_empty()
            || dead
                .in_flight
                .values()
                .any(|attempt| attempt.number <= awaited);
        dead.end = if waits {
            End::Waiting(awaited)
        } else {
            End::Closed
        };
        let is_done = !waits && dead.in_flight.is_empty();
        let poll_ms = if waits {
            ctx.now_ms.saturating_sub(dead.ending_since_ms) / 8
        } else {
            0
        };
        let poll_ms = poll_ms.clamp(POLL_MS, POLL_MS_MAX);
        self.ring(ctx.now_ms.saturating_add(poll_ms), ctx);
        is_done
    }

    /// Keeps an unused queue working, and reports it again later.
    pub(crate) fn postpone_end(&mut self, ctx: &mut Ctx<'_>) {
        self.used(ctx.now_ms);
        if !self.is_left() || self.end() == End::Final {
            return;
        }
        if ctx.is_mirrored && !self.is_ending() {
            self.mark_in_flight(ctx);
        }
        let dead = self.dead.get_or_insert_default();
        (dead.end, dead.ending_since_ms) = (End::Waiting(dead.last), ctx.now_ms);
        self.ring(ctx.now_ms.saturating_add(POLL_MS), ctx);
    }

    /// See [`crate::Machine::reopen`].
    pub fn reopen(&mut self) {
        if let Some(dead) = self.dead.as_mut().filter(|it| it.end == End::Closed) {
            dead.end = End::Waiting(dead.last);
        }
    }

    /// Marks the letters on their first attempt. The next leader would otherwise take them for ready
    /// messages, and a purge or the queue's deletion would drop them.
    pub fn mark_in_flight(&mut self, ctx: &mut Ctx<'_>) {
        let attempts = self
            .dead
            .iter_mut()
            .flat_map(|dead| dead.in_flight.values_mut());
        for attempt in attempts.filter(|attempt| attempt.line.is_none()) {
            mark::log(self.id, &mut attempt.hot, attempt.reason, ctx);
        }
    }

    /// Whether ready messages are to become dead letters now.
    pub(super) fn has_due_messages(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.ready.is_empty() {
            return false;
        }
        if self.is_over_limit() && self.settings.overflow == Overflow::DropHead {
            return true;
        }
        if !self.expires() {
            return false;
        }
        let (now, clock) = (ctx.now_ms, ctx.store.clock());
        let (ready, refill, ttls) = self.refill(ctx.store);
        match ready.fronts(&refill) {
            Ok(mut fronts) => fronts.any(|hot| {
                ttls.deadline(hot, (refill.store, refill.queue), &clock, now)
                    .is_some_and(|at| at <= now)
            }),
            Err(error) => {
                ctx.effects.failure.get_or_insert(error);
                true
            }
        }
    }
}
