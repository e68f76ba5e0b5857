//! Decides how many workers are active.

use std::ops::RangeInclusive;

/// The active workers are doubled once they are busy for this share of an interval.
const HIGH_SHARE: f64 = 0.85;
/// Workers are suspended if the remaining ones would be busy for at most this share.
const LOW_SHARE: f64 = 0.7;
/// The intervals in a row for which the load must have been that low.
const CALM_INTERVALS: u32 = 10;

/// The load of one interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The mean number of workers that ran tasks.
    pub(super) busy_workers: f64,
    /// The mean number of cores that the process used.
    pub(super) busy_cores: f64,
    /// The workers that were blocked in one task throughout.
    pub(super) stalled_workers: usize,
}

#[derive(Debug)]
pub(super) struct Policy {
    range: RangeInclusive<usize>,
    active: usize,
    /// The intervals in a row that needed fewer workers, and the most that any of them needed.
    calm: (u32, usize),
}

impl Policy {
    pub(super) fn new(range: RangeInclusive<usize>) -> Policy {
        Policy {
            active: *range.start(),
            range,
            calm: (0, 0),
        }
    }

    pub(super) fn active(&self) -> usize {
        self.active
    }

    pub(super) fn update(&mut self, sample: Sample) {
        // More workers do not help while those that are busy wait for a core.
        let load = sample.busy_workers.min(sample.busy_cores);
        let running = self.active.saturating_sub(sample.stalled_workers);
        let needed = ((load / LOW_SHARE).ceil() as usize).max(1) + sample.stalled_workers;
        let (intervals, most_needed) = std::mem::take(&mut self.calm);
        if load >= running as f64 * HIGH_SHARE {
            self.active += running.max(1);
        } else if needed < self.active {
            let most_needed = most_needed.max(needed);
            if intervals + 1 < CALM_INTERVALS {
                self.calm = (intervals + 1, most_needed);
            } else {
                self.active = most_needed;
            }
        }
        self.active = self.active.clamp(*self.range.start(), *self.range.end());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The active workers after each interval, while tasks for `demand` workers arrive on a host
    /// that gives the process `cores`.
    fn play(policy: &mut Policy, demand: f64, cores: f64, intervals: u32) -> Vec<usize> {
        let step = |_| {
            let busy_workers = demand.min(policy.active() as f64);
            policy.update(Sample {
                busy_workers,
                busy_cores: busy_workers.min(cores),
                stalled_workers: 0,
            });
            policy.active()
        };
        (0..intervals).map(step).collect()
    }

    #[test]
    fn load_that_one_worker_carries_activates_no_other() {
        assert_eq!(play(&mut Policy::new(1..=28), 0.8, 32.0, 50), [1; 50]);
    }

    #[test]
    fn large_load_gets_all_workers_and_returns_them() {
        let mut policy = Policy::new(1..=28);
        assert_eq!(play(&mut policy, 99.0, 32.0, 6), [2, 4, 8, 16, 28, 28]);
        assert_eq!(play(&mut policy, 2.0, 32.0, 11)[8..], [28, 3, 3]);
        assert_eq!(play(&mut policy, 0.1, 32.0, 10).last(), Some(&1));
    }

    #[test]
    fn steady_load_keeps_its_workers() {
        for tenths in 1..250 {
            let counts = play(&mut Policy::new(1..=28), f64::from(tenths) / 10.0, 32.0, 99);
            assert!(
                counts[20..].iter().all(|count| *count == counts[20]),
                "{counts:?}"
            );
        }
    }

    #[test]
    fn workers_that_wait_for_a_core_activate_no_other() {
        assert_eq!(play(&mut Policy::new(1..=16), 99.0, 0.6, 50), [1; 50]);
    }

    #[test]
    fn stalled_worker_is_replaced_while_it_stalls() {
        let mut policy = Policy::new(1..=4);
        for _ in 0..50 {
            policy.update(Sample {
                busy_workers: 1.0,
                busy_cores: 0.0,
                stalled_workers: 1,
            });
            assert_eq!(policy.active(), 2);
        }
    }

    #[test]
    fn minimum_stays_active() {
        assert_eq!(play(&mut Policy::new(3..=8), 0.0, 8.0, 50), [3; 50]);
    }
}
