//! Waiting dead letters as a part of their queue's backlog: their counts, their place on disk, and
//! their removal by a request or by the length limit.

use leveret_bytes::{Location, QueueId};

use super::Dead;
use super::line::{Line, Reader};
use crate::account::Reason;
use crate::handover::letters::{LetterState, Size};
use crate::history::{Event, Hold, report, report_hold};
use crate::listing::{Listing, Pick, State};
use crate::queue::expiry::Quota;
use crate::queue::length::Length;
use crate::queue::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, Message, Obstacle, Overflow, Run, RunSet, Seq};
use crate::{Store, StoreError};

/// The stuck letters of a queue that have the same history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StuckLetters {
    /// Why they have left the queue.
    pub reason: DeadReason,
    /// Their first obstacle.
    pub cause: Obstacle,
    /// Their number.
    pub messages: u64,
    /// Their stored size.
    pub stored_bytes: u64,
}

fn length_of<'a>(lines: impl Iterator<Item = &'a Line>) -> Length {
    let lengths = lines.map(|line| Length::of((line.len(), line.size().bodies)));
    lengths.fold(Length::default(), Length::plus)
}

impl Dead {
    /// All letters.
    pub fn length(&self) -> Length {
        length_of(self.lines.values()).plus(Length::of(self.unfiled))
    }

    /// The stuck letters.
    pub fn stuck(&self) -> Length {
        length_of(self.stuck_lines().map(|(_, line)| line))
    }

    fn stuck_lines(&self) -> impl Iterator<Item = (&LetterState, &Line)> {
        let lines = self.lines.iter().map(|(state, line)| (&**state, line));
        lines.filter(|(state, _)| !state.obstacles.is_empty())
    }

    pub fn stuck_letters(&self) -> impl Iterator<Item = StuckLetters> {
        self.stuck_lines().map(|(state, line)| StuckLetters {
            reason: state.reason,
            cause: state.obstacles[0],
            messages: line.len(),
            stored_bytes: line.size().bodies + line.size().overhead,
        })
    }

    /// The number of the oldest stuck letter.
    pub fn first_stuck(&self) -> Option<Seq> {
        self.stuck_lines()
            .filter_map(|(_, line)| line.first_seq())
            .min()
    }

    /// Reads the stuck letters after the first `skip`, line by line.
    pub fn peek(
        &self,
        skip: usize,
        queue: QueueId,
        store: &dyn Store,
    ) -> impl Iterator<Item = Result<Hot, StoreError>> {
        let mut reader = Reader::default();
        let lines = self.stuck_lines();
        let letters = lines.flat_map(|(_, line)| line.seqs().map(move |seq| (line, seq)));
        letters
            .skip(skip)
            .map(move |(line, seq)| line.read(seq, &mut reader, queue, store))
    }

    /// The letters that are in no line.
    pub fn unfiled(&self) -> impl Iterator<Item = &Hot> {
        let unfiled = self
            .in_flight
            .values()
            .filter(|attempt| attempt.line.is_none());
        unfiled.map(|attempt| &attempt.hot)
    }

    /// The letters that are in no run.
    pub fn hot(&self) -> impl Iterator<Item = &Hot> {
        let unstored = self.lines.values().flat_map(|line| line.unstored.values());
        self.unfiled().chain(unstored)
    }

    /// The other letters.
    pub fn runs(&self) -> impl Iterator<Item = &RunSet> {
        self.lines.values().map(|line| &line.runs)
    }

    /// The size of the lines' letters in the journal, and of their transient ones.
    pub fn filed_sizes(&self) -> (Size, Size) {
        self.lines
            .values()
            .fold(Default::default(), |(journaled, transient), line| {
                (
                    line.journaled.plus(journaled),
                    line.transient.plus(transient),
                )
            })
    }

    pub fn is_filed(&self, seq: Seq) -> bool {
        self.lines.values().any(|line| line.contains(seq))
    }

