//! The queue machine's part in handling damage: finding the messages in a damaged segment, and
//! setting aside those that have no readable copy.

use std::ops::Range;

use leveret_bytes::QueueId;

use super::{Effects, Machine};
use crate::account::Reason;
use crate::entry::{SETTLED_PURGED, SettledRange};
use crate::handover::letters::Size;
use crate::overhead::FIXED_OVERHEAD_BYTES;
use crate::queue::{Ctx, Queue};
use crate::ready::{Hot, Refill};
use crate::{Message, QueueState, Run, RunSet, Seq, Store};

/// The messages that are tracked one by one and wait to be delivered.
fn waiting(queue: &Queue) -> impl Iterator<Item = &Hot> {
    let ready = queue.ready.parts().flat_map(|(_, hot, _)| hot);
    ready.chain(queue.parked_hot())
}

/// The messages on disk that are tracked one by one, and that wait or can be written again. A
/// delivered message without a body counts once it is requeued.
fn tracked(queue: &Queue) -> impl Iterator<Item = &Hot> {
    let held = queue.consumers.iter().flat_map(|(_, c)| c.held());
    let held = held.chain(queue.dead.iter().flat_map(|dead| dead.hot()));
    let all = held
        .filter(|hot| hot.message.is_some())
        .chain(waiting(queue));
    all.filter(|hot| hot.location.is_some())
}

fn run_of(hot: &Hot) -> Run {
    Run {
        first: hot.seq,
        location: hot.location,
        count: 1,
        span: 0,
    }
}

/// Whether a message is in `segment` and in one of the sorted ranges `seqs`.
fn is_among(hot: &Hot, segment: u32, seqs: &[Range<Seq>]) -> bool {
    let range = seqs.get(seqs.partition_point(|range| range.end <= hot.seq));
    hot.location.segment() == segment && range.is_some_and(|range| range.contains(&hot.seq))
}

/// The waiting messages among `seqs` whose only copy is in `segment`: those that are tracked one by
/// one, and runs.
fn only_on_disk(queue: &Queue, segment: u32, seqs: &[Range<Seq>]) -> (Vec<Run>, Vec<Run>) {
    let hot = waiting(queue).filter(|hot| hot.message.is_none() && is_among(hot, segment, seqs));
    let mut found = Vec::new();
    for seqs in seqs {
        for runs in queue.runs() {
            let mut next = seqs.start;
            while let Some(run) = runs.first_in(next, seqs.end) {
                next = run.end();
                found.extend((run.location.segment() == segment).then_some(run));
            }
        }
    }
    (hot.map(run_of).collect(), found)
}

impl Machine {
    /// Passes each segment that holds a message to `visit`, with repeats. Segments are numbered as
    /// by [`leveret_bytes::Location::segment`].
    pub fn visit_segments(&self, visit: &mut dyn FnMut(u32)) {
        for queue in self.queues.values() {
            tracked(queue).for_each(|hot| visit(hot.location.segment()));
            let tails = queue.runs().flat_map(RunSet::segments);
            tails.for_each(|(segment, _)| visit(segment));
        }
    }

    /// The runs of live messages in one segment.
    pub fn runs_in(&self, segment: u32) -> Vec<(QueueId, Run)> {
        let mut found = Vec::new();
        for queue in self.queues.values() {
            let tails = queue
                .runs()
                .flat_map(|runs| runs.iter_in(move |id| id == segment));
            let runs = tracked(queue).map(run_of).chain(tails);
            let runs = runs.filter(|run| run.location.segment() == segment);
            found.extend(runs.map(|run| (queue.id, run)));
        }
        found
    }

    /// The messages in `segment` and in the sorted ranges `seqs` that are in memory too, in order.
    pub fn in_memory(&self, id: QueueId, segment: u32, seqs: &[Range<Seq>]) -> Vec<(Seq, Message)> {
        let hot = self.queues.get(&id).into_iter().flat_map(|q| tracked(q));
        let hot = hot.filter(|hot| is_among(hot, segment, seqs));
        let found = hot.filter_map(|hot| Some((hot.seq, hot.message.clone()?)));
        let mut found: Vec<_> = found.collect();
        found.sort_unstable_by_key(|(seq, _)| *seq);
        found
    }

    /// The messages that [`Machine::set_aside`] would remove, in order.
    pub fn only_in(&self, id: QueueId, segment: u32, seqs: &[Range<Seq>]) -> Vec<Range<Seq>> {
        let Some(queue) = self.queues.get(&id) else {
            return Vec::new();
        };
        let (hot, runs) = only_on_disk(queue, segment, seqs);
        let found = hot.iter().chain(&runs).map(|run| run.first..run.end());
        let mut found: Vec<_> = found.collect();
        found.sort_unstable_by_key(|range| range.start);
        found
    }

