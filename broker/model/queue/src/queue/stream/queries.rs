//! Answers the queries to one stream.

use crate::queue::{Ctx, Queue};
use crate::ready::Seek;
use crate::streams::query::{StreamAnswer, StreamQuery, StreamStats};
use crate::streams::tracking::{Change, Tracking};
use crate::{Effects, Seq, Start};

/// The most interrupted searches that a stream keeps. A forgotten one starts again.
const RESOLVING_MAX: usize = 64;

impl Queue {
    /// Returns `None` unless the queue is a stream.
    pub fn answer(&mut self, query: &StreamQuery, ctx: &mut Ctx<'_>) -> Option<StreamAnswer> {
        let stream = self.stream.as_deref_mut()?;
        let tracking = stream.tracking.as_deref();
        let offset = |name: &str| {
            StreamAnswer::Number(tracking.and_then(|all| all.offsets.get(name.as_bytes())))
        };
        let sequence = |name: &str| {
            StreamAnswer::Number(tracking.and_then(|all| all.sequences.get(name.as_bytes())))
        };
        let (answer, change) = match query {
            StreamQuery::Stats => {
                let (first, last) = (self.ready.next_seq(), self.ready.last_seq());
                return Some(StreamAnswer::Stats(StreamStats::of_seqs(
                    first,
                    last,
                    stream.end,
                    self.ready.messages(),
                )));
            }
            StreamQuery::Resolve(start) => {
                let offset = |seq: Seq| StreamAnswer::Number(Some(seq.saturating_sub(1)));
                return Some(
                    self.resolve(*start, ctx)
                        .map_or(StreamAnswer::Unfinished, offset),
                );
            }
            StreamQuery::CountFrom(offsets) => {
                let count = |offset: &u64| self.ready.count_from(offset.saturating_add(1));
                return Some(StreamAnswer::Counts(offsets.iter().map(count).collect()));
            }
            StreamQuery::Tracking => {
                let all = tracking.map(Tracking::listed);
                return Some(StreamAnswer::Tracking(Box::new(all.unwrap_or_default())));
            }
            StreamQuery::Offset(name) => return Some(offset(name)),
            StreamQuery::Sequence(name) => return Some(sequence(name)),
            StreamQuery::Publisher(name) => {
                let first = Change::Sequence(name.as_bytes(), 0);
                if first.is_refused(self.id, &stream.tracking, &mut ctx.effects.full_tables) {
                    return Some(StreamAnswer::Found(false));
                }
                return Some(sequence(name));
            }
            StreamQuery::StoreOffset(name, new) => {
                (offset(name), Some(Change::Offset(name.as_bytes(), *new)))
            }
            StreamQuery::DeleteOffset(name) => {
                (offset(name), Some(Change::NoOffset(name.as_bytes())))
            }
            StreamQuery::RaiseSequence(name, id) => {
                (sequence(name), Some(Change::Sequence(name.as_bytes(), *id)))
            }
            StreamQuery::Activate(group) => (
                StreamAnswer::Found(stream.groups.force_activation(*group)),
                None,
            ),
        };
        if let Some(change) = change {
            if change.is_refused(self.id, &stream.tracking, &mut ctx.effects.full_tables) {
                return Some(StreamAnswer::Found(false));
            }
            self.track(change, ctx.effects);
        }
        self.run(ctx);
        Some(answer)
    }

    /// Applies and logs a change of a stream's references.
    pub fn track(&mut self, change: Change<'_>, effects: &mut Effects) {
        if let Some(stream) = &mut self.stream {
            let records = change.admit(&mut stream.tracking);
            effects.log_notes(self.id, &records);
        }
    }

    /// Continues the numbers of a restored stream at its floor.
    pub fn apply_floor(&mut self) {
        if let Some(stream) = &mut self.stream
            && let Some(tracking) = stream
                .tracking
                .as_ref()
                .filter(|tracking| tracking.floor > self.next_seq)
        {
            self.next_seq = tracking.floor;
            if self.admitted.0 == 0 {
                stream.end = self.next_seq;
            }
        }
    }

    /// The number at which a consumer would start, or `None` while the search waits for the disk.
    fn resolve(&mut self, start: Start, ctx: &mut Ctx<'_>) -> Option<Seq> {
        let end = self.stream.as_ref()?.end;
        let seq = match start {
            Start::First => 0,
            Start::Last => self.ready.last_seq().unwrap_or(end),
            Start::Next => end,
            Start::From(seq) => seq,
            Start::After(seq) => seq.saturating_add(1),
            Start::Since(since_ms) => self.first_since(since_ms, ctx)?,
        };
        Some(seq.max(self.ready.next_seq().unwrap_or(end)).min(end))
    }

    fn first_since(&mut self, since_ms: u64, ctx: &mut Ctx<'_>) -> Option<Seq> {
        let stream = self.stream.as_mut()?;
        let begun = stream
            .resolving
            .iter()
            .position(|seek| seek.found.since_ms == since_ms);
        let begun = begun.and_then(|at| stream.resolving.remove(at));
        let mut seek = begun.unwrap_or_else(|| Seek::new(since_ms, stream.by_time));
        let (result, _) = self.bounded(ctx, |queue, ctx| {
            let (ready, refill, _) = queue.refill(ctx.store);
            ready.seek(&refill, &mut seek)
        });
        let Err(error) = result else {
            return Some(seek.found.next);
        };
        if !error.is_deferred() {
            ctx.effects.failure.get_or_insert(error);
        }
        let resolving = &mut self.stream.as_mut()?.resolving;
        if resolving.len() >= RESOLVING_MAX {
            resolving.pop_front();
        }
        resolving.push_back(seek);
        None
    }
}