    pub fn is_stuck(&self, seq: Seq) -> bool {
        self.stuck_lines().any(|(_, line)| line.contains(seq))
    }

    /// Keeps the stuck letters among `picks` for `job`, in place of its earlier ones. Returns `false`
    /// if one is in flight, or another job has stuck letters.
    pub fn reserve(&mut self, job: u64, picks: &[Pick], until_ms: u64, now_ms: u64) -> bool {
        self.unreserve(job);
        if !picks.iter().any(|pick| self.is_stuck(pick.seq)) {
            return true;
        }
        if self
            .reservation
            .is_some_and(|(_, other_ms)| other_ms > now_ms)
        {
            return false;
        }
        // No further retry starts, so the letters in flight have come back at the job's next attempt.
        self.reservation = Some((job, until_ms));
        !picks.iter().any(|pick| self.in_flight.contains(pick.seq))
    }

    pub fn unreserve(&mut self, job: u64) {
        self.reservation.take_if(|(holder, _)| *holder == job);
    }

    pub fn list(&self, listing: &mut Listing) {
        let start = listing.seqs().start;
        for (state, line) in self.stuck_lines() {
            let state = State::Stuck {
                reason: state.reason,
                cause: state.obstacles[0],
            };
            listing.add_runs(line.runs.iter_from(start), state);
            listing.add_ascending(line.unstored.values_from(start), state);
        }
    }

    /// Updates the location of a relocated message. Returns whether it is a letter.
    pub fn relocate(&mut self, seq: Seq, to: Location, barrier: Location) -> bool {
        let attempt = self.in_flight.get_mut(seq);
        let is_in_flight = attempt.map(|attempt| attempt.hot.moved(to)).is_some();
        let mut lines = self.lines.values_mut();
        lines.any(|line| line.relocate(seq, to, barrier)) || is_in_flight
    }

    /// Records that a transient message, which counts with this overhead, is in the journal now.
    pub fn note_journaled(&mut self, seq: Seq, message: &Message, overhead: u64) {
        let bodies = message.body_len().into();
        if let Some(line) = self.lines.values_mut().find(|line| line.contains(seq)) {
            line.transient = line.transient.minus(Size { bodies, overhead });
            line.journaled = line.journaled.plus(Size { bodies, overhead });
        }
    }

    /// Removes a run of one line without reading it. Returns whether a line had it.
    pub fn remove_unread(&mut self, run: Run, size: Size) -> bool {
        let found = self
            .lines
            .iter()
            .find(|(_, line)| line.runs.contains(run.first));
        let Some((state, line)) = found else {
            return false;
        };
        let state = state.clone();
        let in_flight = line.in_flight().into_iter();
        for seq in in_flight.filter(|seq| (run.first..run.end()).contains(seq)) {
            self.end_attempt(seq);
        }
        self.unfile(&state, run, size);
        true
    }

    /// See [`crate::Machine::take_dropped_letters`].
    pub fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }
}

impl Queue {
    /// The dead letters that have not reached all their targets.
    pub fn letters(&self) -> Length {
        self.dead
            .as_ref()
            .map_or(Length::default(), |dead| dead.length())
    }

    /// Removes a letter of a line, unless it is in flight.
    pub(super) fn remove_letter(
        &mut self,
        seq: Seq,
        reason: Reason,
        reader: &mut Reader,
        ctx: &mut Ctx<'_>,
    ) -> Result<(), StoreError> {
        if let Some(dead) = self
            .dead
            .as_ref()
            .filter(|dead| !dead.in_flight.contains(seq))
            && let Some((state, line)) = dead.lines.iter().find(|(_, line)| line.contains(seq))
        {
            let hot = line.read(seq, reader, self.id, ctx.store)?;
            self.settle_letter(&hot, Some(&state.clone()), reason, ctx);
        }
        Ok(())
    }

