//! Reads the messages of a level's tail back into its head.

use super::level::SHIFT_MAX;
use super::{Level, Refill};
use crate::{Run, Seq, StoreError, Stored};

/// Messages read back at once.
pub(super) const REFILL_MESSAGES: u32 = 512;
/// The growth factor of successive reads. A backlog's first read is for one message, since only its
/// expiry time may be needed.
pub(super) const REFILL_GROWTH: u32 = 8;

impl Level {
    /// Reads messages from a run's front, at least one and at most `max`.
    pub(super) fn read_run(
        &mut self,
        ctx: &Refill<'_>,
        run: &Run,
        max: u32,
    ) -> Result<Vec<Stored>, StoreError> {
        let count = run.count.min(max);
        let stored = self.walk_run(ctx, run, count)?;
        if stored.is_empty() || stored.iter().zip(run.first..).any(|(s, n)| s.seq != n) {
            return Err(StoreError(format!(
                "messages {}..{} of queue {} are not where the index has them (segment {}, offset {})",
                run.first,
                run.first + u64::from(count),
                ctx.queue,
                run.location.segment() & 0x7fff_ffff,
                run.location.offset()
            )));
        }
        self.walked = stored.last().map(|last| (last.seq, last.location));
        if !run.location.is_journaled() {
            ctx.store.release(run.location, stored.len() as u32);
        }
        Ok(stored)
    }

    fn walk_run(&self, ctx: &Refill<'_>, run: &Run, count: u32) -> Result<Vec<Stored>, StoreError> {
        let mut stored = Vec::with_capacity(count as usize);
        let (first, max) = (run.first, count as usize);
        // All pieces of a split run point to its start, so first try where the previous piece
        // ended. This is only a hint, because another run's records may be there too.
        let near = self
            .walked
            .filter(|(seq, at)| *seq < first && run.passes(*at));
        if let Some((_, near)) = near {
            let found = ctx
                .store
                .read(ctx.queue, first, count, near, max, &mut stored);
            if found.is_ok() && stored.first().is_some_and(|s| s.seq == first) {
                return Ok(stored);
            }
            if found.is_err_and(|error| error.is_deferred()) {
                return Err(StoreError::deferred());
            }
            stored.clear();
        }
        ctx.store
            .read(ctx.queue, first, count, run.location, max, &mut stored)?;
        Ok(stored)
    }

    /// Makes the head hold a message with its body, unless the level is empty.
    #[inline(always)]
    pub(super) fn fill(&mut self, ctx: &Refill<'_>, level: u8) -> Result<(), StoreError> {
        if self.head.front().is_some_and(|hot| hot.message.is_some()) {
            Ok(())
        } else {
            self.read_front(ctx, level)
        }
    }

    fn read_front(&mut self, ctx: &Refill<'_>, level: u8) -> Result<(), StoreError> {
        while self.head.is_empty() {
            // Read the tail only up to the next message in `beside`.
            let next = self.beside.first_seq().unwrap_or(Seq::MAX);
            let tail_first = self.tail.first_seq().unwrap_or(Seq::MAX);
            if tail_first < next && !self.tail.is_first_cached() && ctx.store.defer() {
                return Err(StoreError::deferred());
            }
            if tail_first < next
                && let Some(run) = self.tail.first()
            {
                let refilled = (self.refilled * REFILL_GROWTH).clamp(1, REFILL_MESSAGES);
                let max = u64::from(refilled).min(next - run.first) as u32;
                let stored = self.read_run(ctx, &run, max)?;
                self.refilled = refilled;
                self.tail.take_front(stored.len() as u32);
                if let Some((_, last)) = self.walked
                    && stored.len() < run.count as usize
                {
                    self.tail.advance_front(last);
                }
                for s in stored {
                    let hot = ctx.hot(s, level);
                    self.head_bytes += u64::from(hot.size);
                    self.head.push_back(hot);
                }
            } else if !self.beside.is_empty() {
                while self.head.len() < SHIFT_MAX
                    && let Some(seq) = self.beside.first_seq().filter(|seq| *seq <= tail_first)
                    && let Some(hot) = self.beside.remove(seq)
                {
                    self.head_bytes += u64::from(hot.size);
                    self.head.push_back(hot);
                }
            } else if self.late.is_empty() {
                return Ok(());
            } else {
                self.head = std::mem::take(&mut self.late);
                self.head_bytes = self.head.iter().map(|h| u64::from(h.size)).sum();
            }
        }
        if let Some(front) = self.head.front()
            && front.message.is_none()
        {
            let (first, at) = (front.seq, front.location);
            // Also load the following messages relocated to the same record, since each read scans
            // all of it.
            let beside = self.head.iter().zip(first..).take_while(|(hot, seq)| {
                hot.seq == *seq && hot.location == at && hot.message.is_none()
            });
            let count = beside.take(REFILL_MESSAGES as usize).count();
            let mut stored = Vec::with_capacity(count);
            ctx.store
                .read(ctx.queue, first, count as u32, at, count, &mut stored)?;
            if stored.first().is_none_or(|s| s.seq != first) {
                return Err(StoreError(format!(
                    "message {first} of queue {} is not where the index has it",
                    ctx.queue
                )));
            }
            for (hot, s) in self.head.iter_mut().zip(stored) {
                if hot.seq != s.seq {
                    break;
                }
                hot.message = Some(s.message);
            }
        }
        Ok(())
    }
}
