//! Counts the messages that wait for a delayed retry.

use leveret_bytes::internal::ClusterFeature;
use leveret_queue::{QueueId, QueueRef};
use leveret_stats::RetryReport;
use rustc_hash::FxHashMap;

use crate::QueueReports;
use crate::replicas::rpc::RequestKind;

/// The body of a `Views` request that asks for retry reports instead of views.
pub(super) const RETRY_REPORTS_REQUEST: &[u8] = &[1];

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
        let mut reports = self.retry_reports();
        let is_used = self.base.bodies.retries().was_used()
            && ClusterFeature::DelayedRetries.is_on(&self.base);
        if is_used {
            for (_, bytes) in self.ask_peers(RequestKind::Views, RETRY_REPORTS_REQUEST) {
                for words in bytes.as_chunks::<8>().0.as_chunks::<4>().0 {
                    let [queue, messages, next_ms, last_ms] = words.map(u64::from_le_bytes);
                    let report = RetryReport {
                        messages,
                        next_ms,
                        last_ms,
                    };
                    reports.insert(queue, report);
                }
            }
        }
        reports
    }

    /// Encodes [`Self::retry_reports`] for a peer: each queue's id and the report's three fields, as
    /// little-endian `u64`.
    pub(super) fn encode_retry_reports(&self) -> Vec<u8> {
        let reports = self.retry_reports().into_iter();
        let words = reports
            .flat_map(|(queue, report)| [queue, report.messages, report.next_ms, report.last_ms]);
        words.flat_map(u64::to_le_bytes).collect()
    }
}
