//! The delivery bounds of a standalone node's queue, which spare its backlog the redelivered flag
//! after a crash. `docs/internals/handover.md` has the design.
//!
//! The queue delivers no message beyond a bound that the journal may have. A lower bound therefore
//! applies at once, and a higher one when its record is durable. A queue without a backlog has no
//! bounds, so its deliveries never wait for the disk.

use std::sync::Arc;

use super::gap::EXPECTED_MAX;
use super::{Ctx, Queue};
use crate::Seq;
use crate::handover::{Gap, StoredBounds, records};

/// The most messages of a level that lie below a new bound.
const STEP_MAX: u64 = 1 << 19;
/// The factor by which the step grows when deliveries reach a bound.
const STEP_GROWTH: u64 = 4;
/// A step covers the deliveries of this time.
const STEP_MS: u64 = 500;
/// The time over which the delivery rate is measured before bounds are lowered.
const REVIEW_MS: u64 = 250;
/// The longest interval at which a waiting queue checks whether its record is durable.
const POLL_MS_MAX: u64 = 50;

#[derive(Debug)]
pub(crate) struct Bounds {
    /// For each priority level: the bound in force, and the last logged one. `Seq::MAX` is none.
    ends: Vec<Seq>,
    logged: Vec<Seq>,
    /// The gaps that the journal may have, which are all in force, and the last logged one.
    gaps: Vec<Arc<Gap>>,
    logged_gap: Option<Arc<Gap>>,
    /// The number of the record that puts only the logged values in force, until it is durable.
    pending: Option<u64>,
    step: u64,
    /// The time of the last review, and the queue's deliveries until then.
    reviewed_ms: u64,
    deliveries: u64,
}

impl Bounds {
    /// Removes the bounds once the record with this number is durable.
    pub fn withdraw(&mut self, record: u64) {
        self.logged.fill(Seq::MAX);
        self.logged_gap = None;
        self.pending = Some(record);
    }

    fn is_unbounded(&self) -> bool {
        self.logged_gap.is_none() && self.logged.iter().all(|end| *end == Seq::MAX)
    }

    fn follow_log(&mut self, ctx: &Ctx<'_>) {
        let durable = ctx.effects.bounds.durable;
        if self.pending.take_if(|record| *record <= durable).is_some() {
            self.ends.clone_from(&self.logged);
            self.gaps = Vec::from_iter(self.logged_gap.clone());
        }
    }
}

impl Queue {
    fn deliveries(&self) -> u64 {
        let counters = &self.counters;
        counters.delivered + counters.delivered_no_ack + counters.got + counters.got_no_ack
    }

    /// Starts from the bounds that the journal has. The levels beyond `ends` have none.
    pub(super) fn new_bounds(
        &self,
        mut ends: Vec<Seq>,
        gap: Option<Arc<Gap>>,
        now_ms: u64,
    ) -> Box<Bounds> {
        ends.resize(usize::from(self.settings.max_priority) + 1, Seq::MAX);
        Box::new(Bounds {
            logged: ends.clone(),
            ends,
            gaps: Vec::from_iter(gap.clone()),
            logged_gap: gap,
            pending: None,
            step: 0,
            reviewed_ms: now_ms,
            deliveries: self.deliveries(),
        })
    }

    /// The bounds for a checkpoint.
    pub fn stored_bounds(&self) -> Option<Box<StoredBounds>> {
        let bounds = self
            .bounds
            .as_ref()
            .filter(|bounds| !bounds.is_unbounded())?;
        Some(Box::new(StoredBounds {
            delivered_below: self.delivered.below,
            ends: bounds.logged.clone(),
            gap: bounds.logged_gap.clone(),
        }))
    }

    /// Whether the next message, `seq`, has to wait for a higher bound. The timer is then set.
    #[inline(always)]
    pub(super) fn awaits_bound(&mut self, seq: Seq, ctx: &mut Ctx<'_>) -> bool {
        let Some(bounds) = &self.bounds else {
            return false;
        };
        let level = self.ready.next_level();
        self.is_beyond(bounds, level, seq) && self.request_bound(level, seq, ctx)
    }

    #[inline]
    fn is_beyond(&self, bounds: &Bounds, level: usize, seq: Seq) -> bool {
        bounds.ends.get(level).is_some_and(|end| seq >= *end)
            || bounds.gaps.iter().any(|gap| gap.holds_back(seq)) && !self.delivered.contains(seq)
    }

    #[cold]
    fn request_bound(&mut self, level: usize, seq: Seq, ctx: &mut Ctx<'_>) -> bool {
        let Some(mut bounds) = self.bounds.take() else {
            return false;
        };
        bounds.follow_log(ctx);
        let waits = self.is_beyond(&bounds, level, seq);
        if waits {
            if bounds.pending.is_none() {
                self.move_bounds(&mut bounds, Some((level, seq)), ctx);
            }
            ctx.effects.bounds.wants_sync = true;
            let delay_ms =
                (ctx.now_ms.saturating_sub(bounds.reviewed_ms) / 8).clamp(1, POLL_MS_MAX);
            self.ring(ctx.now_ms.saturating_add(delay_ms), ctx);
        }
        self.bounds = Some(bounds);
        waits
    }

    #[inline]
    fn needs_bounds(&self, ctx: &Ctx<'_>) -> bool {
        let log = &ctx.effects.bounds;
        log.is_enabled
            && self.ready.messages().min(self.journaled_messages) > 2 * log.step_min
            && self.stream.is_none()
            && !self.settings.is_delay_queue()
    }

