//! The queue of a delayed exchange: it hands each message to the node, as a dead letter, when the
//! message is due.
//!
//! A message waits in a lane, which is a FIFO on disk, for most of its delay. It is then parked for
//! the rest. If too many are parked, the one that is due last leaves early, and the node enqueues it
//! again in the lane of its remaining delay.

use super::expiry::Quota;
use super::{Ctx, Queue};
use crate::delay::LANE_MAX;
use crate::ready::Hot;
use crate::{DeadReason, GetResult, Message, Seq, Store, StoreError};

/// The memory of a delay queue's parked messages.
const PARKED_BYTES_MAX: usize = 8 << 20;
/// The same while the node exceeds its memory budget.
const PARKED_BYTES_MAX_TIGHT: usize = 256 << 10;

/// The times of a lane's first message. The queue remembers them, because the bodies of all first
/// messages need not fit into memory together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Front {
    seq: Seq,
    leaves_lane_ms: u64,
    due_ms: u64,
}

impl Queue {
    /// The first message of a lane. It is read only if it is new there.
    fn front(&mut self, lane: u8, ctx: &Ctx<'_>) -> Result<Option<Front>, StoreError> {
        let Some(seq) = self.ready.next_seq_of(lane) else {
            return Ok(None);
        };
        let known = self.parked.as_ref().and_then(|it| it.fronts.get(&lane));
        if let Some(front) = known.filter(|front| front.seq == seq) {
            return Ok(Some(*front));
        }
        let clock = ctx.store.clock();
        let (ready, refill, _) = self.refill(ctx.store);
        let front = ready.front_of(lane, &refill)?.and_then(|hot| {
            let message = hot.message.as_ref()?;
            Some(Front {
                seq: hot.seq,
                leaves_lane_ms: message.leaves_lane_ms(&clock, ctx.now_ms),
                due_ms: clock.due_ms(message, ctx.now_ms),
            })
        });
        let fronts = &mut self.parked.get_or_insert_default().fronts;
        fronts.extend(front.map(|front| (lane, front)));
        Ok(front)
    }

    /// Does one slice of what is due in a delay queue, and sets the timer.
    pub(super) fn run_delay_queue(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        let (now_ms, mut quota) = (ctx.now_ms, Quota::expired());
        let next_ms = loop {
            if self.holds_back(ctx) {
                // Dead letters that arrive set the timer.
                break u64::MAX;
            }
            if quota.is_over() {
                break now_ms;
            }
            match self.step(&mut quota, ctx)? {
                Some(next_ms) => break next_ms,
                None => self.count_expired(ctx),
            }
        };
        let begins_to_end = self.is_unused() && !self.is_ending();
        let next_ms = if begins_to_end { now_ms } else { next_ms };
        let at_ms = next_ms.max(now_ms.saturating_add(1));
        self.ring(at_ms.min(self.held_until_ms(now_ms)), ctx);
        Ok(())
    }

    /// Moves one message on: of those that are due or leave their lane, the one that is due first.
    /// If there is none, it returns when there will be one.
    fn step(&mut self, quota: &mut Quota, ctx: &mut Ctx<'_>) -> Result<Option<u64>, StoreError> {
        let now_ms = ctx.now_ms;
        let (mut first, mut next_ms) = (None, u64::MAX);
        for lane in 0..=LANE_MAX {
            let Some(front) = self.front(lane, ctx)? else {
                continue;
            };
            let candidate = (front.due_ms, front.seq, lane);
            match front.leaves_lane_ms {
                at_ms if at_ms > now_ms => next_ms = next_ms.min(at_ms),
                _ => first = Some(first.map_or(candidate, |other| candidate.min(other))),
            }
        }
        if let Some((.., lane)) = first {
            // Eviction may have dropped the body, or put the message back into a run.
            let (ready, refill, _) = self.refill(ctx.store);
            ready.front_of(lane, &refill)?;
        }
        let parked = self.parked.get_or_insert_default();
        let until_ms = first.map_or(now_ms, |(due_ms, ..)| due_ms.min(now_ms));
        let leaving = if let Some(hot) = parked.pop_due(until_ms) {
            quota.take(&hot);
            Some(hot)
        } else if let Some((due_ms, _, lane)) = first
            && let Some(hot) = self.ready.pop_level(lane)
        {
            quota.take(&hot);
            let bytes_max = if ctx.store.memory_tight() {
                PARKED_BYTES_MAX_TIGHT
            } else {
                PARKED_BYTES_MAX
            };
            if due_ms <= now_ms {
                Some(hot)
            } else {
                parked.insert(hot, due_ms, ctx.store);
                let is_full = parked.memory_bytes() > bytes_max;
                is_full.then(|| parked.pop_last()).flatten()
            }
        } else {
            return Ok(Some(next_ms.min(parked.first_due_ms().unwrap_or(u64::MAX))));
        };
        if let Some(hot) = leaving {
            self.discard(hot, DeadReason::Expired, ctx);
        }
        Ok(None)
    }

    /// The parked and the stuck messages that count as ready. Those of a delay queue do.
    pub(super) fn parked_ready(&self) -> (u64, u64) {
        if !self.settings.is_delay_queue() {
            return (0, 0);
        }
        let stuck = self.dead.as_ref().map(|dead| dead.stuck());
        let (stuck, bytes) = stuck.map_or((0, 0), |stuck| (stuck.messages, stuck.bytes));
        let parked = self.parked.as_ref();
        parked.map_or((stuck, bytes), |it| {
            (stuck + it.len(), bytes + it.body_bytes())
        })
    }

    /// Like [`Queue::peek_ready`], but a delay queue's stuck and parked messages come first.
    pub fn peek(
        &self,
        skip: u64,
        messages_max: usize,
        mut bytes_max: u64,
        store: &dyn Store,
    ) -> Result<Vec<GetResult>, StoreError> {
        let (count, _) = self.parked_ready();
        let parked = self.parked.iter().filter(|_| count > 0);
        let dead = self.dead.iter().filter(|_| count > 0);
        let stuck_count = dead.clone().map(|dead| dead.stuck().messages).sum();
        let to_usize = |count| usize::try_from(count).unwrap_or(usize::MAX);
        let stuck = dead.flat_map(|dead| dead.peek(to_usize(skip), self.id, store));
        let parked = parked.flat_map(|parked| parked.by_due_time());
        let parked = parked.skip(to_usize(skip.saturating_sub(stuck_count)));
        let mut found = Vec::new();
        for (hot, position) in stuck
            .chain(parked.cloned().map(Ok))
            .zip(skip.saturating_add(1)..)
        {
            let hot = &hot?;
            if found.len() >= messages_max || bytes_max == 0 {
                return Ok(found);
            }
            bytes_max = bytes_max.saturating_sub(hot.size.into());
            found.extend(self.read_parked(hot, store)?.map(|message| GetResult {
                message,
                seq: hot.seq,
                number: 0,
                redelivered: false,
                delivery_count: None,
                remaining: self.ready.messages() + count - position,
            }));
        }
        let (skip, left) = (skip.saturating_sub(count), messages_max - found.len());
        found.extend(self.peek_ready(skip, left, bytes_max, store)?);
        Ok(found)
    }

    fn read_parked(&self, hot: &Hot, store: &dyn Store) -> Result<Option<Message>, StoreError> {
        if hot.message.is_some() {
            return Ok(hot.message.clone());
        }
        let mut out = Vec::new();
        store.read(self.id, hot.seq, 1, hot.location, 1, &mut out)?;
        Ok(out.pop().map(|stored| stored.message))
    }
}
