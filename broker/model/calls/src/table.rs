//! The statistics of a view: by queue and method, by Prometheus series, and over time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::SECOND;
use crate::call::{Call, Verdict};
use crate::durations::{Buckets, Recent};
use crate::rates::{End, RateMeter};
use crate::text::{bounded, hash};

/// The most rows, apart from [`OTHER`].
pub(crate) const ROWS_MAX: usize = 5000;
/// The most label sets for Prometheus, apart from [`OTHER`].
pub(crate) const SERIES_MAX: usize = 100;
/// The queue and the method under which all further ones are counted.
const OTHER: &[u8] = b"(other)";
/// A full table drops the rows that have been idle for this long.
const IDLE_US: u64 = 3600 * SECOND;
/// The length of one interval of the history.
pub(crate) const INTERVAL_MS: u64 = 5000;
/// The number of intervals in the history.
pub(crate) const INTERVALS_MAX: u64 = 360;

/// A queue and a method.
#[derive(Clone, Default)]
pub(crate) struct RowName {
    key: u64,
    pub queue: String,
    pub method: String,
}

impl RowName {
    pub(crate) fn new(queue: &[u8], method: &[u8]) -> RowName {
        RowName {
            key: hash(hash(0, queue), method),
            queue: bounded(queue),
            method: bounded(method),
        }
    }
}

/// Counters of calls. They only rise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Counts {
    /// Requests that expect a reply.
    pub calls: u64,
    /// Calls that got a reply, even a late one or an error.
    pub replies: u64,
    /// Replies that carry an error.
    pub failures: u64,
    /// Calls that reached no queue, or had no reply at their timeout.
    pub unanswered: u64,
    /// Calls that the view could not follow to their end.
    pub unknown: u64,
    /// Requests that expect no reply.
    pub casts: u64,
}

impl Counts {
    pub(crate) fn add(&mut self, other: &Counts) {
        self.calls += other.calls;
        self.replies += other.replies;
        self.failures += other.failures;
        self.unanswered += other.unanswered;
        self.unknown += other.unknown;
        self.casts += other.casts;
    }
}

/// The additions to the statistics from one step of a call.
#[derive(Default)]
pub(crate) struct Change {
    pub counts: Counts,
    pub wait_us: Option<u64>,
    pub service_us: Option<u64>,
}

#[derive(Default)]
pub(crate) struct Row {
    pub name: RowName,
    pub counts: Counts,
    pub wait: Recent,
    pub service: Recent,
    pub rates: RateMeter,
    /// The latest call that has failed or is unanswered.
    pub last_problem: Option<Box<Call>>,
    /// The index of the row's series, from its first call on.
    series: Option<usize>,
    changed_us: u64,
}

/// The metrics of one queue and method.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// The queue.
    pub queue: String,
    /// The method.
    pub method: String,
    /// The counters.
    pub counts: Counts,
    /// The waits in the queue.
    pub wait: Buckets,
    /// The times in the service.
    pub service: Buckets,
}

/// The totals of one interval of the history.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Interval {
    pub counts: Counts,
    pub longest_wait_us: Option<u64>,
    pub longest_service_us: Option<u64>,
}

impl Interval {
    pub(crate) fn merge(&mut self, other: &Interval) {
        self.counts.add(&other.counts);
        self.longest_wait_us = self.longest_wait_us.max(other.longest_wait_us);
        self.longest_service_us = self.longest_service_us.max(other.longest_service_us);
    }
}

#[derive(Default)]
pub(crate) struct Table {
    pub rows: BTreeMap<u64, Row>,
    /// A series is never dropped, because the sum of all must not fall.
    pub series: Vec<Series>,
    /// The intervals in which something happened, by their start in milliseconds.
    pub history: BTreeMap<u64, Interval>,
}

impl Table {
    /// Creates a row if it is missing. Returns false if the table is full.
    pub(crate) fn admit(&mut self, name: &RowName) -> bool {
        if self.rows.len() >= ROWS_MAX {
            return self.rows.contains_key(&name.key);
        }
        self.rows.entry(name.key).or_insert_with(|| Row {
            name: name.clone(),
            ..Row::default()
        });
        true
    }

    /// Counts a change, and returns the row that has it.
    pub(crate) fn count(&mut self, name: &RowName, change: &Change, now_us: u64) -> &mut Row {
        let other = (!self.rows.contains_key(&name.key)).then(|| RowName::new(OTHER, OTHER));
        let name = other.as_ref().unwrap_or(name);
        let row = self.rows.entry(name.key).or_insert_with(|| Row {
            name: name.clone(),
            ..Row::default()
        });
        row.changed_us = now_us;
        row.counts.add(&change.counts);
        let start_ms = now_us / 1000 / INTERVAL_MS * INTERVAL_MS;
        self.history.entry(start_ms).or_default().merge(&Interval {
            counts: change.counts,
            longest_wait_us: change.wait_us,
            longest_service_us: change.service_us,
        });
        if change.counts.casts > 0 {
            return row;
        }
        let index = *row
            .series
            .get_or_insert_with(|| series_index(&mut self.series, name));
        let series = &mut self.series[index];
        series.counts.add(&change.counts);
        if let Some(wait_us) = change.wait_us {
            row.wait.record(wait_us, now_us);
            series.wait.record(wait_us);
        }
        if let Some(service_us) = change.service_us {
            row.service.record(service_us, now_us);
            series.service.record(service_us);
        }
        row
    }

    /// Counts a step of a call.
    pub(crate) fn count_step(&mut self, call: &Call, change: &Change, now_us: u64) {
        let row = self.count(&call.name, change, now_us);
        if change.counts.unanswered > 0 {
            row.rates.record(End::Unanswered, now_us);
        } else if change.counts.replies > 0 && call.progress.verdict != Some(Verdict::Unanswered) {
            let end = if call.has_fault() {
                End::Failed
            } else {
                End::Served
            };
            row.rates.record(end, now_us);
        }
        let last = &mut row.last_problem;
        if call.is_problem()
            && last
                .as_ref()
                .is_none_or(|last| last.progress.sent_us <= call.progress.sent_us)
        {
            *last = Some(Box::new(call.clone()));
        }
    }

    pub(crate) fn expire(&mut self, now_us: u64) {
        if self.rows.len() >= ROWS_MAX {
            self.rows.retain(|_, row| now_us < row.changed_us + IDLE_US);
        }
        while self.history.len() as u64 > INTERVALS_MAX + 1 {
            self.history.pop_first();
        }
    }
}

fn series_index(all: &mut Vec<Series>, name: &RowName) -> usize {
    let find = |name: &RowName| {
        all.iter()
            .position(|series| series.queue == name.queue && series.method == name.method)
    };
    let fallback = if all.len() < SERIES_MAX {
        name.clone()
    } else {
        RowName::new(OTHER, OTHER)
    };
    let found = find(name).or_else(|| find(&fallback));
    found.unwrap_or_else(|| {
        all.push(Series {
            queue: fallback.queue,
            method: fallback.method,
            ..Series::default()
        });
        all.len() - 1
    })
}
