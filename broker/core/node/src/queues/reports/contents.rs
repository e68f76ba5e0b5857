//! Counts all messages of queues, also of those that have no leader.

use std::collections::BTreeMap;

use leveret_queue::QueueId;
use leveret_topology::QueueInfo;

use crate::QueueReports;
use crate::replicas::rpc::RequestKind;

/// The body of a `Views` request for the lengths of a node's replicas. Release 0.4.0 answers with
/// its views, which are no JSON and are ignored.
pub(super) const REQUEST: &[u8] = b"replica lengths";

/// The numbers of a queue's messages.
pub(crate) struct Content {
    /// The messages that are ready or wait for a retry. Without a leader, these are all messages.
    pub(crate) waiting: u64,
    /// The messages that are not in the journal.
    pub(crate) transient: u64,
    pub(crate) all: u64,
}

impl QueueReports {
    /// The content of each queue, from its leader or else from its longest reachable replica.
    /// Blocks, so runtime threads must not call it.
    pub(crate) fn contents_everywhere<'a>(
        &self,
        queues: impl Iterator<Item = &'a QueueInfo>,
    ) -> Vec<Option<Content>> {
        let views = self.views_everywhere().into_iter();
        let views = BTreeMap::from_iter(views.map(|view| (view.id, view)));
        let retrying = self.retry_reports_everywhere();
        let stuck = self.stuck_reports_everywhere();
        let replicas = std::cell::LazyCell::new(|| self.longest_replicas());
        let content = |queue: &QueueInfo| {
            let id = &queue.id.0;
            let Some(view) = views.get(id) else {
                return replicas.get(id).map(|&all| Content {
                    waiting: all,
                    transient: 0,
                    all,
                });
            };
            let waiting = view.depth.ready + retrying.get(id).map_or(0, |report| report.messages);
            // The stuck messages of a delay queue count as ready.
            let stuck = stuck.get(id).filter(|_| queue.delayed_exchange().is_none());
            let all = waiting + view.depth.unacked + stuck.map_or(0, |report| report.messages);
            Some(Content {
                waiting,
                transient: all.saturating_sub(view.journaled_messages),
                all,
            })
        };
        queues.map(content).collect()
    }

    fn longest_replicas(&self) -> BTreeMap<QueueId, u64> {
        let mut longest = self.replica_lengths();
        for (_, json) in self.ask_peers(RequestKind::Views, REQUEST) {
            let lengths: BTreeMap<QueueId, u64> = serde_json::from_slice(&json).unwrap_or_default();
            for (queue, length) in lengths {
                let known = longest.entry(queue).or_default();
                *known = length.max(*known);
            }
        }
        longest
    }

    /// The number of messages in each queue of which this node has a replica.
    pub(super) fn replica_lengths(&self) -> BTreeMap<QueueId, u64> {
        let mut lengths = BTreeMap::new();
        let cluster = self.queues.cluster();
        let groups = cluster.iter().flat_map(|parts| parts.groups.all_groups());
        for mirrored in groups.filter(|mirrored| mirrored.raft.get().is_some()) {
            mirrored.group.inspect_replica(|replica| {
                lengths.extend(replica.queues().map(|(id, queue)| (id, queue.messages())));
            });
        }
        lengths
    }
}
