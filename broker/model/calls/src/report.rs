//! The nodes' reports, and their sum.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::call::{CallReport, Outcome};
use crate::durations::{Quantiles, Sketch, in_ms};
use crate::gaps::Gap;
use crate::rates::{RECENT_MS, Rates, is_routine};
use crate::table::{Counts, INTERVAL_MS, INTERVALS_MAX, Interval, Series};

/// The most single calls in a report.
pub(crate) const LISTED_MAX: usize = 200;

/// Orders a list of calls, so that errors do not push the timeouts out of it, nor routine errors
/// the others.
pub(crate) fn rank(outcome: Outcome, error: Option<&str>) -> u8 {
    match outcome {
        Outcome::NotRouted
        | Outcome::ExpiredUnread
        | Outcome::DeliveredWithoutReply
        | Outcome::CallerGone => 0,
        Outcome::Failed if error.is_some_and(is_routine) => 2,
        Outcome::Queued | Outcome::InService | Outcome::Answered | Outcome::Failed => 1,
        Outcome::Unknown => 3,
    }
}

/// One node's part of a [`Summary`].
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeReport {
    pub(crate) since_ms: u64,
    pub(crate) gaps: Vec<String>,
    pub(crate) unreadable: u64,
    pub(crate) rows: Vec<NodeRow>,
    pub(crate) calls: Vec<CallReport>,
    pub(crate) history: Vec<(u64, Interval)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeRow {
    pub queue: String,
    pub method: String,
    pub counts: Counts,
    pub wait: Sketch,
    pub service: Sketch,
    pub last_problem: Option<CallReport>,
    pub rates: Rates,
}

/// The calls of a virtual host in the whole cluster. The default is that of a view that is off.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// Whether the view is on.
    pub enabled: bool,
    /// When the counts start, in milliseconds since the Unix epoch.
    pub since: Option<u64>,
    /// Whether calls or their steps may be missing.
    pub incomplete: bool,
    /// Why the view is incomplete, as sentences.
    pub gaps: BTreeSet<String>,
    /// The messages that may belong to calls and could not be read.
    pub unreadable: u64,
    /// One row for each queue and method, worst first.
    pub rows: Vec<SummaryRow>,
    /// Single calls: the unanswered ones first, and then the newest.
    pub recent: Vec<CallReport>,
    /// The totals of each past interval, oldest first.
    pub history: Vec<Sample>,
}

/// The calls of one method through one queue.
#[derive(Debug, Serialize)]
pub struct SummaryRow {
    /// The queue.
    pub queue: String,
    /// The method.
    pub method: String,
    /// The counters.
    #[serde(flatten)]
    pub counts: Counts,
    /// The recent waits in the queue.
    pub wait_ms: Option<Quantiles>,
    /// The recent times in the service.
    pub service_ms: Option<Quantiles>,
    /// The latest call that has failed or is unanswered.
    pub last_problem: Option<CallReport>,
}

/// One interval of the history. Rates are per second.
#[derive(Debug, Serialize)]
pub struct Sample {
    timestamp: u64,
    call_rate: f64,
    failure_rate: f64,
    unanswered_rate: f64,
    longest_wait_ms: Option<f64>,
    longest_service_ms: Option<f64>,
}

impl Summary {
    /// Adds up the reports of the named nodes. A node that did not answer has none.
    pub fn of(reports: Vec<(String, Option<NodeReport>)>, wall_ms: u64) -> Summary {
        let mut summary = Summary {
            enabled: true,
            ..Summary::default()
        };
        let (mut rows, mut intervals, mut since_ms) = (Vec::new(), Vec::new(), wall_ms);
        for (node, report) in reports {
            let Some(report) = report else {
                summary.gaps.insert(Gap::Unreachable(node).to_string());
                continue;
            };
            since_ms = since_ms.min(report.since_ms);
            summary.gaps.extend(report.gaps);
            summary.unreadable += report.unreadable;
            summary.recent.extend(report.calls);
            rows.extend(report.rows);
            intervals.extend(report.history);
        }
        summary.recent.sort_by_key(|call| {
            (
                rank(call.outcome, call.error.as_deref()),
                Reverse(call.timestamp),
            )
        });
        summary.recent.truncate(LISTED_MAX);
        Summary {
            since: Some(since_ms),
            incomplete: !summary.gaps.is_empty(),
            rows: sum_rows(rows, wall_ms),
            history: history(&intervals, since_ms, wall_ms),
            ..summary
        }
    }
}

fn sum_rows(parts: Vec<NodeRow>, wall_ms: u64) -> Vec<SummaryRow> {
    let mut sums: BTreeMap<(String, String), NodeRow> = BTreeMap::new();
    for part in parts {
        let sum = sums.entry((part.queue, part.method)).or_default();
        sum.rates.add(&part.rates);
        sum.counts.add(&part.counts);
        sum.wait.merge(&part.wait);
        sum.service.merge(&part.service);
        let problems = sum.last_problem.take().into_iter().chain(part.last_problem);
        sum.last_problem = problems.max_by_key(|call| call.timestamp);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_cached_key(|(_, sum)| {
        let last_problem = sum.last_problem.as_ref();
        let has_errors =
            last_problem.is_some_and(|call| wall_ms.saturating_sub(call.timestamp) < RECENT_MS);
        (sum.rates.rank(), Reverse((has_errors, sum.counts.calls)))
    });
    let rows = sums.into_iter().map(|((queue, method), sum)| SummaryRow {
        queue,
        method,
        counts: sum.counts,
        wait_ms: sum.wait.quantiles(),
        service_ms: sum.service.quantiles(),
        last_problem: sum.last_problem,
    });
    rows.collect()
}

fn history(parts: &[(u64, Interval)], since_ms: u64, wall_ms: u64) -> Vec<Sample> {
    let mut sums: BTreeMap<u64, Interval> = BTreeMap::new();
    for (start_ms, part) in parts {
        sums.entry(start_ms / INTERVAL_MS).or_default().merge(part);
    }
    let rate = |count: u64| count as f64 * 1000.0 / INTERVAL_MS as f64;
    let sample = |number: u64| {
        let sum = sums.get(&number).copied().unwrap_or_default();
        Sample {
            timestamp: (number + 1) * INTERVAL_MS,
            call_rate: rate(sum.counts.calls),
            failure_rate: rate(sum.counts.failures),
            unanswered_rate: rate(sum.counts.unanswered),
            longest_wait_ms: sum.longest_wait_us.map(in_ms),
            longest_service_ms: sum.longest_service_us.map(in_ms),
        }
    };
    let current = wall_ms / INTERVAL_MS;
    let first = current
        .saturating_sub(INTERVALS_MAX)
        .max(since_ms / INTERVAL_MS);
    (first..current).map(sample).collect()
}

/// One node's metrics of one virtual host.
#[derive(Debug)]
pub struct Metrics {
    /// The metrics of each queue and method.
    pub series: Vec<Series>,
    /// The messages that could not be read.
    pub unreadable: u64,
    /// Whether the node has had a gap lately.
    pub is_incomplete: bool,
}

impl Metrics {
    /// Replaces the series of each queue by their sum, which has an empty method.
    pub fn hide_methods(&mut self) {
        let mut sums = BTreeMap::<String, Series>::new();
        for series in self.series.drain(..) {
            let sum = sums.entry(series.queue).or_default();
            sum.counts.add(&series.counts);
            sum.wait.add(&series.wait);
            sum.service.add(&series.service);
        }
        let named = sums.into_iter().map(|(queue, sum)| Series { queue, ..sum });
        self.series.extend(named);
    }
}
