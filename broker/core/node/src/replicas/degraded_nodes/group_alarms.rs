//! Finds the placed groups whose majority needs a node with an alarm.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, NodeId};

use crate::replicas::degraded_nodes::DegradedNodes;

/// Whether a group has a majority among the nodes that are `up`, but only with an `alarmed` one.
fn needs_alarmed(
    voters: &BTreeSet<NodeId>,
    up: &BTreeSet<NodeId>,
    alarmed: &BTreeSet<NodeId>,
) -> bool {
    let reachable = voters & up;
    reachable.len() * 2 > voters.len() && (&reachable - alarmed).len() * 2 <= voters.len()
}

impl DegradedNodes {
    /// Brings the blocked groups in line with the alarms and the reachable nodes.
    pub(super) fn review_group_alarms(&self) {
        let alarms = self.base.alarms();
        if !alarms.is_raised() && alarms.groups.is_empty() {
            return;
        }
        let mut alarmed: BTreeSet<NodeId> = alarms.others().iter().map(|(id, ..)| *id).collect();
        alarmed.extend((alarms.memory() || alarms.disk()).then(|| self.groups.id()));
        let up = self.detector.up_nodes();
        let mut blocked: BTreeSet<GroupId> = {
            let topology = self.base.topology();
            let ids = topology.placed_groups().map(|(id, _)| id);
            ids.filter(|id| topology.queues_in(*id) > 0).collect()
        };
        blocked.retain(|group| needs_alarmed(&self.holders.voters_of(*group), &up, &alarmed));
        self.base
            .blocker
            .set_blocked_groups(blocked, || self.rpc.names_of(alarmed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_blocked_only_if_its_majority_needs_an_alarmed_node() {
        let blocked = |voters: &[NodeId], up: &[NodeId], alarmed: &[NodeId]| {
            let set = |ids: &[NodeId]| BTreeSet::from_iter(ids.iter().copied());
            needs_alarmed(&set(voters), &set(up), &set(alarmed))
        };
        let (three, all): (&[NodeId], &[NodeId]) =
            (&[1, 2, 3].map(NodeId), &[1, 2, 3, 4, 5].map(NodeId));
        assert!(!blocked(three, all, &[3, 4].map(NodeId)));
        assert!(blocked(three, all, &[2, 3].map(NodeId)));
        assert!(blocked(three, &[2, 3, 4, 5].map(NodeId), &[NodeId(3)]));
        assert!(blocked(&[NodeId(3)], all, &[NodeId(3)]));
        assert!(
            !blocked(three, &[3, 4, 5].map(NodeId), &[NodeId(3)]),
            "it commits nothing"
        );
    }
}
