//! Counts the messages that wait for a delayed retry.

use leveret_queue::{QueueId, QueueRef};
use leveret_stats::RetryReport;
use rustc_hash::FxHashMap;

use crate::QueueReports;
use crate::replicas::rpc::QueueQuery;

impl QueueReports {
    /// The messages that wait for a retry, in each queue that this node serves and that has any.
    pub fn retry_reports(&self) -> FxHashMap<QueueId, RetryReport> {
        let report = |queue: QueueRef<'_>| {
            let (next_ms, last_ms) = queue.retry_span_ms()?;
            let report = RetryReport {
                messages: queue.retrying(),
                next_ms: self.base.queue_time.to_wall(next_ms),
                last_ms: self.base.queue_time.to_wall(last_ms),
            };
            Some((queue.id(), report))
        };
        let mut reports = FxHashMap::default();
        if self.base.bodies.retries().was_used() {
            for group in self.queues.group_handles() {
                group.with_machine(|machine| reports.extend(machine.queues().filter_map(report)));
            }
        }
        reports
    }

    /// Like [`Self::retry_reports`], for all queues of the cluster. Blocks, so runtime threads must
    /// not call it.
    pub fn retry_reports_everywhere(&self) -> FxHashMap<QueueId, RetryReport> {
        match self.base.bodies.retries().was_used() {
            true => self.gather(QueueQuery::Retries, self.retry_reports()),
            false => FxHashMap::default(),
        }
    }
}
