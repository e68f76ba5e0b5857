//! Pure functions that say which Raft member a node is in a group, and whether it may lead.

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::is_durable;
use leveret_cluster::raft::group::RaftGroup;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::state_machine::ReplicatedState;
use leveret_cluster::raft::types::{
    LastingTerm, Term, generation_of, lasting_term, member_of, with_admission,
};
use leveret_topology::{NodeInfo, NodeState, Topology};
use openraft::rt::AsyncRuntime;

/// The most voters that the metadata group keeps.
pub(crate) const METADATA_VOTERS_MAX: usize = 5;

/// A group's generation according to the local metadata.
pub(crate) fn generation(topology: &Topology, group: GroupId) -> u32 {
    topology.formed(group).map_or(0, |formed| formed.generation)
}

/// A node's member id in a group.
pub(crate) fn member(topology: &Topology, group: GroupId, node: &NodeInfo) -> MemberId {
    let epoch = if is_durable(group) { 0 } else { node.epoch };
    let placed = topology.placed_group(group);
    let replica = placed.and_then(|placed| placed.replicas.get(&node.id));
    let member = member_of(generation(topology, group), node.id, epoch);
    with_admission(member, replica.map_or(0, |replica| replica.admission))
}

/// Whether this node has no usable log of the group: it is uninitialised, a learner, or not yet a
/// voter in every configuration.
pub fn lacks_log<R: AsyncRuntime, M: ReplicatedState>(raft: &RaftGroup<R, M>) -> bool {
    let membership = raft.membership();
    let configs = membership.get_joint_config();
    configs.is_empty() || !configs.iter().all(|voters| voters.contains(&raft.member()))
}

/// Converts a Raft term to one that is ordered across generations, as sessions and leaders use it.
pub fn global_term(raft: &NodeGroup, term: Term) -> LastingTerm {
    lasting_term(generation_of(raft.member()), term)
}

/// The node whose join or removal is in progress.
pub(crate) fn current_change(topology: &Topology) -> Option<&NodeInfo> {
    let first = |state| topology.nodes().find(|node| node.state == state);
    first(NodeState::Joining).or_else(|| first(NodeState::Leaving))
}

/// Whether a node must not lead: it is drained, leaving, or queued to join. A leaving or queued
/// node may be in only some groups, so as metadata leader it could not see the progress of the
/// others.
pub fn must_not_lead(topology: &Topology, node: NodeId) -> bool {
    topology.node(node).is_some_and(|info| match info.state {
        _ if info.maintenance => true,
        NodeState::Member => false,
        NodeState::Joining => current_change(topology).is_some_and(|first| first.id != node),
        NodeState::Leaving => true,
    })
}

/// Like [`must_not_lead`], but also true if the node's replica of `group` is being removed. Such a
/// replica transfers the leadership back, and the two transfers can prevent its removal.
pub(crate) fn must_not_lead_group(topology: &Topology, group: GroupId, node: NodeId) -> bool {
    let placed = topology.placed_group(group);
    must_not_lead(topology, node) || placed.is_some_and(|it| it.targets().all(|id| id != node))
}
