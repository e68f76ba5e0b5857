//! The delivery watermark of a replicated queue. It is committed before messages below it are
//! delivered, so the next leader marks only those as redelivered.

use std::ops::RangeInclusive;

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
        }
    }

    /// Whether a message may be delivered.
    #[inline]
    pub fn covers(&self, seq: Seq) -> bool {
        seq < self.end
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
    pub fn keep_ahead(&mut self, seq: Seq, now_ms: u64, effects: &mut Effects) {
        if let Some(end) = self.ahead.next(seq, now_ms) {
            effects.make_room();
            effects.journal.deliver(self.id, end);
        }
    }

    /// Advances the watermark at admission if consumers are waiting for the new messages. Their
    /// delivery then needs no entry of its own.
    pub fn foresee(&mut self, now_ms: u64, effects: &mut Effects) {
        let last = self.next_seq.saturating_sub(1);
        let is_next = self.ready.is_empty()
            || self
                .ready
                .key_index()
                .is_some_and(|it| it.is_complete() && it.next().is_none());
        if is_next && self.consumers.has_free_window() {
            self.keep_ahead(last, now_ms, effects);
        }
    }

    /// Applies a committed watermark and delivers the messages below `end`.
    pub fn may_deliver(&mut self, end: Seq, ctx: &mut Ctx<'_>) {
        self.ahead.end = self.ahead.end.max(end);
        self.run_staged(ctx);
    }
}
