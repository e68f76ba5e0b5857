//! The queries about the queues that a node leads. Everything here blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::QueueView;
use leveret_stats::{DedupReport, RetryReport, StuckReport};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

use super::message_keys::{KeyListing, KeyProblems};
use crate::QueueReports;
use crate::replicas::rpc::query::{Answers, Binary, LIST_TIMEOUT, Query};

/// The time for which a query waits for a new leader, before the queue is shown as down.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

crate::queries! {
    /// The stats snapshots of all queues.
    pub(crate) struct Views;
    fn answer(&self, reports: &QueueReports) -> Option<Vec<QueueView>> as Binary {
        Some(reports.views())
    }

    /// The stats snapshot of one replicated queue.
    pub(crate) struct View(pub QueueId, pub GroupId);
    fn answer(&self, reports: &QueueReports) -> Option<Vec<QueueView>> as Binary {
        Some(vec![reports.queues.replicated_group(self.1)?.replica().view(self.0)?])
    }

    /// The messages and bytes that count towards a queue's limits.
    pub(crate) struct Length(QueueId, GroupId);
    fn answer(&self, reports: &QueueReports) -> Option<(u64, u64)> as Binary {
        let group = reports.queues.group_handle(self.1)?;
        group.with_machine(|machine| Some(machine.queue(self.0)?.length()))?
    }

    /// The number of messages in each of the node's replicas, including its followers.
    pub(crate) struct ReplicaLengths;
    fn answer(&self, reports: &QueueReports) -> Option<BTreeMap<QueueId, u64>> {
        Some(reports.replica_lengths())
    }

    /// The messages that wait for a delayed retry.
    pub(crate) struct Retries;
    fn answer(&self, reports: &QueueReports) -> Option<FxHashMap<QueueId, RetryReport>> as Binary {
        Some(reports.retry_reports())
    }

    /// The dead letters and due messages that cannot enter their targets.
    pub(crate) struct Stuck;
    fn answer(&self, reports: &QueueReports) -> Option<BTreeMap<QueueId, StuckReport>> {
        Some(reports.stuck_reports())
    }

    /// The same for one queue.
    pub(crate) struct StuckIn(pub QueueId);
    fn answer(&self, reports: &QueueReports) -> Option<BTreeMap<QueueId, StuckReport>> {
        let queues = &reports.queues;
        Some(queues.dead_letters().stuck.reports(queues, Some(self.0)))
    }

    /// The age of the oldest message of each queue, or of one.
    pub(crate) struct OldestAges(pub Option<QueueId>);
    fn answer(&self, reports: &QueueReports) -> Option<Vec<(QueueId, u64)>> {
        Some(Vec::from_iter(reports.oldest_ages(self.0)))
    }

    /// The `limit` largest and the `limit` longest blocked message keys of a queue.
    pub(crate) struct NotableKeys { pub queue: QueueId, pub limit: usize }
    fn answer(&self, reports: &QueueReports) -> Option<KeyListing> {
        reports.own_key_listing(self.queue, self.limit)
    }

    /// The queues that have a full key index, or a key that has been failing for `held_ms`.
    pub(crate) struct ProblemKeys { pub held_ms: u64 }
    fn answer(&self, reports: &QueueReports) -> Option<BTreeMap<QueueId, KeyProblems>> {
        Some(reports.own_key_problems(self.held_ms))
    }

    /// The sets of deduplication keys in a virtual host.
    pub(crate) struct Deduplication { pub vhost: String }
    fn answer(&self, reports: &QueueReports) -> Option<Vec<DedupReport>> {
        Some(reports.own_dedup_reports(&self.vhost))
    }
}

impl QueueReports {
    pub(super) fn ask_all<Q: Query<Part = Self>>(&self, query: &Q) -> Answers<Q::Answer> {
        self.queues.nodes().ask_all(self, query, LIST_TIMEOUT)
    }

    pub(super) fn ask_leader<Q: Query<Part = Self>>(
        &self,
        queue: &QueueInfo,
        query: &Q,
    ) -> Option<Q::Answer> {
        (self.queues).ask_leader(self, queue, query, ELECTION_TIMEOUT, LIST_TIMEOUT)
    }

    /// A queue's length in messages and bytes, or `None` if its leader does not answer.
    pub(crate) fn length_everywhere(&self, queue: &QueueInfo) -> Option<(u64, u64)> {
        self.ask_leader(queue, &Length(queue.id, queue.group))
    }
}
