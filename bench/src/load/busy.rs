//! Tells whether the generator, and not the broker, limited a load.
//!
//! A load thread sleeps whenever it waits for the broker or for its schedule. A thread that hardly
//! sleeps cannot send or receive any faster.

use std::fs;

use serde::{Deserialize, Serialize};

use crate::clock::{now_ns, seconds};
use crate::stats::procfs::thread_cpu;

/// A thread that is busy for this share of the time is the limit.
const LIMIT_SHARE: f64 = 0.9;
/// A shorter load is not judged.
const JUDGED_FROM_S: f64 = 0.25;

/// The time of one thread, in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct ThreadTime {
    at_s: f64,
    running_s: f64,
    /// The thread was runnable, and waited for a processor.
    waiting_s: f64,
}

impl ThreadTime {
    /// The totals of the calling thread.
    pub(super) fn now() -> ThreadTime {
        let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let mut fields = text.split_whitespace().filter_map(|ns| ns.parse().ok());
        ThreadTime {
            at_s: seconds(now_ns()),
            running_s: fields
                .next()
                .map_or_else(|| thread_cpu().total_s(), seconds),
            waiting_s: fields.next().map_or(0.0, seconds),
        }
    }
}

/// How the busiest load thread spent its time, as shares from 0 to 1.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Busy {
    /// Running, or waiting for a processor.
    pub share: f64,
    /// Only waiting for a processor.
    pub waiting_share: f64,
    /// The generator limited the load.
    pub is_limit: bool,
}

impl Busy {
    /// `threads` has each thread's time at its start and at its end. The load ended at `end_ns`.
    pub(super) fn of(threads: &[(ThreadTime, ThreadTime)], end_ns: u64) -> Busy {
        let busy = |(first, last): &(ThreadTime, ThreadTime)| {
            let length_s = seconds(end_ns) - first.at_s;
            let waiting_s = last.waiting_s - first.waiting_s;
            let share_of = |time_s: f64| (time_s / length_s.max(1e-9)).min(1.0);
            let share = share_of(last.running_s - first.running_s + waiting_s);
            Busy {
                share,
                waiting_share: share_of(waiting_s),
                is_limit: share >= LIMIT_SHARE && length_s >= JUDGED_FROM_S,
            }
        };
        let all = threads.iter().map(busy);
        all.max_by(|a, b| a.share.total_cmp(&b.share))
            .unwrap_or_default()
    }

    /// The cause and the remedy, if the generator was the limit.
    pub fn warning(&self) -> Option<String> {
        let remedy = if self.waiting_share > 1.0 - LIMIT_SHARE {
            "Give the generator more cores, or a host of its own"
        } else {
            "Spread the load over more connections and --threads"
        };
        self.is_limit.then(|| {
            format!(
                "the generator was the limit, so the broker may be faster: a load thread was busy \
                 {:.0} % of the time, including {:.0} % in which it waited for a processor. {remedy}",
                100.0 * self.share,
                100.0 * self.waiting_share
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(length_s: f64, threads: &[(f64, f64)]) -> Busy {
        let time = |at_s, (running_s, waiting_s)| ThreadTime {
            at_s,
            running_s,
            waiting_s,
        };
        let span = |thread: &(f64, f64)| (time(0.0, (0.0, 0.0)), time(length_s, *thread));
        let spans: Vec<_> = threads.iter().map(span).collect();
        Busy::of(&spans, (length_s * 1e9) as u64)
    }

    #[test]
    fn one_thread_that_hardly_sleeps_is_the_limit() {
        assert_eq!(busy(10.0, &[(6.0, 1.0), (8.0, 0.5)]).warning(), None);
        assert_eq!(busy(0.1, &[(0.1, 0.0)]).warning(), None);
        let saturated = busy(10.0, &[(1.0, 0.0), (9.5, 0.1)]).warning().unwrap();
        assert!(saturated.contains("96 %") && saturated.contains("--threads"));
        let starved = busy(10.0, &[(5.0, 4.5)]).warning().unwrap();
        assert!(starved.contains("45 %") && starved.contains("more cores"));
    }

    #[test]
    fn running_time_is_that_of_the_calling_thread() {
        let first = ThreadTime::now();
        let before = thread_cpu();
        while thread_cpu().since(before).total_s() < 0.05 {}
        assert!(ThreadTime::now().running_s - first.running_s > 0.02);
    }
}
