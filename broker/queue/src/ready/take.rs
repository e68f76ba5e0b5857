//! Takes ready messages out by their numbers, for a consumer that reattaches or a resent settle.

use std::collections::VecDeque;

use super::{Hot, Level, REFILL_MESSAGES, Ready, Refill};
use crate::{Seq, StoreError};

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
    /// Takes the messages with numbers in `first..end` out; of those in memory, only what `may_take` allows.
    fn take(
        &mut self,
        ctx: &Refill<'_>,
        level: u8,
        mut first: Seq,
        end: Seq,
        may_take: &dyn Fn(&Hot) -> bool,
        out: &mut Vec<Hot>,
    ) -> Result<(), StoreError> {
        let before = out.len();
        take_from(&mut self.head, first, end, may_take, out);
        let taken = out.iter().skip(before);
        self.head_bytes -= taken.map(|hot| u64::from(hot.size)).sum::<u64>();
        let beside = self.beside.range(first..end.max(first));
        let beside = beside.filter(|(_, hot)| may_take(hot));
        let seqs: Vec<Seq> = beside.map(|(seq, _)| *seq).collect();
        out.extend(seqs.iter().filter_map(|seq| self.beside.remove(seq)));
        take_from(&mut self.late, first, end, may_take, out);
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
    /// Takes waiting messages with numbers in `first..end` out; of those in memory, only what `may_take` allows. On an error `out`
    /// has what was taken before.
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
            result = result.and_then(|()| level.take(ctx, i as u8, first, end, may_take, out));
        }
        let taken = out.get(before..).unwrap_or_default();
        self.messages -= taken.len() as u64;
        let bytes: u64 = taken.iter().map(|hot| u64::from(hot.size)).sum();
        self.bytes = self.bytes.saturating_sub(bytes);
        result
    }
}
