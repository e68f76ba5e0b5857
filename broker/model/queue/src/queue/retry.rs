//! Delayed retry: a requeued message is parked before it is ready again, for its queue's delay or
//! until the delivery time that its consumer has named.
//!
//! The log has its retry time beside its delivery count, rounded up to a second. The next leader, or
//! the restarted node, parks the message again before it delivers anything. Retry times are queue
//! times, in memory too.

use std::collections::BTreeMap;

use super::{Ctx, Queue};
use crate::delay::{RETRY_TIME, Retry};
use crate::ready::Hot;
use crate::{Seq, StoreError};

/// Messages that one slice parks after a restore, or makes ready.
const SLICE_MESSAGES: usize = 4096;
/// Parked messages from which deliveries pause while memory is tight.
const PARKED_MAX: u64 = 128 * 1024;

/// A retry time as the log and checkpoints have it.
pub(super) fn logged(seq: Seq, due_ms: u64) -> (Seq, u32) {
    let due_s = u32::try_from(due_ms.div_ceil(1000)).unwrap_or(u32::MAX);
    (seq | RETRY_TIME, due_s)
}

impl Queue {
    /// Parks requeued messages, and adds their retry times to `log`.
    pub(super) fn delay_retries(
        &mut self,
        held: Vec<Hot>,
        retry: Retry,
        log: &mut Vec<(Seq, u32)>,
        ctx: &Ctx<'_>,
    ) {
        let parked = self.parked.get_or_insert_default();
        let now_ms = ctx.store.clock().to_queue(ctx.now_ms);
        let is_exponential = ctx.store.dispatch_rules(self.id).is_backoff_exponential;
        for hot in held {
            let delay_ms = if is_exponential {
                retry.exponential_ms(hot.returns, hot.seq)
            } else {
                retry.delay_ms(hot.returns)
            };
            // The clock is rounded down, so a millisecond more keeps the message from being early.
            let due_ms = (now_ms + 1).saturating_add(delay_ms);
            log.extend(hot.location.is_journaled().then(|| logged(hot.seq, due_ms)));
            parked.insert(hot, due_ms, ctx.store);
        }
    }

    /// The delivery time among a message's annotations, if it is still to come. Only a queue with
    /// the rules of RabbitMQ 4.3 follows it.
    fn delivery_time_ms(&self, seq: Seq, ctx: &Ctx<'_>) -> Option<u64> {
        let amendments = self.amendments.as_ref();
        let amendment = amendments.filter(|_| self.counts_only_failures)?.get(seq)?;
        let at_ms = ctx.store.delivery_time_ms(amendment)?;
        (at_ms > ctx.now_ms).then_some(at_ms)
    }

    /// Removes the requeued messages that have a delivery time from `held`, and parks them. Adds
    /// their retry times to `log`.
    pub(super) fn await_delivery_times(
        &mut self,
        held: &mut Vec<Hot>,
        log: &mut Vec<(Seq, u32)>,
        ctx: &Ctx<'_>,
    ) {
        let mut times = Vec::new();
        let timed = held.extract_if(.., |hot| {
            let at_ms = self.delivery_time_ms(hot.seq, ctx);
            times.extend(at_ms);
            at_ms.is_some()
        });
        for (hot, at_ms) in Vec::from_iter(timed).into_iter().zip(times) {
            // Steady time is rounded down, and may be a millisecond ahead of the host's clock.
            let due_ms = ctx.store.clock().to_queue(at_ms.saturating_add(1));
            log.extend(hot.location.is_journaled().then(|| logged(hot.seq, due_ms)));
            let parked = self.parked.get_or_insert_default();
            parked.insert(hot, due_ms, ctx.store);
        }
    }

    /// Makes the due messages ready, and sets the timer for the others. Returns `false` while
    /// restored messages remain to be parked; nothing may be delivered until then.
    pub(super) fn run_retries(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        let soon_ms = ctx.now_ms.saturating_add(1);
        if !self.park_restored(ctx)? {
            self.ring(soon_ms, ctx);
            return Ok(false);
        }
        self.limit_retry_times(ctx);
        let Some(parked) = &mut self.parked else {
            return Ok(true);
        };
        let clock = ctx.store.clock();
        let due = std::iter::from_fn(|| {
            let first_ms = parked.first_due_ms();
            parked.pop_due(first_ms.filter(|ms| clock.to_steady(*ms) <= ctx.now_ms)?)
        });
        let mut due: Vec<Hot> = due.take(SLICE_MESSAGES).collect();
        match parked.first_due_ms() {
            Some(at_ms) => self.ring(clock.to_steady(at_ms).max(soon_ms), ctx),
            None => self.parked = None,
        }
        if !due.is_empty() {
            self.ready.note_requeued(&due);
            self.waiting.note_requeued(&due, ctx.now_ms);
            due.sort_unstable_by_key(|hot| hot.seq);
            self.ready.put_all_back(due);
        }
        Ok(true)
    }

