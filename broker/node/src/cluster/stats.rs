//! Raft and leader-change statistics that a node reports to operators.

use leveret_cluster::raft::figures::Figures;
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_storage::Histogram;

use super::{ClusterNode, Mirrored};

impl ClusterNode {
    /// The Raft statistics of each group on this node, by group id. The metadata group has id 0.
    pub fn raft_stats(&self) -> Vec<(GroupId, Figures)> {
        let metadata = self
            .metadata
            .get()
            .cloned()
            .map(|raft| (METADATA_GROUP, raft));
        let queues = self.all_groups();
        let queues = queues.filter_map(|m| Some((m.group.id(), m.raft.get()?)));
        let all = metadata.into_iter().chain(queues);
        all.map(|(id, raft)| (id, raft.figures())).collect()
    }

    /// The number of queue group leader changes that this process observed, and a histogram of the
    /// leaderless periods in milliseconds.
    pub fn leader_changes(&self) -> (u64, Histogram) {
        let mut sum = (0, Histogram::default());
        for (count, pauses) in self.all_groups().map(|m| m.changes.read()) {
            sum.0 += count;
            sum.1.add(&pauses);
        }
        sum
    }
}

impl Mirrored {
    /// Forgets the group's leader if it is `node`.
    pub(crate) fn not_led_by(&self, node: u64) {
        if self.session.clear_leader_on(node) {
            self.changes.lost(leveret_host::now());
        }
    }
}
