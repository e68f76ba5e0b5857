//! Reading a stream: its messages stay where they are.

use super::{Hot, REFILL_GROWTH, REFILL_MESSAGES, Ready, Refill};
use crate::{Location, QueueId, Run, Seq, Store, StoreError, Stored};

/// Where a stream goes on from a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByTime {
    /// The time, milliseconds since 1970.
    pub since_ms: u64,
    /// The first message that came then or later, or the number behind the last one.
    pub next: Seq,
    /// Where that message is, or the one before it. It may have moved.
    pub near: Location,
}

/// Reads messages from a run's front, at least one and at most `max`. `near` is the record of an
/// earlier message, from which the walk may be shorter.
pub(crate) fn read_run(
    store: &dyn Store,
    queue: QueueId,
    run: &Run,
    near: Location,
    max: u32,
) -> Result<Vec<Stored>, StoreError> {
    let count = run.count.min(max);
    let walk = |from: Location| {
        let mut stored = Vec::with_capacity(count as usize);
        let walked = store.read(queue, run.first, count, from, count as usize, &mut stored);
        walked.map(|()| stored)
    };
    let are_right = |stored: &[Stored]| {
        !stored.is_empty() && stored.iter().zip(run.first..).all(|(s, n)| s.seq == n)
    };
    // They may have moved since, so it need not be right.
    if run.passes(near)
        && let Ok(stored) = walk(near)
        && are_right(&stored)
    {
        return Ok(stored);
    }
    let stored = walk(run.location)?;
    match are_right(&stored) {
        true => Ok(stored),
        false => Err(StoreError(format!(
            "messages from {} of queue {} are not where the index has them (segment {}, offset {})",
            run.first,
            queue,
            run.location.segment(),
            run.location.offset()
        ))),
    }
}

impl Ready {
    /// Adds a message behind all others, but none to those in memory: consumers get it before, or much later.
    pub fn append(&mut self, queue: QueueId, hot: Hot, store: &dyn Store) {
        self.messages += 1;
        self.bytes += u64::from(hot.size);
        let barrier = self.barrier;
        let level = self.level_mut(hot.level);
        level.push_behind(queue, hot, store, barrier);
    }

    /// Messages with numbers from `from` on, ascending: the first of them, and at most `max` that lie with it; nothing if there are none. `near`: where one
    /// was that comes before them.
    pub fn slice(
        &self,
        refill: &Refill<'_>,
        from: Seq,
        near: Location,
        max: u32,
    ) -> Result<Vec<Stored>, StoreError> {
        let Some(level) = self.levels.first() else {
            return Ok(Vec::new());
        };
        // The oldest ones, which are looked at to see whether they are to go.
        let at = level.head.partition_point(|hot| hot.seq < from);
        let with_body = |hot: &Hot| {
            Some(Stored {
                seq: hot.seq,
                message: hot.message.clone()?,
                location: hot.location,
            })
        };
        let here = level.head.range(at..).map_while(with_body);
        let here: Vec<Stored> = here.take(max as usize).collect();
        if !here.is_empty() {
            return Ok(here);
        }
        let run = match level.head.get(at) {
            Some(hot) => Some(Run {
                first: hot.seq,
                location: hot.location,
                count: 1,
                span: 0,
            }),
            None => level.tail.first_in(from, Seq::MAX),
        };
        run.map_or(Ok(Vec::new()), |run| {
            read_run(refill.store, refill.queue, &run, near, max)
        })
    }

    /// The last message's number.
    pub fn last_seq(&self) -> Option<Seq> {
        let level = self.levels.first()?;
        let run = level.tail.runs().next_back();
        let last = run.map(|run| run.end().saturating_sub(1));
        last.or_else(|| level.head.back().map(|hot| hot.seq))
    }

    /// Looks for the first message that came at `since_ms` or later. `known`: what was found for another time.
    pub fn since(
        &self,
        refill: &Refill<'_>,
        since_ms: u64,
        known: Option<ByTime>,
    ) -> Result<ByTime, StoreError> {
        let known = known.filter(|known| known.since_ms <= since_ms);
        let mut found = ByTime {
            since_ms,
            next: known.map_or(1, |known| known.next),
            near: known.map_or(Location::NONE, |known| known.near),
        };
        let Some(level) = self.levels.first() else {
            return Ok(found);
        };
        // In the last run that begins before that time, or at the beginning of the next one.
        let (mut low, mut high) = (0_usize, level.tail.runs().len());
        while low < high {
            let middle = low.midpoint(high);
            let Some(run) = level.tail.runs().nth(middle) else {
                break;
            };
            let first = self.slice(refill, run.first, Location::NONE, 1)?;
            let is_before = first
                .first()
                .is_some_and(|s| s.message.time_ms() < since_ms);
            if !is_before {
                high = middle;
                continue;
            }
            low = middle + 1;
            if run.first > found.next {
                (found.next, found.near) = (run.first, Location::NONE);
            }
        }
        let mut max = 1;
        loop {
            let stored = self.slice(refill, found.next, found.near, max)?;
            if stored.is_empty() {
                return Ok(found);
            }
            for Stored {
                seq,
                message,
                location,
            } in stored
            {
                found.near = location;
                if message.time_ms() >= since_ms {
                    found.next = seq;
                    return Ok(found);
                }
                found.next = seq.saturating_add(1);
            }
            max = (max * REFILL_GROWTH).min(REFILL_MESSAGES);
        }
    }
}
