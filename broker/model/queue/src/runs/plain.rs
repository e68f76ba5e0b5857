//! Operations on a short, ascending list of unpacked runs.

use std::collections::VecDeque;

use leveret_bytes::Location;

use super::Run;
use crate::Seq;

/// The position of the first run that ends after `seq`.
#[inline]
pub(super) fn position(runs: &VecDeque<Run>, seq: Seq) -> usize {
    runs.partition_point(|run| run.end() <= seq)
}

/// The first run that ends after `seq`.
pub(super) fn next_from(runs: &VecDeque<Run>, seq: Seq) -> Option<&Run> {
    runs.get(position(runs, seq))
}

/// The runs that end after `seq`.
pub(super) fn iter_from(runs: &VecDeque<Run>, seq: Seq) -> impl Iterator<Item = Run> + '_ {
    runs.range(position(runs, seq)..).copied()
}

/// Adds a message, and returns whether it was new. A run that begins before `barrier` is not
/// extended.
pub(super) fn insert(
    runs: &mut VecDeque<Run>,
    seq: Seq,
    location: Location,
    barrier: Location,
) -> bool {
    let at = position(runs, seq);
    if runs.get(at).is_some_and(|run| run.first <= seq) {
        return false;
    }
    let before = at.checked_sub(1).and_then(|at| runs.get_mut(at));
    if !before.is_some_and(|run| run.location >= barrier && run.extend(seq, location)) {
        runs.insert(at, Run::single(seq, location));
    }
    true
}

/// Makes a run begin with message `seq`, whose record is at `location`.
pub(super) fn split(runs: &mut VecDeque<Run>, seq: Seq, location: Location) {
    let at = position(runs, seq);
    let Some(run) = runs
        .get_mut(at)
        .filter(|it| it.first <= seq && it.passes(location))
    else {
        return;
    };
    let distance = location.offset() - run.location.offset();
    let rest = Run {
        first: seq,
        location,
        count: (run.end() - seq) as u32,
        span: run.span - distance,
    };
    (run.count, run.span) = (run.count - rest.count, distance);
    match run.count {
        0 => *run = rest,
        _ => runs.insert(at + 1, rest),
    }
}

/// Removes the messages in `first..end`, and returns how many there were.
#[inline]
pub(super) fn remove(runs: &mut VecDeque<Run>, first: Seq, end: Seq) -> u64 {
    let mut removed = 0;
    let mut at = position(runs, first);
    while let Some(run) = runs.get_mut(at).filter(|run| run.first < end) {
        let (from, to) = (run.first.max(first), run.end().min(end));
        removed += to - from;
        let tail = Run {
            first: to,
            count: (run.end() - to) as u32,
            ..*run
        };
        run.count = (from - run.first) as u32;
        match (run.count, tail.count) {
            (0, 0) => {
                runs.remove(at);
            }
            (0, _) => {
                *run = tail;
                break;
            }
            (_, 0) => at += 1,
            (_, _) => {
                runs.insert(at + 1, tail);
                break;
            }
        }
    }
    removed
}