    /// Removes the waiting letters among the ascending `picks`. Returns `false` if the call must be
    /// repeated, because one is being retried or has to be read from the disk.
    pub(in crate::queue) fn remove_stuck(
        &mut self,
        picks: &[Pick],
        reason: Reason,
        ctx: &mut Ctx<'_>,
    ) -> bool {
        let (result, _) = self.bounded(ctx, |queue, ctx| {
            let mut reader = Reader::default();
            let mut is_done = true;
            for &Pick { seq, .. } in picks {
                let Some(dead) = queue.dead.as_ref().filter(|dead| dead.is_filed(seq)) else {
                    continue;
                };
                is_done &= !dead.in_flight.contains(seq);
                // A new leader's batch returns if it is not committed.
                report_hold([queue.id], Hold::Reserved(seq));
                queue.remove_letter(seq, reason, &mut reader, ctx)?;
            }
            Ok::<_, StoreError>(is_done)
        });
        self.follow_letter(ctx);
        result.unwrap_or_else(|error| {
            if !error.is_deferred() {
                ctx.effects.failure.get_or_insert(error);
            }
            false
        })
    }

    /// Returns a delay queue's due messages that are not in flight to its ready list, for a purge.
    pub(in crate::queue) fn put_back_due(&mut self) {
        let Some(dead) = self
            .dead
            .as_mut()
            .filter(|_| self.settings.is_delay_queue())
        else {
            return;
        };
        for mut line in std::mem::take(&mut dead.lines).into_values() {
            for seq in line.in_flight() {
                let Some(attempt) = dead.in_flight.get_mut(seq) else {
                    continue;
                };
                let bodies = attempt.hot.size.into();
                line.remove(
                    Run::single(seq, attempt.hot.location),
                    Size {
                        bodies,
                        overhead: 0,
                    },
                );
                attempt.line = None;
                dead.unfiled = (dead.unfiled.0 + 1, dead.unfiled.1 + bodies);
            }
            let bytes = self.ready.bytes() + line.size().bodies;
            self.ready
                .put_all_back(line.unstored.values().cloned().collect());
            self.ready.restore(0, line.runs);
            self.ready.set_bytes(bytes);
        }
    }

    /// The stuck letters that count towards the length limit.
    pub(in crate::queue) fn letters_in_length(&self) -> Length {
        let dead = self.dead.as_ref().filter(|_| self.settings.counts_stuck());
        dead.map_or(Length::default(), |dead| dead.stuck())
    }

    /// The oldest overflowed letter, while a `drop-head` queue has more stuck ones than its limit.
    /// A letter that waits for the broker does not count.
    pub(super) fn excess_overflowed(&self) -> Option<Seq> {
        let settings = &self.settings;
        let is_bounded = settings.overflow == Overflow::DropHead && !settings.says_at_least_once;
        let dead = self
            .dead
            .as_ref()
            .filter(|_| is_bounded && self.has_length_limit())?;
        if dead.reservation.is_some() {
            return None;
        }
        let overflowed = || {
            dead.stuck_lines().filter_map(|(state, line)| {
                let waits = state.obstacles.iter().any(|each| each.is_own_delay());
                let is_own = state.reason == DeadReason::MaxLen && !state.is_taken_over;
                (is_own && !waits).then_some(line)
            })
        };
        let oldest = overflowed().filter_map(Line::first_seq).min()?;
        let is_over = length_of(overflowed()).exceeds(self.limit());
        (is_over && !dead.in_flight.contains(oldest)).then_some(oldest)
    }

    /// Drops one slice of the letters of [`Queue::excess_overflowed`].
    pub(super) fn drop_overflowed(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        let mut reader = Reader::default();
        for _ in 0..Quota::BACKLOG_MESSAGES {
            let Some(seq) = self.excess_overflowed() else {
                return Ok(());
            };
            report(self.id, || Event::GaveWay(seq));
            self.remove_letter(seq, Reason::MaxLen, &mut reader, ctx)?;
            self.dead.get_or_insert_default().dropped += 1;
        }
        self.ring(ctx.now_ms.saturating_add(1), ctx);
        Ok(())
    }
}
