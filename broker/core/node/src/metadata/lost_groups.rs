//! Logs the loss of messages when a placed group continues without its forgotten majority.
//!
//! Each node that applies the change logs it, because the node that proposed it can fail or time
//! out before it learns the outcome.

use leveret_bytes::{GroupId, NodeId};
use leveret_topology::{Command, NodeState, PlacementChange, Topology};

/// A group that a command continues without its forgotten majority.
pub(super) struct LostGroup {
    group: GroupId,
    /// The node whose log the group keeps.
    heir: Option<NodeId>,
}

impl LostGroup {
    /// `topology` is the state before `command`.
    pub(super) fn of(command: &Command, topology: &Topology) -> Option<LostGroup> {
        let Command::ChangePlacement(change) = command else {
            return None;
        };
        let (group, heir) = match *change {
            PlacementChange::Inherit { group, node, .. } => (group, Some(node)),
            PlacementChange::Recreate { group, .. } => (group, None),
            _ => return None,
        };
        let placed = topology.placed_group(group)?;
        let holders = placed.holders().filter_map(|id| topology.node(id));
        let forgotten =
            holders.filter(|node| node.state == NodeState::Leaving && Some(node.id) != heir);
        (forgotten.count() * 2 >= placed.voters().count()).then_some(LostGroup { group, heir })
    }

    /// Call this once the command is accepted.
    pub(super) fn log(self, topology: &Topology) {
        let (group, queues) = (self.group, topology.queues_in(self.group));
        match self.heir.and_then(|id| topology.node(id)) {
            Some(heir) => tracing::warn!(
                group = group.0,
                queues,
                peer = %heir.name,
                "the majority of a group was on forgotten nodes; it continues from the longest \
                 remaining log. Messages that only the forgotten nodes had are lost"
            ),
            None => tracing::warn!(
                group = group.0,
                queues,
                "the nodes of a group were forgotten while they were down; its queues stay \
                 declared, and their messages are lost"
            ),
        }
    }
}
