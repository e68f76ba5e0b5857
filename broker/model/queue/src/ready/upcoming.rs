//! The messages that a queue will read next, for read-ahead.

use super::Ready;
use crate::{Run, Seq};

/// The maximum number of runs in a result, apart from those that share a record with the previous.
const RUNS_MAX: usize = 256;
/// The maximum number of runs and single messages that are examined, apart from skipped ones.
const EXAMINED_MAX: usize = 2048;

/// Collects runs up to a number of messages.
struct Collector {
    skip: u64,
    left: u64,
    examined: usize,
    runs: Vec<Run>,
}

impl Collector {
    /// Adds messages, or only counts them if they are in memory. Returns `false` when full.
    fn add(&mut self, mut run: Run, is_on_disk: bool) -> bool {
        let skipped = self.skip.min(u64::from(run.count));
        self.skip -= skipped;
        run.first += skipped;
        run.count = (u64::from(run.count) - skipped).min(self.left) as u32;
        self.left -= u64::from(run.count);
        let is_covered = |last: &Run| run.span == 0 && last.location == run.location;
        if is_on_disk && run.count > 0 && !self.runs.last().is_some_and(is_covered) {
            self.runs.push(run);
        }
        self.examined += usize::from(run.count > 0);
        self.left > 0 && self.runs.len() < RUNS_MAX && self.examined < EXAMINED_MAX
    }
}

impl Ready {
    /// The runs to read for the next `messages` messages after the first `skip`, about in the order
    /// of delivery. Of several runs within one record only the first is included.
    pub fn upcoming(&self, skip: u64, messages: u64) -> Vec<Run> {
        let mut collector = Collector {
            skip,
            left: messages,
            examined: 0,
            runs: Vec::new(),
        };
        for level in self.levels.iter().rev() {
            let head = level.head.iter().map(|hot| {
                let run = Run {
                    first: hot.seq,
                    location: hot.location,
                    count: 1,
                    span: 0,
                };
                (run, hot.message.is_none())
            });
            let mut runs = head.chain(level.tail.iter_cached().map(|run| (run, true)));
            if !runs.all(|(run, is_on_disk)| collector.add(run, is_on_disk)) {
                break;
            }
        }
        collector.runs
    }

    /// The runs of a stream that start after number `seq`, up to `messages` messages.
    pub fn runs_after(&self, seq: Seq, messages: u64) -> Vec<Run> {
        let mut collector = Collector {
            skip: 0,
            left: messages,
            examined: 0,
            runs: Vec::new(),
        };
        if let Some(level) = self.levels.first() {
            let from = level.tail.get(seq).map_or(seq, |run| run.end());
            let mut runs = level.tail.iter_from(from);
            runs.all(|run| collector.add(run, true));
        }
        collector.runs
    }
}
