//! The delivery watermark of a replicated queue. It is committed before messages below it are
//! delivered, so the next leader marks only those as redelivered. Messages that overtake others get
//! single `marks` instead.

mod marks;

use std::ops::RangeInclusive;

use self::marks::Marks;
use super::{Ctx, Queue};
use crate::Seq;
use crate::machine::Effects;

/// The bounds of one watermark advance, in sequence numbers.
const STEP: RangeInclusive<u64> = 8..=65536;
/// The target time to consume half a step. This bounds the undelivered messages that the next
/// leader marks as redelivered.
const HALF_STEP_MS: u64 = 50;

/// A queue's delivery watermark.
#[derive(Debug)]
pub(crate) struct Ahead {
    /// The committed watermark: lower sequence numbers may be delivered.
    end: Seq,
    /// The highest proposed watermark.
    asked: Seq,
    step: u64,
    asked_ms: u64,
    marks: Option<Box<Marks>>,
}

impl Ahead {
    /// The watermark of a queue that is not replicated.
    pub const UNLIMITED: Ahead = Ahead::from(Seq::MAX);

    /// Starts from the watermark in the log.
    pub const fn from(end: Seq) -> Ahead {
        Ahead {
            end,
            asked: end,
            step: *STEP.start(),
            asked_ms: 0,
            marks: None,
        }
    }

    /// Whether a message may be delivered.
    #[inline]
    pub fn covers(&self, seq: Seq) -> bool {
        seq < self.end || self.marks.as_ref().is_some_and(|marks| marks.covers(seq))
    }

    /// The watermark to propose for `seq` and its successors; `None` if the last proposal suffices.
    fn next(&mut self, seq: Seq, now_ms: u64) -> Option<Seq> {
        if seq.saturating_add(self.step / 2) < self.asked {
            return None;
        }
        let lasted_ms = now_ms.saturating_sub(self.asked_ms);
        let step = if lasted_ms < HALF_STEP_MS || !self.covers(seq) {
            self.step * 2
        } else if lasted_ms > 4 * HALF_STEP_MS {
            self.step / 2
        } else {
            self.step
        };
        self.step = step.clamp(*STEP.start(), *STEP.end());
        self.asked_ms = now_ms;
        self.asked = seq.saturating_add(self.step).max(self.asked);
        Some(self.asked)
    }
}

impl Queue {
    /// Advances the watermark ahead of deliveries, which have reached `seq` or soon will.
    #[inline]
    fn keep_ahead(&mut self, seq: Seq, now_ms: u64, effects: &mut Effects) {
        if let Some(end) = self.ahead.next(seq, now_ms) {
            effects.make_room();
            effects.journal.deliver(self.id, end);
        }
    }

    /// Whether the log may mark single messages of this queue.
    #[inline]
    fn uses_marks(&self) -> bool {
        self.ahead.end != Seq::MAX
    }

    /// Logs that a message and its successors may be delivered.
    pub(super) fn cover(&mut self, seq: Seq, ctx: &mut Ctx<'_>) {
        if self.uses_marks() && (!self.ready.is_in_order() || self.ready.has_older(seq)) {
            self.mark_ahead(Some(seq), ctx)
        } else {
            self.keep_ahead(seq, ctx.now_ms, ctx.effects)
        }
    }

    /// Keeps the log ahead of the deliveries that follow the recent ones.
    #[inline]
    pub(super) fn stay_ahead(&mut self, ctx: &mut Ctx<'_>) {
        let mut reached = self.delivered_end;
        if self.uses_marks() {
            if !self.ready.is_in_order() {
                return self.mark_ahead(None, ctx);
            }
            reached = self
                .ready
                .firsts()
                .fold(reached, |reached, (first, _)| reached.min(first));
        }
        self.keep_ahead(reached, ctx.now_ms, ctx.effects);
    }

    /// Advances the watermark at admission if consumers are waiting for the new messages. Their
    /// delivery then needs no entry of its own.
    pub fn foresee(&mut self, now_ms: u64, effects: &mut Effects) {
        let last = self.next_seq.saturating_sub(1);
        // The watermark also passes the messages that wait for their keys.
        let may_pass = !self.uses_marks() || self.ready.messages() <= self.unacked + *STEP.start();
        let is_next = self.ready.is_empty()
            || may_pass
                && self
                    .ready
                    .key_index()
                    .is_some_and(|index| index.is_complete() && index.next().is_none());
        if is_next && self.consumers.has_free_window() {
            self.keep_ahead(last, now_ms, effects);
            // `stay_ahead` would ask for this after the delivery, which costs another entry.
            self.keep_ahead(self.next_seq, now_ms, effects);
        }
    }

    /// Applies a committed watermark and delivers the messages below `end`.
    pub fn may_deliver(&mut self, end: Seq, ctx: &mut Ctx<'_>) {
        self.ahead.end = self.ahead.end.max(end);
        self.ahead.forget(&(0..end));
        self.run_staged(ctx);
    }
}
