//! The two steps of `transfer_leadership`. The first runs on the next leader, and the second on the
//! current one.

use leveret_bytes::{GroupId, NodeId};

use super::Admin;

impl Admin {
    /// Exempts a group that this node leads, or is about to lead, from automatic balancing.
    pub fn keep_leadership(&self, group: GroupId) {
        if let Some(cluster) = self.mode.member() {
            cluster.leadership.chosen.add(group);
        }
    }

    /// Starts to transfer a group that this node leads, and returns whether that was possible.
    /// Blocks: do not call on a runtime thread.
    pub fn hand_over_leadership(&self, group: GroupId, to: NodeId) -> bool {
        self.mode.member().is_some_and(|cluster| {
            let transfer = cluster.leadership.transfer_to_chosen(group, to);
            cluster.rpc.block_on(transfer).unwrap_or(false)
        })
    }
}
