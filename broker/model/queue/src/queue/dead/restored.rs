//! Hands a queue's dead letters to a checkpoint, a backup or the next leader, and takes them over.
//!
//! The log has the lines at all times. A [mark](mod@super::mark) is the lesser form: it has no
//! obstacle and no size, so a marked message is read before it joins a line.

use std::collections::VecDeque;

use leveret_bytes::Location;

use super::line::{Line, Place};
use super::{LetterState, TargetFilter, mark, marked};
use crate::account::Reason;
use crate::handover::letters::{LoggedLine, LoggedLines};
use crate::handover::records;
use crate::history::{Event, is_observed, report};
use crate::queue::{Ctx, Queue};
use crate::{QueueState, RunSet, Seq, StoreError};

/// The most marked messages that one read serves.
const READ_MAX: usize = 512;

/// Moves the messages whose numbers are in `seqs` out of `level`. Whole blocks are not read.
fn split_off(level: &mut RunSet, seqs: &RunSet) -> RunSet {
    let mut rest = std::mem::take(level);
    let mut taken = RunSet::default();
    for run in seqs.iter_from(rest.first_seq().unwrap_or(Seq::MAX)) {
        if rest.is_empty() {
            break;
        }
        rest.move_front(run.first, level);
        rest.move_front(run.end(), &mut taken);
    }
    level.append(rest);
    taken
}

/// Merges sets in pairs, so that a run moves only a few times although they interleave.
fn merged(mut sets: VecDeque<RunSet>) -> RunSet {
    let mut first = sets.pop_front().unwrap_or_default();
    while let Some(second) = sets.pop_front() {
        first.merge(second);
        sets.push_back(first);
        first = sets.pop_front().unwrap_or_default();
    }
    first
}

impl Queue {
    /// The lines with their journaled letters, or with all if they are `exported`.
    pub fn logged_lines(&self, exported: bool) -> LoggedLines {
        let lines = self.dead.iter().flat_map(|dead| &dead.lines);
        let logged = lines.map(|(state, line)| {
            let mut seqs = line.runs.clone();
            let mut size = line.size();
            if exported {
                for hot in line.unstored.values() {
                    seqs.insert(hot.seq, Location::ZERO);
                }
            } else {
                seqs = seqs.into_journaled();
                size = line.journaled;
            }
            (state.clone(), LoggedLine { seqs, size })
        });
        let logged = logged.filter(|(_, line)| !line.seqs.is_empty());
        LoggedLines(logged.collect())
    }

    /// Logs the lines whose letters have only marks, because they are older than the finalize.
    pub(super) fn log_lines(&self, ctx: &mut Ctx<'_>) {
        for record in records::lines(&self.logged_lines(false)) {
            ctx.effects.log_notes(self.id, &record);
        }
    }

    /// The marks that stand for the lines in a checkpoint, while the log cannot have those.
    pub fn line_marks(&self) -> impl Iterator<Item = (Seq, u32)> {
        let dead = self.dead.iter().filter(|_| self.settings.logs_only_marks);
        let lines = dead.flat_map(|dead| &dead.lines);
        lines.flat_map(|(state, line)| line.seqs().map(|seq| (seq, state.mark())))
    }

    /// Marks for the letters on their first attempt. A delay queue needs none, because its messages
    /// become due again.
    pub fn unlogged_marks(&self) -> impl Iterator<Item = (Seq, u32)> {
        let dead = self.dead.iter().filter(|_| !self.settings.is_delay_queue());
        let attempts = dead.flat_map(|dead| dead.in_flight.values());
        let unfiled = attempts.filter(|attempt| attempt.line.is_none());
        unfiled.map(|attempt| {
            (
                attempt.hot.seq,
                mark(attempt.reason, TargetFilter::default()),
            )
        })
    }

    /// The number after the letters that a target may get a second time from the next leader.
    pub fn doubted_letters_end(&self) -> Seq {
        let Some(dead) = &self.dead else { return 0 };
        let only_marks = self.settings.logs_only_marks;
        let lines = dead.lines.iter();
        let partial = lines.filter(|(state, _)| only_marks && state.progress.lacking.is_set());
        let in_flight = dead.in_flight.values().map(|attempt| attempt.hot.seq);
        let seqs = in_flight.chain(partial.flat_map(|(_, line)| line.seqs()));
        seqs.max().map_or(0, |seq| seq.saturating_add(1))
    }