    /// Keeps the bounds a step ahead of the deliveries. Call it at the end of a run.
    #[inline]
    pub(super) fn maintain_bounds(&mut self, ctx: &mut Ctx<'_>) {
        if self.bounds.is_some() || self.needs_bounds(ctx) {
            self.review_bounds(ctx);
        }
    }

    fn review_bounds(&mut self, ctx: &mut Ctx<'_>) {
        let mut bounds = self
            .bounds
            .take()
            .unwrap_or_else(|| self.new_bounds(Vec::new(), None, ctx.now_ms));
        bounds.follow_log(ctx);
        bounds.step = bounds.step.max(ctx.effects.bounds.step_min);
        let waited_ms = ctx.now_ms.saturating_sub(bounds.reviewed_ms);
        if bounds.pending.is_none() {
            if bounds.is_unbounded() && !self.needs_bounds(ctx) {
                return;
            }
            let deliveries = self.deliveries() - bounds.deliveries;
            let covered = match &bounds.logged_gap {
                Some(gap) if !gap.expected.is_empty() => bounds.step.min(EXPECTED_MAX),
                _ => bounds.step,
            };
            let is_half_used = deliveries >= covered / 2 && !bounds.is_unbounded();
            // Consumers get the time to work off a burst, or to show their rate.
            let is_idle = self.consumers.attached == 0
                && deliveries == 0
                && bounds.step == ctx.effects.bounds.step_min;
            if is_half_used
                || (is_idle || waited_ms >= REVIEW_MS) && self.has_stale_bounds(&bounds, ctx)
            {
                self.move_bounds(&mut bounds, None, ctx);
            }
        }
        if self.has_stale_bounds(&bounds, ctx) {
            self.ring(ctx.now_ms.saturating_add(REVIEW_MS), ctx);
        }
        self.bounds = Some(bounds);
    }

    fn least_step(&self, ctx: &Ctx<'_>) -> u64 {
        self.unacked.max(ctx.effects.bounds.step_min)
    }

    /// An upper limit on the messages of a level that a bound can spare the flag.
    fn backlog_of(&self, level: usize) -> u64 {
        let waiting = match self.ready.key_index() {
            Some(_) => self.next_seq.saturating_sub(self.keyed_position()),
            None => self.ready.len_of(level),
        };
        waiting.min(self.journaled_messages)
    }

    /// Keys let messages overtake others, so such a queue's bounds follow its newest delivery.
    fn keyed_position(&self) -> Seq {
        let oldest = self.ready.firsts().map(|(first, _)| first).min();
        self.delivered_end.max(oldest.unwrap_or(self.next_seq))
    }

    /// Whether the bounds have to change even if nothing more is delivered.
    fn has_stale_bounds(&self, bounds: &Bounds, ctx: &Ctx<'_>) -> bool {
        bounds.step > 2 * self.least_step(ctx)
            || self.is_gap_stale(bounds.logged_gap.as_deref(), bounds.step)
            || bounds
                .logged
                .iter()
                .enumerate()
                .any(|(level, end)| match *end {
                    Seq::MAX => self.backlog_of(level) > 2 * bounds.step,
                    _ => self.backlog_of(level) <= bounds.step / 2,
                })
    }

    /// Adapts the step and logs new bounds. `needed` is the level and number of a waiting message.
    fn move_bounds(&self, bounds: &mut Bounds, needed: Option<(usize, Seq)>, ctx: &mut Ctx<'_>) {
        let deliveries = self.deliveries() - bounds.deliveries;
        let lasted_ms = ctx.now_ms.saturating_sub(bounds.reviewed_ms);
        let step = match needed {
            Some(_) => bounds.step * STEP_GROWTH,
            None => (deliveries.saturating_mul(STEP_MS) / lasted_ms.max(1))
                .min(deliveries * 2 * STEP_GROWTH),
        };
        let step = step.max(self.least_step(ctx)).min(STEP_MAX);
        (bounds.step, bounds.reviewed_ms, bounds.deliveries) =
            (step, ctx.now_ms, self.deliveries());
        let end_of = |level| match self.ready.key_index() {
            _ if self.backlog_of(level) <= step => Seq::MAX,
            Some(_) => self.keyed_position().saturating_add(step),
            None => self.ready.seq_behind(level, step),
        };
        let mut ends = Vec::from_iter((0..bounds.ends.len()).map(end_of));
        if let Some((level, seq)) = needed
            && let Some(end) = ends.get_mut(level)
        {
            *end = (*end).max(seq.saturating_add(step));
        }
        let gap = self
            .next_gap(step, needed.map(|(_, seq)| seq))
            .map(Arc::new);
        if ends == bounds.logged && gap == bounds.logged_gap {
            return;
        }
        let replaces_gap = !bounds.gaps.is_empty();
        bounds.gaps.extend(gap.clone());
        bounds.logged_gap.clone_from(&gap);
        let is_lowered = gap.is_some() || bounds.ends.iter().zip(&ends).any(|(old, new)| new < old);
        for (in_force, new) in bounds.ends.iter_mut().zip(&ends) {
            *in_force = (*in_force).min(*new);
        }
        bounds.logged.clone_from(&ends);
        let mut notes = records::bounds(&StoredBounds {
            delivered_below: self.delivered.below,
            ends,
            gap,
        });
        if is_lowered && !self.delivered.marks.is_empty() {
            notes.extend(records::marks(&self.delivered.marks));
        }
        let log = &mut ctx.effects.bounds;
        let record = log.add(self.id, &notes);
        if replaces_gap || bounds.ends != bounds.logged {
            bounds.pending = Some(record);
            // The journal's periodic sync is early enough for a slow queue.
            log.wants_sync |= deliveries > 0 && lasted_ms < STEP_MS;
        }
    }
}