    /// Settles the waiting messages in the sorted ranges `seqs` whose only copy is in `segment`,
    /// without reading them. Call [`Machine::resume_all`] afterwards.
    ///
    /// Their sizes are unknown, so `bytes_max` must be an upper bound on them. The queue's byte
    /// count is then too low until the queue is empty, and is exact again from there on. The same
    /// holds for its overhead, except that journaled messages are taken to have the average.
    #[allow(clippy::too_many_arguments, reason = "three are common to all calls")]
    pub fn set_aside(
        &mut self,
        id: QueueId,
        segment: u32,
        seqs: &[Range<Seq>],
        mut bytes_max: u32,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            let (hot, runs) = only_on_disk(queue, segment, seqs);
            hot.iter().for_each(|run| drop_tracked(queue, run, ctx));
            for run in &runs {
                drop_run(queue, run, std::mem::take(&mut bytes_max), ctx);
            }
            let is_set_aside = |seq: &Seq| runs.iter().any(|r| (r.first..r.end()).contains(seq));
            queue.returns.retain(|seq, _| !is_set_aside(seq));
            let amendments = queue.amendments.take();
            queue.amendments = amendments.and_then(|all| all.only(|seq| !is_set_aside(&seq)));
            if let Some(stream) = &mut queue.stream {
                stream.forget();
            }
        });
    }

    /// Makes the timer run every queue that has messages, because some wait after a failed read.
    pub fn resume_all(&mut self, now_ms: u64) {
        for queue in self.queues.values_mut() {
            let has_messages =
                !queue.ready.is_empty() || queue.dead.is_some() || queue.parked.is_some();
            if has_messages && queue.timer_ms > now_ms {
                queue.timer_ms = now_ms;
                self.timers.push(std::cmp::Reverse((now_ms, queue.id)));
            }
        }
    }

    /// Computes all timers again, because [`Store::clock`] has changed.
    pub fn clock_changed(&mut self, now_ms: u64) {
        for queue in self.queues.values_mut() {
            queue.clock_changed();
        }
        self.resume_all(now_ms);
    }

    /// The state of a queue during replay.
    pub fn replayed(&self, id: QueueId) -> Option<&QueueState> {
        self.replay.get(&id)
    }
}

fn drop_tracked(queue: &mut Queue, run: &Run, ctx: &mut Ctx<'_>) {
    let refill = Refill {
        queue: queue.id,
        store: ctx.store,
        inherited: &queue.inherited,
        returns: &queue.returns,
    };
    let mut taken = Vec::new();
    // The message is in no run, so nothing is read and nothing can fail.
    let _ = (queue.ready).take(&refill, run.first, run.end(), &|_| true, &mut taken);
    taken.extend(queue.parked.as_mut().and_then(|it| it.remove(run.first)));
    taken.extend(queue.reserved.as_mut().and_then(|it| it.remove(run.first)));
    for hot in &taken {
        queue.leave(hot, Reason::Damaged, ctx);
    }
    if !run.location.is_journaled() {
        ctx.store.release(run.location, 1);
    }
}

fn drop_run(queue: &mut Queue, run: &Run, bytes: u32, ctx: &mut Ctx<'_>) {
    queue.depart(run.first..run.end(), Reason::Damaged);
    if let Some(keys) = &mut queue.keys {
        keys.release(std::iter::once(run.first..run.end()));
    }
    let first_counted = queue.overhead.first_seq().unwrap_or(u64::MAX);
    let counted = run.end().saturating_sub(first_counted.max(run.first));
    let overhead = if run.location.is_journaled() {
        queue.overhead.estimate(counted, queue.journaled_messages)
    } else {
        u64::from(bytes) + counted * u64::from(FIXED_OVERHEAD_BYTES)
    };
    let size = Size {
        bodies: bytes.into(),
        overhead,
    };
    if !queue
        .dead
        .as_mut()
        .is_some_and(|dead| dead.remove_unread(*run, size))
    {
        queue.ready.remove_unread(run, bytes.into());
    }
    if !run.location.is_journaled() {
        queue.overhead.remove_transient(overhead);
        return ctx.store.release(run.location, run.count);
    }
    queue.journaled_messages = queue.journaled_messages.saturating_sub(run.count.into());
    queue
        .overhead
        .remove_journaled(overhead, queue.journaled_messages);
    queue.journaled_bytes = queue.journaled_bytes.saturating_sub(bytes.into());
    let range = SettledRange {
        first: run.first,
        count: run.count,
        bytes,
    };
    let journal = &mut ctx.effects.journal;
    journal.end_range();
    journal.settle_with_overhead(queue.id, SETTLED_PURGED, range, overhead);
}
