//! Reads a view for the operator, for Prometheus and for `doctor`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::View;
use crate::call::{Call, Context, Outcome};
use crate::problems::{NodeProblems, ProblemCall};
use crate::rates::RECENT_MS;
use crate::report::{LISTED_MAX, Metrics, NodeReport, NodeRow, rank};
use crate::table::Row;

/// The most calls in one node's [`NodeProblems`].
const TROUBLED_MAX: usize = 4000;

impl View {
    /// This node's part of the summary. It lists the calls with the message id or request id `id`,
    /// or else the notable ones. `stepped_ms` is wall time minus steady time.
    pub fn report(&self, id: Option<&str>, stepped_ms: i64, now_us: u64) -> NodeReport {
        let context = Context {
            now_us,
            stepped_ms,
            closed: self.closed.iter().copied().collect(),
        };
        let wall_ms = |steady_ms: u64| steady_ms.saturating_add_signed(stepped_ms);
        let is_listed = |(outcome, call): &(Outcome, &Call)| match id {
            Some(id) => call.id == id || call.request_id.as_deref() == Some(id),
            None if now_us >= call.progress.sent_us + RECENT_MS * 1000 => false,
            None => {
                call.is_slow(now_us)
                    || !matches!(
                        outcome,
                        Outcome::Queued | Outcome::InService | Outcome::Answered
                    )
            }
        };
        let all = self
            .calls
            .values()
            .map(Box::as_ref)
            .chain(&self.notable)
            .chain(&self.ordinary);
        let mut listed: Vec<_> = all
            .map(|call| (call.outcome(&context), call))
            .filter(is_listed)
            .collect();
        if listed.len() > LISTED_MAX {
            listed.select_nth_unstable_by_key(LISTED_MAX, |(outcome, call)| {
                (rank(*outcome, call.error()), Reverse(call.progress.sent_us))
            });
            listed.truncate(LISTED_MAX);
        }
        let row = |row: &Row| NodeRow {
            queue: row.name.queue.clone(),
            method: row.name.method.clone(),
            counts: row.counts,
            wait: row.wait.sketch(),
            service: row.service.sketch(),
            last_problem: row.last_problem.as_ref().map(|call| call.report(&context)),
            rates: row.rates.read(now_us),
        };
        NodeReport {
            since_ms: wall_ms(self.started_us / 1000),
            gaps: self.gaps.sentences(),
            unreadable: self.unreadable,
            rows: self.table.rows.values().map(row).collect(),
            calls: listed
                .iter()
                .map(|(_, call)| call.report(&context))
                .collect(),
            history: self
                .table
                .history
                .iter()
                .map(|(start_ms, interval)| (wall_ms(*start_ms), *interval))
                .collect(),
        }
    }

    /// The metrics of the calls whose requests this node has received.
    pub fn metrics(&self) -> Metrics {
        Metrics {
            series: self.table.series.clone(),
            unreadable: self.unreadable,
            is_incomplete: !self.gaps.sentences().is_empty(),
        }
    }

    /// The calls that went wrong within the last `window_us`, and the slow ones that they may have
    /// waited for.
    pub fn problems(&self, window_us: u64, stepped_ms: i64, now_us: u64) -> NodeProblems {
        let all = self.calls.values().map(Box::as_ref).chain(&self.notable);
        let mut found = Vec::from_iter(all.filter_map(|call| {
            let (outcome, end_us) = call.problem(now_us)?;
            let age_us = now_us.saturating_sub(end_us);
            // A call that another one waited for can have ended long before that one's timeout.
            let may_matter = age_us <= window_us.saturating_mul(2);
            may_matter.then_some((outcome, end_us, call))
        }));
        if found.len() > TROUBLED_MAX {
            found.select_nth_unstable_by_key(TROUBLED_MAX, |(outcome, end_us, _)| {
                (!outcome.is_harmful(), Reverse(*end_us))
            });
            found.truncate(TROUBLED_MAX);
        }
        let context = Context {
            now_us,
            stepped_ms,
            closed: self.closed.iter().copied().collect(),
        };
        let queues = BTreeSet::from_iter(found.iter().map(|(.., call)| &call.name.queue));
        let rows = self.table.rows.values();
        let rows = rows.filter(|row| queues.contains(&row.name.queue));
        let rates = rows.map(|row| (row.name.queue.clone(), row.rates.read(now_us)));
        let describe = |&(outcome, end_us, call)| ProblemCall::new(call, outcome, end_us, &context);
        NodeProblems {
            calls: found.iter().map(describe).collect(),
            rates: rates.collect(),
        }
    }
}
