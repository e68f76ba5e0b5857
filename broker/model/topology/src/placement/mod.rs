//! The group table: which nodes hold the queue groups that are not on every node.
//!
//! A cluster starts with its *base groups*, which have a replica on every node and are not in the
//! table. A queue that asks for a number of replicas goes to a *placed group* of its
//! [`ReplicaClass`]. The table exists from cluster version 4; see `docs/internals/placement.md`.
//!
//! - `class` reads what a queue asks for.
//! - `choose` picks or creates the group of a new queue.
//! - `change` has the commands that change the table.
//! - `given` keeps a queue's class and priorities through a restore and through growth.
//! - `moves` has the queues that change their group.
//! - `rules` has an operator's choices for the members of a group.

mod change;
mod choose;
mod class;
mod drained;
pub(crate) mod given;
pub(crate) mod moves;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use leveret_bytes::{ClusterFeature, GroupId, NodeId};
use serde::{Deserialize, Serialize};

pub use self::change::PlacementChange;
pub use self::class::{ReplicaClass, ReplicaRequest};
pub use self::given::Given;
pub use self::rules::MemberRules;
use crate::model::{Name, NodeInfo, NodeState};
use crate::state::Topology;

/// The ids of placed groups of durable queues.
pub const PLACED_DURABLE: Range<GroupId> = GroupId(288)..GroupId(512);
/// The ids of placed groups of non-durable queues.
pub const PLACED_TRANSIENT: Range<GroupId> = GroupId(544)..GroupId(768);
/// How often one node can be added to one group. A Raft member id has nine bits for it.
pub const ADMISSIONS_MAX: u16 = 511;

/// How far a node's membership in a placed group has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaState {
    /// The node is to vote, and the group's leader has not reported that it does.
    Adding,
    /// The node votes.
    Voter,
    /// The node is to leave. It keeps its log, because it may still vote.
    Removing,
    /// The group does not have the node, which deletes its log.
    Removed,
}

/// One node's part in a placed group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedReplica {
    /// How often the node was added to the group, from 1. Each admission is another Raft member.
    pub admission: u16,
    /// The state of this admission.
    pub state: ReplicaState,
    /// The node has reported a durable log for this admission.
    pub started: bool,
    /// The node's log epoch when it was admitted, or when the group last settled.
    pub epoch: u16,
}

/// A voter with which a placed group's current generation began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialMember {
    /// The node's id.
    pub node: NodeId,
    /// The node's admission at that time.
    pub admission: u16,
    /// The node's log epoch at that time.
    pub epoch: u16,
}

/// A queue group with its own members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedGroup {
    /// The replicas that the group is to have.
    pub class: ReplicaClass,
    /// The index of the last command that changed the group's members or their states.
    pub revision: u64,
    /// Every node that is or was in the group, by id.
    pub replicas: BTreeMap<NodeId, PlacedReplica>,
    /// The first voters. The first of them starts the first election.
    pub initial: Vec<InitialMember>,
    /// The only initial member began with the messages of its previous admission.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inherited: bool,
    /// An operator's choices, which override the class.
    #[serde(default, skip_serializing_if = "MemberRules::is_empty")]
    pub rules: MemberRules,
}

impl PlacedGroup {
    fn nodes_in(&self, states: &'static [ReplicaState]) -> impl Iterator<Item = NodeId> {
        let replicas = self.replicas.iter();
        replicas.filter_map(move |(node, r)| states.contains(&r.state).then_some(*node))
    }

    /// The nodes that run a replica, including those that are being added or removed.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        use ReplicaState::{Adding, Removing, Voter};
        self.nodes_in(&[Adding, Voter, Removing])
    }

    /// The nodes that are to vote once the group has settled.
    pub fn targets(&self) -> impl Iterator<Item = NodeId> {
        self.nodes_in(&[ReplicaState::Adding, ReplicaState::Voter])
    }

    /// The nodes that vote and stay.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.nodes_in(&[ReplicaState::Voter])
    }

    /// The replica that `node` runs, if it is a holder.
    pub fn replica(&self, node: NodeId) -> Option<&PlacedReplica> {
        let replica = self.replicas.get(&node);
        replica.filter(|replica| replica.state != ReplicaState::Removed)
    }

    /// Whether no node is being added or removed.
    pub fn is_settled(&self) -> bool {
        self.holders().eq(self.voters())
    }
}

