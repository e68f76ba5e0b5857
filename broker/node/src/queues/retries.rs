//! Delayed retry: passes its settings from the metadata to the queue machines, and counts the
//! messages that wait.

use leveret_cluster::version::V5;
use leveret_queue::{QueueId, Retry};
use leveret_topology::{Command, QueueInfo, Topology};
use rustc_hash::FxHashMap;

use crate::Node;
use crate::cluster::rpc::RequestKind;

/// The body of a `Views` request that asks for [`Node::retry_counts`] instead of views.
pub(crate) const RETRY_COUNTS_REQUEST: &[u8] = &[1];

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

    /// The number of messages that wait for a retry, in each queue that this node serves and that
    /// has any.
    pub fn retry_counts(&self) -> FxHashMap<QueueId, u64> {
        let mut counts = FxHashMap::default();
        if self.bodies.retries().was_used() {
            for group in self.group_handles() {
                group.with_machine(|machine| {
                    let all = machine.queues().map(|queue| (queue.id(), queue.retrying()));
                    counts.extend(all.filter(|(_, count)| *count > 0));
                });
            }
        }
        counts
    }

    /// Like [`Node::retry_counts`], for all queues of the cluster. Blocks, so runtime threads must
    /// not call it.
    pub fn retry_counts_everywhere(&self) -> FxHashMap<QueueId, u64> {
        let mut counts = self.retry_counts();
        let is_used = self.bodies.retries().was_used() && self.cluster_version() >= V5;
        if let Some(cluster) = self.cluster().filter(|_| is_used) {
            for (_, bytes) in cluster.request_all(RequestKind::Views, RETRY_COUNTS_REQUEST) {
                let pairs = bytes.as_chunks::<8>().0.as_chunks::<2>().0;
                let words = pairs.iter().map(|pair| pair.map(u64::from_le_bytes));
                counts.extend(words.map(|[queue, count]| (queue, count)));
            }
        }
        counts
    }

    /// Encodes [`Node::retry_counts`] for a peer: `queue u64, count u64`, little-endian.
    pub(crate) fn encode_retry_counts(&self) -> Vec<u8> {
        let words = self.retry_counts().into_iter().flat_map(<[u64; 2]>::from);
        words.flat_map(u64::to_le_bytes).collect()
    }
}