    /// Ends the waits that are too long because the clock was set back. They first last for the
    /// queue's longest delay, so that none ends early if this node's clock is the wrong one. A
    /// message with a delivery time may wait for longer.
    fn limit_retry_times(&mut self, ctx: &mut Ctx<'_>) {
        let Some(parked) = &mut self.parked else {
            return;
        };
        // The log rounds a retry time up to a second.
        let longest_ms = || Some(ctx.store.retry(self.id)?.max_ms.saturating_add(1000));
        if std::mem::take(&mut parked.may_be_late) {
            parked.release_late_ms = longest_ms().map(|ms| ctx.now_ms.saturating_add(ms));
            parked.checked_from = None;
        }
        let Some(at_ms) = parked.release_late_ms else {
            return;
        };
        let now_ms = ctx.store.clock().to_queue(ctx.now_ms);
        let limit_ms = longest_ms().map_or(u64::MAX, |ms| now_ms.saturating_add(ms));
        for _ in 0..SLICE_MESSAGES {
            let last = self.parked.as_ref().and_then(|all| all.last_unchecked());
            let late = last.filter(|(due_ms, _)| *due_ms > limit_ms);
            let is_timed = late.is_some_and(|(_, seq)| self.delivery_time_ms(seq, ctx).is_some());
            let parked = self.parked.get_or_insert_default();
            let Some((_, seq)) = late else {
                parked.release_late_ms = None;
                return;
            };
            if at_ms > ctx.now_ms {
                break;
            }
            parked.checked_from = late;
            if !is_timed && let Some(hot) = parked.remove(seq) {
                parked.insert(hot, now_ms, ctx.store);
            }
        }
        self.ring(at_ms.max(ctx.now_ms.saturating_add(1)), ctx);
    }

    /// Makes the next run check the times of the parked messages.
    pub fn clock_changed(&mut self) {
        if self.settings.is_delay_queue() {
            self.unpark_all();
        } else if let Some(parked) = &mut self.parked {
            parked.may_be_late = true;
        }
    }

    /// Parks one slice of the restored messages. Returns `true` if none is left.
    fn park_restored(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        let Some(mut parked) = self.parked.take() else {
            return Ok(true);
        };
        let (mut taken, mut result) = (Vec::new(), Ok(()));
        for _ in 0..SLICE_MESSAGES {
            let Some(&(seq, due_ms)) = parked.restored.last() else {
                break;
            };
            if ctx.store.clock().to_steady(due_ms) > ctx.now_ms {
                // A message from a backup has never been delivered from this queue.
                let is_new = !self.delivered.contains(seq);
                let (ready, refill, _) = self.refill(ctx.store);
                // A message that was delivered since the restore is not claimable.
                result = ready.take(
                    &refill,
                    seq,
                    seq + 1,
                    &|hot| hot.claimable || is_new,
                    &mut taken,
                );
                for hot in taken.drain(..) {
                    parked.insert(hot, due_ms, ctx.store);
                }
                if result.is_err() {
                    break;
                }
            }
            parked.restored.pop();
        }
        let is_done = parked.restored.is_empty();
        self.parked = Some(parked);
        result.map(|()| is_done)
    }

    /// Takes over the retry times among restored delivery counts.
    pub fn restore_retries(&mut self, returns: &BTreeMap<Seq, u32>) {
        let times = returns.range(RETRY_TIME..).rev();
        let times = times.map(|(key, due_s)| (key - RETRY_TIME, u64::from(*due_s) * 1000));
        let restored: Vec<_> = times.collect();
        if !restored.is_empty() {
            let parked = self.parked.get_or_insert_default();
            (parked.restored, parked.may_be_late) = (restored, true);
        }
    }

    /// The retry times for a checkpoint, in the form of delivery counts.
    pub fn retry_times(&self) -> impl Iterator<Item = (Seq, u32)> {
        let parked = self.parked.iter();
        let parked = parked.filter(|_| !self.settings.is_delay_queue());
        let times = parked.flat_map(|it| it.due_times().chain(it.restored.iter().copied()));
        times.map(|(seq, due_ms)| logged(seq, due_ms))
    }

    /// The messages that wait for a retry, and the bytes of their bodies.
    #[inline]
    pub fn retrying(&self) -> (u64, u64) {
        match &self.parked {
            Some(parked) if !self.settings.is_delay_queue() => (parked.len(), parked.body_bytes()),
            _ => (0, 0),
        }
    }

    /// Whether deliveries pause, because their requeue would add to very many retries while memory
    /// is tight. It then sets the timer to check again.
    #[inline]
    pub(super) fn pauses_for_retries(&mut self, ctx: &mut Ctx<'_>) -> bool {
        const POLL_MS: u64 = 20;
        let pauses = self.retrying().0 >= PARKED_MAX && ctx.store.memory_tight();
        if pauses {
            self.ring(ctx.now_ms.saturating_add(POLL_MS), ctx);
        }
        pauses
    }

    /// Returns all parked messages to the ready list, for a purge or to park them again.
    pub fn unpark_all(&mut self) {
        if let Some(mut parked) = self.parked.take() {
            let mut all = Vec::new();
            parked.take(0..Seq::MAX, &mut all);
            self.ready.put_all_back(all);
        }
    }
}
