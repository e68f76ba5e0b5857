//! Distributions of durations: a fine one for quantiles, and a coarse one for Prometheus.

use serde::{Deserialize, Serialize};

use crate::SECOND;

/// A sketch divides each power of two into `1 << PRECISION_BITS` buckets.
const PRECISION_BITS: u32 = 3;
/// Quantiles cover the last two periods of this length that had a value.
const PERIOD_US: u64 = 300 * SECOND;
/// The upper bounds of [`Buckets`].
const BOUNDS_MS: [u64; 11] = [
    1, 5, 25, 100, 250, 1000, 2500, 10_000, 30_000, 60_000, 300_000,
];

pub(crate) fn in_ms(duration_us: u64) -> f64 {
    duration_us as f64 / 1000.0
}

/// Quantiles in milliseconds. Each is at most an eighth above the true value.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Quantiles {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The longest duration.
    pub max: f64,
}

/// A sparse log-linear histogram.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sketch {
    /// The largest value and the count of each bucket in use, in rising order. The bucket
    /// `u32::MAX` also has all larger values.
    buckets: Vec<(u32, u32)>,
    max_us: u64,
}

impl Sketch {
    fn record(&mut self, duration_us: u64) {
        let value = u32::try_from(duration_us).unwrap_or(u32::MAX);
        let dropped_bits = value.max(1).ilog2().saturating_sub(PRECISION_BITS);
        self.add(value | ((1 << dropped_bits) - 1), 1);
        self.max_us = self.max_us.max(duration_us);
    }

    fn add(&mut self, bound: u32, count: u32) {
        match self
            .buckets
            .binary_search_by_key(&bound, |(bound, _)| *bound)
        {
            Ok(at) => self.buckets[at].1 = self.buckets[at].1.saturating_add(count),
            Err(at) => self.buckets.insert(at, (bound, count)),
        }
    }

    pub(crate) fn merge(&mut self, other: &Sketch) {
        for (bound, count) in &other.buckets {
            self.add(*bound, *count);
        }
        self.max_us = self.max_us.max(other.max_us);
    }

    pub(crate) fn quantiles(&self) -> Option<Quantiles> {
        let total: u64 = self
            .buckets
            .iter()
            .map(|(_, count)| u64::from(*count))
            .sum();
        let percentile = |percent: u64| {
            let mut seen = 0;
            let (bound, _) = self.buckets.iter().find(|(_, count)| {
                seen += u64::from(*count);
                seen * 100 >= total * percent
            })?;
            Some(in_ms(match *bound {
                u32::MAX => self.max_us,
                bound => self.max_us.min(bound.into()),
            }))
        };
        Some(Quantiles {
            p50: percentile(50)?,
            p90: percentile(90)?,
            p99: percentile(99)?,
            max: in_ms(self.max_us),
        })
    }
}

/// The latest durations of a row. A week of fast calls must not hide ten slow minutes.
#[derive(Default)]
pub(crate) struct Recent {
    current: Sketch,
    previous: Sketch,
    period_end_us: u64,
}

impl Recent {
    pub(crate) fn record(&mut self, duration_us: u64, now_us: u64) {
        if now_us >= self.period_end_us {
            self.previous = std::mem::take(&mut self.current);
            self.period_end_us = now_us + PERIOD_US;
        }
        self.current.record(duration_us);
    }

    pub(crate) fn sketch(&self) -> Sketch {
        let mut both = self.previous.clone();
        both.merge(&self.current);
        both
    }
}

/// A histogram whose counts only rise.
#[derive(Clone, Debug, Default)]
pub struct Buckets {
    counts: [u64; BOUNDS_MS.len() + 1],
    sum_us: u64,
}

impl Buckets {
    pub(crate) fn record(&mut self, duration_us: u64) {
        self.counts[BOUNDS_MS.partition_point(|ms| ms * 1000 < duration_us)] += 1;
        self.sum_us = self.sum_us.saturating_add(duration_us);
    }

    pub(crate) fn add(&mut self, other: &Buckets) {
        for (count, added) in self.counts.iter_mut().zip(other.counts) {
            *count += added;
        }
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }

    /// Each bucket's upper bound in seconds, and its count, which is not cumulative.
    pub fn counts(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS_MS.iter().map(|ms| *ms as f64 / 1000.0);
        bounds.chain([f64::INFINITY]).zip(self.counts).collect()
    }

    /// The sum of the durations, in seconds.
    pub fn sum_s(&self) -> f64 {
        self.sum_us as f64 / SECOND as f64
    }
}
