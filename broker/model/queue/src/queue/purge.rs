//! Purging a queue, and releasing a deleted one. Neither reads a body or visits every run.

use leveret_bytes::Location;
use rustc_hash::FxHashSet;

use super::{Ctx, Queue};
use crate::account::Reason;
use crate::entry::{SETTLED_PURGED, SettledRange};
use crate::machine::{GONE_MAX, Gone};
use crate::overhead::Overhead;
use crate::ready::Hot;
use crate::{RunSet, Seq, Store};

/// The journaled messages of a purge, for a search by ascending sequence number.
struct Purged<'a> {
    /// The messages that were in memory, ascending.
    hot: Vec<Seq>,
    /// Each level's runs, with its first message that the search has not passed.
    tails: Vec<(&'a RunSet, Seq)>,
}

impl Purged<'_> {
    /// The first message at or after `from`. `from` must not decrease between calls.
    fn first_from(&mut self, from: Seq) -> Option<Seq> {
        self.tails.retain_mut(|(tail, next)| {
            if *next >= from {
                return true;
            }
            let run = tail.iter_from(from).find(|run| run.location.is_journaled());
            run.map(|run| *next = run.first.max(from)).is_some()
        });
        let hot = self.hot.get(self.hot.partition_point(|seq| *seq < from));
        self.tails
            .iter()
            .map(|(_, next)| next)
            .chain(hot)
            .min()
            .copied()
    }
}

/// Releases the messages of `tail` that are in the pager, and returns the number of the others.
fn release_paged(tail: &RunSet, store: &dyn Store) -> u64 {
    let mut journaled = 0;
    for (segment, messages) in tail.segments() {
        let location = Location(u64::from(segment) << 32);
        if location.is_journaled() {
            journaled += messages
        } else {
            store.release(location, u32::try_from(messages).unwrap_or(u32::MAX))
        }
    }
    journaled
}

/// Releases the evicted messages among `hot` that are in the pager.
fn release_evicted<'a>(hot: impl Iterator<Item = &'a Hot>, store: &dyn Store) {
    for hot in hot.filter(|hot| hot.location.is_some() && !hot.location.is_journaled()) {
        store.release(hot.location, 1);
    }
}

