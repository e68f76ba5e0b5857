//! Derives from the metadata which members a group is to have. It is pure.

use leveret_bytes::{GroupId, MemberId};
use leveret_cluster::is_placed;
use leveret_cluster::raft::reconcile::Wanted;
use leveret_cluster::raft::types::node_of;
use leveret_topology::{NodeInfo, NodeState, Topology};

use super::steps::placed_target;
use crate::replicas::groups::member_ids::{current_change, member};

/// The target membership of a group whose current members are `present`.
pub(crate) fn target_members(
    topology: &Topology,
    group: GroupId,
    present: impl Iterator<Item = MemberId>,
) -> Wanted {
    if is_placed(group) {
        let placed = topology.placed_group(group);
        let target = placed.map(|placed| placed_target(topology, (group, placed), present));
        return target.unwrap_or_default();
    }
    let current = current_change(topology).map(|node| node.id);
    let votes = |node: &&NodeInfo| match node.state {
        NodeState::Member => true,
        NodeState::Joining => Some(node.id) == current,
        NodeState::Leaving => false,
    };
    let goes = |id: &MemberId| {
        let node = node_of(*id);
        // A node that lost its log returns under a higher member id, and the old id is removed.
        let known = topology.node(node);
        topology.forgotten_node(node).is_some()
            || known.is_some_and(|n| member(topology, group, n) > *id)
            || (Some(node) == current
                && topology
                    .node(node)
                    .is_some_and(|n| n.state == NodeState::Leaving))
    };
    Wanted {
        voters: topology
            .nodes()
            .filter(votes)
            .map(|n| member(topology, group, n))
            .collect(),
        gone: present.filter(goes).collect(),
    }
}