/// The attributes of a node that placement uses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodePlacement {
    /// The node's `cluster.zone`; empty if it has none.
    pub zone: Name,
    /// The node's `cluster.default_replicas`.
    pub default_replicas: Option<u8>,
    /// The node is to hold no placed replica, and not to vote in the metadata group.
    pub vacated: bool,
    /// The node has been down for `cluster.replace_after`. Its replicas are rebuilt elsewhere.
    pub absent: bool,
}

impl NodePlacement {
    /// Whether the node's replicas are to move to other nodes.
    pub fn is_evacuated(&self) -> bool {
        self.vacated || self.absent
    }
}

/// The placed groups and the nodes' placement settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupTable {
    groups: BTreeMap<GroupId, PlacedGroup>,
    nodes: BTreeMap<NodeId, NodePlacement>,
    #[serde(default, skip_serializing_if = "moves::Moves::is_empty")]
    pub(crate) moves: moves::Moves,
    /// The number of queues in each group. A snapshot's queues restore it.
    #[serde(skip)]
    queues: BTreeMap<GroupId, u64>,
}

impl GroupTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.nodes.is_empty() && self.moves.is_empty()
    }

    /// Counts a queue that was created in, or deleted from, `group`.
    pub(crate) fn count_queue(&mut self, group: GroupId, change: i64) {
        let queues = self.queues.entry(group).or_default();
        *queues = queues.saturating_add_signed(change);
        if *queues == 0 {
            self.queues.remove(&group);
        }
    }

    /// Counts the queues again, from the group of each.
    pub(crate) fn recount(&mut self, groups: impl Iterator<Item = GroupId>) {
        self.queues.clear();
        groups.for_each(|group| self.count_queue(group, 1));
    }

    /// Drops all that is known of a node that was removed from the cluster.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        for group in self.groups.values_mut() {
            group.replicas.remove(&node);
            group.rules.pinned.remove(&node);
            group.rules.excluded.remove(&node);
        }
    }
}

impl Topology {
    /// The number of queues in any group.
    pub fn queue_count(&self, group: GroupId) -> u64 {
        self.table.queues.get(&group).copied().unwrap_or(0)
    }

    /// Whether the cluster version allows placed groups and metadata learners.
    pub fn has_placement(&self) -> bool {
        !self.nodes.is_empty() && ClusterFeature::Placement.is_on(self)
    }

    /// The placed groups, by id.
    pub fn placed_groups(&self) -> impl Iterator<Item = (GroupId, &PlacedGroup)> {
        self.table.groups.iter().map(|(id, group)| (*id, group))
    }

    /// A placed group. `None` for the metadata group and the base groups.
    pub fn placed_group(&self, group: GroupId) -> Option<&PlacedGroup> {
        self.table.groups.get(&group)
    }

    /// The nodes that run a replica of any group: all nodes, unless the group is placed.
    pub fn holders_of(&self, group: GroupId) -> BTreeSet<NodeId> {
        match self.placed_group(group) {
            Some(placed) => placed.holders().collect(),
            None => self.nodes.keys().copied().collect(),
        }
    }

    /// The number of queues in a placed group.
    pub fn queues_in(&self, group: GroupId) -> u64 {
        self.placed_group(group)
            .map_or(0, |_| self.queue_count(group))
    }

    /// A node's placement settings.
    pub fn node_placement(&self, node: NodeId) -> NodePlacement {
        self.table.nodes.get(&node).cloned().unwrap_or_default()
    }

    /// The replica count of a queue that asks for nothing: the highest that a node has configured.
    pub fn default_replicas(&self) -> Option<u8> {
        let nodes = self.table.nodes.values();
        nodes.filter_map(|node| node.default_replicas).max()
    }

    /// The nodes that may be given a placed replica: full members, unless vacated or absent.
    pub fn eligible_nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        let is_evacuated = |id| self.table.nodes.get(&id).is_some_and(|n| n.is_evacuated());
        let nodes = self.nodes.values();
        nodes.filter(move |node| node.state == NodeState::Member && !is_evacuated(node.id))
    }
}
