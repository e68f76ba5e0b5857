//! Non-destructive reads of a stream.

use leveret_bytes::{Location, QueueId};

use super::{Hot, Ready, Refill};
use crate::{Run, Seq, Store, StoreError, Stored};

/// The result of a timestamp seek.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByTime {
    /// The time, milliseconds since 1970.
    pub since_ms: u64,
    /// The first message at or after that time, or one past the last message.
    pub next: Seq,
    /// The location of that message or its predecessor. Relocation may make it stale.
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
    // `near` is only a hint, because the messages may have been relocated.
    if run.passes(near) {
        match walk(near) {
            Ok(stored) if are_right(&stored) => return Ok(stored),
            Err(error) if error.is_deferred() => return Err(error),
            _ => {}
        }
    }
    let stored = walk(run.location)?;
    if are_right(&stored) {
        Ok(stored)
    } else {
        Err(StoreError(format!(
            "messages from {} of queue {} are not where the index has them (segment {}, offset {})",
            run.first,
            queue,
            run.location.segment(),
            run.location.offset()
        )))
    }
}

impl Ready {
    /// Appends a stream message to the tail, bypassing the head: consumers read it either at once
    /// from the cache or much later.
    pub fn append(&mut self, queue: QueueId, hot: Hot, store: &dyn Store) {
        self.messages += 1;
        self.bytes += u64::from(hot.size);
        let barrier = self.barrier;
        let level = self.level_mut(hot.level);
        level.push_behind(queue, hot, store, |_| barrier);
    }

    /// Reads up to `max` messages that are stored together, ascending from the first numbered
    /// `from` or higher. The result is empty if there is none. `near` is a hint: the location of an
    /// earlier message.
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
        // The head holds the oldest messages, loaded for retention checks.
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

    /// The first run that ends after `seq`, if it can be found without waiting for the disk.
    pub fn run_after(&self, seq: Seq) -> Option<Run> {
        let level = self.levels.first()?;
        let mut head = level
            .head
            .range(level.head.partition_point(|hot| hot.seq < seq)..);
        let Some(first) = head.next() else {
            return level.tail.cached_run_after(seq);
        };
        let mut run = Run::single(first.seq, first.location);
        head.all(|hot| hot.location == first.location && run.extend(hot.seq, hot.location));
        Some(run)
    }

    /// The number of messages that are numbered `seq` or higher. At most one block is read.
    pub fn count_from(&self, seq: Seq) -> u64 {
        let counts = self.parts().map(|(_, hot, tail)| {
            hot.filter(|hot| hot.seq >= seq).count() as u64 + tail.len() - tail.count_below(seq)
        });
        counts.sum()
    }

    /// The last message's number.
    pub fn last_seq(&self) -> Option<Seq> {
        let level = self.levels.first()?;
        let run = level.tail.last();
        let last = run.map(|run| run.end().saturating_sub(1));
        last.or_else(|| level.head.back().map(|hot| hot.seq))
    }
}