impl Queue {
    /// Drops all ready messages and returns their number.
    ///
    /// The log gets one range for all messages between two that stay, including the gaps that
    /// settled messages have left. Its size therefore does not depend on the backlog.
    pub fn purge_as(&mut self, reason: Reason, ctx: &mut Ctx<'_>) -> u64 {
        if let Err(error) = self.take_marked(ctx) {
            // The ready list has dead letters, which a purge keeps.
            ctx.effects.failure.get_or_insert(error);
            return 0;
        }
        self.finish_requeue(ctx);
        self.expire_reservations(u64::MAX, ctx);
        self.put_back_due();
        self.unpark_all();
        let count = self.ready.messages();
        let (hot, tails) = self.ready.drain();
        if count > 0 {
            self.reset_key_index(ctx);
        }
        let on_disk: u64 = tails.iter().map(RunSet::len).sum();
        let seqs = || {
            let in_memory = hot.iter().map(|hot| hot.seq..hot.seq + 1);
            in_memory.chain(tails.iter().flat_map(RunSet::ranges))
        };
        self.depart_all(hot.len() as u64 + on_disk, seqs(), reason);
        self.note_purged(&hot, &tails, ctx);
        if let Some(keys) = &mut self.keys {
            keys.release_purged(seqs());
        }
        release_evicted(hot.iter(), ctx.store);
        let journaled = hot.iter().filter(|hot| hot.location.is_journaled());
        let mut purged = Purged {
            hot: journaled.map(|hot| hot.seq).collect(),
            tails: Vec::new(),
        };
        purged.hot.sort_unstable();
        let mut messages = purged.hot.len() as u64;
        let mut last = purged.hot.last().copied().unwrap_or(0);
        for tail in &tails {
            let journaled = release_paged(tail, ctx.store);
            if journaled > 0 {
                messages += journaled;
                last = last.max(tail.last().map_or(0, |run| run.end() - 1));
                purged.tails.push((tail, 0));
            }
        }
        let mut held: Vec<Seq> = self.held().map(|hot| hot.seq).collect();
        held.sort_unstable();
        let sizes = self.dead.as_ref().map(|dead| dead.filed_sizes());
        let (journaled_letters, transient_letters) = sizes.unwrap_or_default();
        let held_bytes: u64 = self.held().map(|hot| u64::from(hot.size)).sum();
        let held_bytes = held_bytes + journaled_letters.bodies;
        // Only the sum of the bodies' sizes is known. A range carries less than 4 GiB of it, and
        // only if it has a live message, so the width guarantees enough such ranges.
        let mut bytes = self.journaled_bytes.saturating_sub(held_bytes);
        let range_max = u64::from(u32::MAX);
        let width = match bytes.div_ceil(range_max) {
            0 | 1 => range_max,
            ranges => (messages / ranges).clamp(1, range_max),
        };
        let mut count_after = std::mem::replace(&mut self.overhead, Overhead::NOT_STARTED);
        let with_consumers = self.consumers.iter().flat_map(|(_, c)| c.held());
        // The first range carries all of the overhead.
        let unfiled = self.dead.iter().flat_map(|dead| dead.unfiled());
        let kept = with_consumers.chain(self.parked_hot()).chain(unfiled);
        let filed = (journaled_letters.overhead, transient_letters.overhead);
        let mut overhead = count_after.keep_only(kept, filed);
        self.overhead = count_after;
        let mut from = 1;
        while let Some(first) = purged.first_from(from) {
            let next_held = held.get(held.partition_point(|seq| *seq <= first));
            let end = first.saturating_add(width).min(last.saturating_add(1));
            let letters = self
                .letter_runs()
                .filter_map(|runs| runs.first_in(first, end));
            let kept = letters.map(|run| run.first).chain(next_held.copied());
            from = kept.fold(end, Seq::min);
            let share = bytes.min(range_max);
            bytes -= share;
            let range = SettledRange {
                first,
                count: (from - first) as u32,
                bytes: share as u32,
            };
            let overhead = std::mem::take(&mut overhead);
            let journal = &mut ctx.effects.journal;
            journal.settle_with_overhead(self.id, SETTLED_PURGED, range, overhead);
        }
        let filed: u64 = self.letter_runs().map(RunSet::journaled_len).sum();
        self.journaled_messages = held.len() as u64 + filed;
        self.journaled_bytes = held_bytes;
        if let Some(amendments) = self.amendments.take() {
            let with_consumers = self.consumers.iter().flat_map(|(_, c)| c.held());
            let live = with_consumers.chain(self.aside()).map(|hot| hot.seq);
            let live: FxHashSet<Seq> = live.collect();
            let is_filed = |seq| self.dead.as_ref().is_some_and(|dead| dead.is_filed(seq));
            self.amendments = amendments.only(|seq| live.contains(&seq) || is_filed(seq));
        }
        if !self.returns.is_empty() {
            let held: FxHashSet<Seq> = held.into_iter().collect();
            self.returns.retain(|seq, _| held.contains(seq));
        }
        self.used(ctx.now_ms);
        count
    }

    /// Reports purged messages to message tracing.
    fn note_purged(&self, hot: &[Hot], tails: &[RunSet], ctx: &mut Ctx<'_>) {
        if !ctx.effects.watched {
            return;
        }
        let runs = tails.iter().flat_map(|tail| tail.iter());
        let ranges = hot.iter().map(|hot| (hot.seq, 1));
        let ranges = ranges.chain(runs.map(|run| (run.first, run.count)));
        for (first, count) in ranges.take(GONE_MAX) {
            ctx.effects.note_gone(Gone {
                queue: self.id,
                first,
                count,
                reason: SETTLED_PURGED,
                at_ms: ctx.now_ms,
            });
        }
    }

    /// Releases the messages that are in the pager. The queue is about to be dropped.
    pub fn release_paged(&self, store: &dyn Store) {
        release_evicted(self.ready.parts().flat_map(|(_, hot, _)| hot), store);
        for runs in self.runs() {
            release_paged(runs, store);
        }
        // A stream's consumers hold copies of messages that stay in its runs.
        if self.stream.is_none() {
            release_evicted(self.consumers.iter().flat_map(|(_, c)| c.held()), store);
            release_evicted(self.aside(), store);
        }
    }
}
