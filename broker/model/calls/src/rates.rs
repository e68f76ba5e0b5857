//! How a row's calls have ended lately. This orders the rows by their harm to callers now.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::SECOND;

/// A call counts half as much after each period of this length.
const HALF_LIFE_US: u64 = 30 * SECOND;
/// A row whose callers were harmed this recently is failing now.
const NOW_MS: u64 = 60_000;
/// A call that began longer ago is not recent. Last week's outage must not hide today's.
pub(crate) const RECENT_MS: u64 = 3_600_000;

/// Whether an exception is an ordinary answer, such as `InstanceNotFound`, and no fault of the
/// service.
pub(crate) fn is_routine(class: &str) -> bool {
    const PARTS: [&str; 7] = [
        "NotFound",
        "DoesNotExist",
        "Exists",
        "InUse",
        "OverQuota",
        "QuotaExceeded",
        "TaskStateError",
    ];
    PARTS.iter().any(|part| class.contains(part))
}

/// How a call has ended for its caller.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum End {
    /// With a result, or with a routine error.
    Served,
    Failed,
    Unanswered,
}

/// Sums of calls in which each call's weight falls with its age.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rates {
    pub ended: f64,
    pub failed: f64,
    pub unanswered: f64,
    /// The time since a call last failed or went unanswered.
    pub harm_age_ms: Option<u64>,
}

impl Rates {
    pub(crate) fn add(&mut self, other: &Rates) {
        self.ended += other.ended;
        self.failed += other.failed;
        self.unanswered += other.unanswered;
        self.harm_age_ms = self.harm_age_ms.into_iter().chain(other.harm_age_ms).min();
    }

    /// A key that sorts the worst first: rows that fail now, by the share of their calls that fail;
    /// then those that failed within the hour, the latest first.
    pub(crate) fn rank(&self) -> (Reverse<u64>, u64) {
        let age_ms = self.harm_age_ms.filter(|age_ms| *age_ms < RECENT_MS);
        let age_ms = age_ms.unwrap_or(u64::MAX);
        if age_ms > NOW_MS {
            return (Reverse(0), age_ms);
        }
        // An error reaches its caller at once, whereas a timeout also holds it. The added call
        // keeps a single failure from outranking a steady one.
        let share = (self.unanswered + self.failed / 2.0) / (self.ended + 1.0);
        (Reverse((share * 1e6) as u64), age_ms)
    }
}

/// The [`Rates`] of one row.
#[derive(Default)]
pub(crate) struct RateMeter {
    rates: Rates,
    updated_us: u64,
    harmed_us: Option<u64>,
}

impl RateMeter {
    pub(crate) fn record(&mut self, end: End, now_us: u64) {
        if now_us >= self.updated_us + SECOND {
            self.rates = self.read(now_us);
            self.updated_us = now_us;
        }
        self.rates.ended += 1.0;
        self.rates.failed += f64::from(end == End::Failed);
        self.rates.unanswered += f64::from(end == End::Unanswered);
        if end != End::Served {
            self.harmed_us = Some(now_us);
        }
    }

    pub(crate) fn read(&self, now_us: u64) -> Rates {
        let half_lives = now_us.saturating_sub(self.updated_us) as f64 / HALF_LIFE_US as f64;
        let weight = (-half_lives).exp2();
        Rates {
            ended: self.rates.ended * weight,
            failed: self.rates.failed * weight,
            unanswered: self.rates.unanswered * weight,
            harm_age_ms: self
                .harmed_us
                .map(|at_us| now_us.saturating_sub(at_us) / 1000),
        }
    }
}
