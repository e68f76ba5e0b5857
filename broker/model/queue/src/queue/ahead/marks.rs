//! Marks the messages that overtake others by their priority or key.
//!
//! Like the watermark, a mark is committed before its message is delivered. The leader marks a
//! forecast of its next deliveries, so that they rarely wait for that commit.

use std::ops::{Range, RangeInclusive};

use super::{Ahead, HALF_STEP_MS};
use crate::Seq;
use crate::dispatch::KeyIndex;
use crate::handover::{SeqSet, records};
use crate::machine::Effects;
use crate::queue::{Ctx, Queue};

/// The bounds on the messages of one forecast.
const STEP: RangeInclusive<u64> = 8..=8192;

#[derive(Debug, Default)]
pub(super) struct Marks {
    /// All marks of this leader. The other two sets are parts of it.
    asked: SeqSet,
    unlogged: SeqSet,
    committed: SeqSet,
    /// The size and the time of the last forecast, and the deliveries since.
    step: u64,
    forecast_ms: u64,
    deliveries: u64,
}

impl Marks {
    pub fn covers(&self, seq: Seq) -> bool {
        self.committed.contains(seq)
    }

    /// The size of the forecast that is due. `has_missed` says that the last one lacked a message.
    fn next_step(&mut self, has_missed: bool, now_ms: u64) -> Option<u64> {
        let is_half_used = self.deliveries >= self.step / 2;
        if !is_half_used && !has_missed {
            return None;
        }
        let lasted_ms = now_ms.saturating_sub(self.forecast_ms);
        let step = if is_half_used && (has_missed || lasted_ms < HALF_STEP_MS) {
            self.step * 2
        } else if lasted_ms > 4 * HALF_STEP_MS {
            self.step / 2
        } else {
            self.step
        };
        self.step = step.clamp(*STEP.start(), *STEP.end());
        (self.forecast_ms, self.deliveries) = (now_ms, 0);
        Some(self.step)
    }
}

impl Ahead {
    /// Marks a message with the next [`Queue::log_marks`]. Returns `false` if that is not needed.
    pub fn mark(&mut self, seq: Seq) -> bool {
        if seq < self.asked {
            return false;
        }
        let marks = self.marks.get_or_insert_default();
        marks.asked.insert(seq) && marks.unlogged.insert(seq)
    }

    /// Applies committed marks.
    pub fn commit(&mut self, committed: &SeqSet) {
        if let Some(marks) = self.marks.as_deref_mut() {
            marks.committed.insert_common(committed, &marks.asked);
        }
    }

    /// Drops the marks of messages that have left, or that the watermark has passed.
    #[inline]
    pub fn forget(&mut self, seqs: &Range<Seq>) {
        if let Some(marks) = self
            .marks
            .as_deref_mut()
            .filter(|marks| !marks.asked.is_empty())
        {
            for set in [&mut marks.asked, &mut marks.unlogged, &mut marks.committed] {
                set.remove(seqs.clone());
            }
        }
    }
}

impl Queue {
    /// Marks the `needed` message, and a new forecast if one is due.
    pub(super) fn mark_ahead(&mut self, needed: Option<Seq>, ctx: &mut Ctx<'_>) {
        let has_missed = needed.is_some_and(|seq| self.ahead.mark(seq));
        if let Some(step) = self
            .ahead
            .marks
            .get_or_insert_default()
            .next_step(has_missed, ctx.now_ms)
        {
            self.ready
                .forecast(step as usize, &mut |seq| _ = self.ahead.mark(seq));
        }
        self.log_marks(ctx.effects);
    }

    /// Counts a delivery against the forecast.
    #[inline]
    pub(in crate::queue) fn use_forecast(&mut self, seq: Seq) {
        if let Some(marks) = &mut self.ahead.marks {
            marks.deliveries += 1;
            if self.ready.key_index().is_some_and(KeyIndex::has_windows) {
                self.mark_blocked_by(seq);
            }
        }
    }

    /// Marks the messages that follow `seq` once its key is free. A forecast omits them.
    pub(in crate::queue) fn mark_blocked_by(&mut self, seq: Seq) {
        if self.uses_marks()
            && let Some(index) = self.ready.key_index()
        {
            index
                .blocked_by(seq)
                .for_each(|next| _ = self.ahead.mark(next));
        }
    }

    pub fn log_marks(&mut self, effects: &mut Effects) {
        if let Some(marks) = self
            .ahead
            .marks
            .as_mut()
            .filter(|marks| !marks.unlogged.is_empty())
        {
            effects.log_notes(
                self.id,
                &records::marks(&std::mem::take(&mut marks.unlogged)),
            );
        }
    }

    /// The lowest priority of the new messages that are marked at their admission, and their most.
    /// In a steady flow of urgent messages the next one would otherwise always wait for its mark,
    /// and the backlog behind it would never move.
    #[inline]
    pub fn urgent_from(&self) -> Option<(u8, u64)> {
        let max_priority = self.settings.max_priority;
        if max_priority == 0
            || self.ready.is_empty()
            || self.consumers.attached == 0
            || !self.uses_marks()
        {
            return None;
        }
        let step = self
            .ahead
            .marks
            .as_ref()
            .map_or(0, |marks| marks.step)
            .max(*STEP.start());
        // Blocked keys can make a level long although its new messages go next.
        let awaited = self
            .ready
            .key_index()
            .and_then(KeyIndex::next_with_level)
            .filter(|(seq, level)| {
                !self.ahead.covers(*seq)
                    && self.ready.has_lower(*level)
                    && self.consumers.has_free_window()
            });
        let short = u8::try_from(self.ready.first_short_level(step).max(1)).ok();
        let level = short
            .into_iter()
            .chain(awaited.map(|(_, level)| level))
            .min()?;
        (level <= max_priority).then_some((level, step))
    }
}
