//! Delayed retry: passes its settings from the metadata to the queue machines, and counts the
//! messages that wait.

use leveret_cluster::version::V5;
use leveret_queue::{QueueId, QueueRef, Retry};
use leveret_stats::RetryReport;
use leveret_topology::{Command, QueueInfo, Topology};
use rustc_hash::FxHashMap;

use crate::Node;
use crate::cluster::rpc::RequestKind;

/// The body of a `Views` request that asks for [`Node::retry_reports`] instead of views.
pub(crate) const RETRY_REPORTS_REQUEST: &[u8] = &[1];

fn retry_of(topology: &Topology, queue: &QueueInfo) -> Option<Retry> {
    topology.delayed_retry(queue).map(|retry| Retry {
        delays_failed: retry.delays_failed,
        delays_returned: retry.delays_returned,
        min_ms: retry.min_ms,
        max_ms: retry.max_ms,
    })
}

impl Node {
    /// Takes the settings of all queues from a topology that replaces the previous one.
    pub(crate) fn load_retries(&self, topology: &Topology) {
        let queues = topology.queues();
        let retries = queues.filter_map(|queue| Some((queue.id.0, retry_of(topology, queue)?)));
        self.bodies.retries().replace(retries.collect());
    }

    /// Updates the settings that an applied command may have changed.
    pub(crate) fn update_retries(&self, command: &Command, topology: &Topology) {
        let retries = self.bodies.retries();
        let update = |queue: &QueueInfo| retries.set(queue.id.0, retry_of(topology, queue));
        let vhost = match command {
            Command::DeclareQueue(declare) => {
                let queue = topology.queue(&declare.vhost, &declare.name);
                return queue.into_iter().for_each(|queue| update(queue));
            }
            Command::SetPolicy(set) => &set.vhost,
            Command::DeletePolicy(delete) => &delete.vhost,
            _ => return,
        };
        let queues = topology.vhost(vhost).map(|vhost| vhost.unsorted_queues());
        queues.into_iter().flatten().for_each(|queue| update(queue));
    }

    /// The messages that wait for a retry, in each queue that this node serves and that has any.
    pub fn retry_reports(&self) -> FxHashMap<QueueId, RetryReport> {
        let report = |queue: QueueRef<'_>| {
            let (next_ms, last_ms) = queue.retry_span_ms()?;
            let report = RetryReport {
                messages: queue.retrying(),
                next_ms: self.queue_time.to_wall(next_ms),
                last_ms: self.queue_time.to_wall(last_ms),
            };
            Some((queue.id(), report))
        };
        let mut reports = FxHashMap::default();
        if self.bodies.retries().was_used() {
            for group in self.group_handles() {
                group.with_machine(|machine| reports.extend(machine.queues().filter_map(report)));
            }
        }
        reports
    }

    /// Like [`Node::retry_reports`], for all queues of the cluster. Blocks, so runtime threads must
    /// not call it.
    pub fn retry_reports_everywhere(&self) -> FxHashMap<QueueId, RetryReport> {
        let mut reports = self.retry_reports();
        let is_used = self.bodies.retries().was_used() && self.cluster_version() >= V5;
        if let Some(cluster) = self.cluster().filter(|_| is_used) {
            for (_, bytes) in cluster.request_all(RequestKind::Views, RETRY_REPORTS_REQUEST) {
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

    /// Encodes [`Node::retry_reports`] for a peer: each queue's id and the report's three fields, as
    /// little-endian `u64`.
    pub(crate) fn encode_retry_reports(&self) -> Vec<u8> {
        let reports = self.retry_reports().into_iter();
        let words = reports.flat_map(|(queue, it)| [queue, it.messages, it.next_ms, it.last_ms]);
        words.flat_map(u64::to_le_bytes).collect()
    }
}
