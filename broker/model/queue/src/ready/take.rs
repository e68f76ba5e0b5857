//! Takes ready messages out by their numbers, for a consumer that reattaches or a resent settle.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Hot, Level, REFILL_MESSAGES, Ready, Refill};
use crate::{Run, Seq, StoreError};

/// The least that one read takes from the budget of [`Ready::load`]. Finding a single message and
/// splitting its run costs as much as loading many neighbours.
const READ_COST_MIN: usize = 16;

/// Takes messages out of an ascending list.
fn take_from(
    list: &mut VecDeque<Hot>,
    first: Seq,
    end: Seq,
    may_take: &dyn Fn(&Hot) -> bool,
    out: &mut Vec<Hot>,
) {
    let from = list.partition_point(|hot| hot.seq < first);
    let to = list.partition_point(|hot| hot.seq < end);
    if from >= to {
        return;
    }
    let (taken, left): (Vec<Hot>, Vec<Hot>) = list.drain(from..to).partition(|hot| may_take(hot));
    out.extend(taken);
    for hot in left.into_iter().rev() {
        list.insert(from, hot);
    }
}

impl Level {
    /// Removes the messages in `first..end` that are in memory and pass `may_take`.
    fn take_loaded(
        &mut self,
        first: Seq,
        end: Seq,
        may_take: &dyn Fn(&Hot) -> bool,
        out: &mut Vec<Hot>,
    ) {
        let before = out.len();
        take_from(&mut self.head, first, end, may_take, out);
        let taken = out.iter().skip(before);
        self.head_bytes -= taken.map(|hot| u64::from(hot.size)).sum::<u64>();
        let beside = self
            .beside
            .values_from(first)
            .take_while(|hot| hot.seq < end);
        let seqs = Vec::from_iter(beside.filter(|hot| may_take(hot)).map(|hot| hot.seq));
        out.extend(seqs.iter().filter_map(|seq| self.beside.remove(*seq)));
        take_from(&mut self.late, first, end, may_take, out);
    }

    /// Reads and removes the messages in `first..end` that only a run has.
    fn take_stored(
        &mut self,
        ctx: &Refill<'_>,
        level: u8,
        mut first: Seq,
        end: Seq,
        out: &mut Vec<Hot>,
    ) -> Result<(), StoreError> {
        while let Some(run) = self.tail.first_in(first, end) {
            let stored = self.read_run(ctx, &run, REFILL_MESSAGES)?;
            self.tail.remove(run.first, stored.len() as u32);
            first = run.first + stored.len() as u64;
            out.extend(stored.into_iter().map(|s| ctx.hot(s, level)));
        }
        Ok(())
    }
}

impl Ready {
    /// Reads the messages in `seqs` that only a run has, and tracks them one by one without their
    /// bodies, so that [`Ready::take`] reads nothing. Each message counts against `budget`. Returns
    /// `false` if that is used up first.
    pub fn load(
        &mut self,
        refill: &Refill<'_>,
        seqs: &Range<Seq>,
        budget: &mut usize,
    ) -> Result<bool, StoreError> {
        for (at, level) in self.levels.iter_mut().enumerate() {
            while let Some(run) = level.tail.first_in(seqs.start, seqs.end) {
                if *budget == 0 {
                    return Ok(false);
                }
                let stored = level.read_run(refill, &run, REFILL_MESSAGES)?;
                level.tail.remove(run.first, stored.len() as u32);
                *budget = budget.saturating_sub(stored.len().max(READ_COST_MIN));
                for stored in stored {
                    let mut hot = refill.hot(stored, at as u8);
                    hot.message.take_if(|_| hot.location.is_some());
                    level.beside.insert(hot.seq, hot);
                }
            }
        }
        Ok(true)
    }

    /// The next runs that [`Ready::load`] reads for `seqs`.
    pub fn runs_to_load(&self, seqs: &Range<Seq>) -> Vec<Run> {
        const RUNS_MAX: usize = 64;
        let of_levels = self.levels.iter().flat_map(|level| {
            let runs = level.tail.iter_from(seqs.start);
            runs.map_while(|run| {
                let first = run.first.max(seqs.start);
                let count = run.end().min(seqs.end).checked_sub(first)? as u32;
                (count > 0).then_some(Run {
                    first,
                    count,
                    ..run
                })
            })
        });
        of_levels.take(RUNS_MAX).collect()
    }

    /// Removes the ready messages in `first..end`. Those in memory must also pass `may_take`. After
    /// an error, `out` holds the messages removed so far.
    pub fn take(
        &mut self,
        ctx: &Refill<'_>,
        first: Seq,
        end: Seq,
        may_take: &dyn Fn(&Hot) -> bool,
        out: &mut Vec<Hot>,
    ) -> Result<(), StoreError> {
        let before = out.len();
        let mut result = Ok(());
        for (i, level) in self.levels.iter_mut().enumerate() {
            level.take_loaded(first, end, may_take, out);
            // A search of the runs decodes a whole block, even if it finds nothing.
            if (out.len() - before) as u64 >= end.saturating_sub(first) {
                break;
            }
            result = level.take_stored(ctx, i as u8, first, end, out);
            if result.is_err() {
                break;
            }
        }
        let taken = out.get(before..).unwrap_or_default();
        self.note_taken(taken);
        self.messages -= taken.len() as u64;
        let bytes: u64 = taken.iter().map(|hot| u64::from(hot.size)).sum();
        self.bytes = self.bytes.saturating_sub(bytes);
        result
    }
}