    /// Takes the letters of `lines` out of a restored state. Returns their number.
    pub fn adopt_lines(&mut self, lines: LoggedLines, state: &mut QueueState) -> u64 {
        let mut count = 0;
        for (letter_state, LoggedLine { seqs, mut size }) in lines.0 {
            let levels = state.levels.iter_mut();
            let runs = merged(levels.map(|level| split_off(level, &seqs)).collect());
            if runs.is_empty() {
                continue;
            }
            if is_observed() {
                for seq in runs.ranges().flatten() {
                    report(self.id, || {
                        Event::Discarded(seq, letter_state.reason.into())
                    });
                }
            }
            // The sizes of messages that were lost to damage are estimates.
            size.bodies = match state.messages() {
                0 => state.bytes,
                _ => size.bodies.min(state.bytes),
            };
            state.bytes -= size.bodies;
            count += runs.len();
            let dead = self.dead.get_or_insert_default();
            let last = runs.last().map(|run| Place::of(run.end() - 1));
            dead.last_place = dead.last_place.max(last);
            let line = Line::inherited(&letter_state, runs, size);
            dead.lines.insert(letter_state, line);
        }
        count
    }

    /// Frees the deduplication keys of the adopted letters, which may come back to this queue.
    pub fn release_letter_keys(&mut self) {
        if let Some((dead, keys)) = self.dead.as_ref().zip(self.keys.as_mut()) {
            dead.runs().for_each(|runs| keys.release(runs.ranges()));
        }
    }

    /// Makes the next run take these newest ready messages out as dead letters. `marks` ascend.
    pub fn append_marks(&mut self, marks: &[(Seq, u32)]) {
        if !marks.is_empty() {
            let dead = self.dead.get_or_insert_default();
            dead.marked.splice(..0, marks.iter().rev().copied());
            dead.marked_bytes_max = self.ready.bytes();
        }
    }

    /// Whether the ready list still has restored dead letters, which consumers must not receive.
    #[inline]
    pub fn has_marks(&self) -> bool {
        self.dead
            .as_ref()
            .is_some_and(|dead| !dead.marked.is_empty())
    }

    /// The restored dead letters from number `first` on that are still in the ready list although
    /// they do not count towards a limit, and an upper bound on their bytes.
    pub(in crate::queue) fn uncounted_marks(&self, first: Seq) -> (u64, u64) {
        match &self.dead {
            Some(dead) if self.has_marks() && !self.settings.counts_stuck() => {
                let count = dead.marked.partition_point(|(seq, _)| *seq >= first);
                (count as u64, dead.marked_bytes_max.min(self.ready.bytes()))
            }
            _ => (0, 0),
        }
    }

    /// Moves the marked messages from the ready list into lines.
    pub(in crate::queue) fn take_marked(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        let mut loaded = 0..0;
        while let Some(dead) = &self.dead
            && let Some(&(seq, mark)) = dead.marked.last()
        {
            if !loaded.contains(&seq) {
                let next = dead.marked.iter().rev().zip(seq..).take(READ_MAX);
                let adjacent = next.take_while(|((marked, _), seq)| marked == seq);
                loaded = seq..seq + adjacent.count() as u64;
                let (ready, refill, _) = self.refill(ctx.store);
                ready.load(&refill, &loaded, &mut { READ_MAX })?;
            }
            let mut taken = Vec::new();
            let (ready, refill, _) = self.refill(ctx.store);
            ready.take(&refill, seq, seq.saturating_add(1), &|_| true, &mut taken)?;
            self.dead.get_or_insert_default().marked.pop();
            let Some((reason, mut hot)) = marked(mark).zip(taken.pop()) else {
                continue;
            };
            // Only a malformed entry repeats a number.
            for repeated in &taken {
                self.leave(repeated, Reason::Damaged, ctx);
            }
            report(self.id, || Event::Discarded(seq, reason.into()));
            self.release_key(seq, false, ctx);
            if let Some(keys) = &mut self.keys {
                keys.release_one(seq);
            }
            hot.returns = mark;
            let state = LetterState::untried(reason, TargetFilter::of(mark));
            let place = self.dead.get_or_insert_default().next_place(seq);
            self.file(hot, place, &state, ctx).is_inherited = true;
        }
        Ok(())
    }
}
