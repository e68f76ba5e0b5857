//! Unreleased methods of `ClusterNode`, kept until their callers use the parts.

use leveret_cluster::GroupId;
use leveret_cluster::peers::Peers;
use leveret_cluster::raft::node::NodeGroup;
use leveret_replication::session::Leader;
use leveret_topology::{PlacementChange, Topology};
use tokio::runtime::Handle;

use crate::cluster::ClusterNode;
use crate::groups::Mirrored;

forward! { ClusterNode => .raft_groups();
    pub(crate) fn queue_groups() -> u8;
    pub(crate) fn is_stopping() -> bool;
    pub(crate) fn is_listed(topology: &Topology, raft: &NodeGroup) -> bool;
    pub(crate) fn choose_own_group(hash: u64, durable: bool, count: usize) -> Option<GroupId>;
    pub(crate) fn metadata_leader() -> Option<Leader>;
    pub(crate) fn has_leader_lease(mirrored: &Mirrored) -> bool;
}
forward! { ClusterNode => .holders();
    pub(crate) fn is_outside(group: GroupId) -> bool;
    pub(crate) fn must_not_lead(id: u64) -> bool;
    pub(crate) fn report_placement(change: PlacementChange);
}
forward! { ClusterNode => .rpc();
    pub(crate) fn peers() -> Option<&Peers>;
    pub(crate) fn runtime() -> Option<&Handle>;
}
impl ClusterNode {
    pub(crate) fn now_ms(&self) -> u64 {
        crate::lease::ClusterView::now_ms(self)
    }
}
