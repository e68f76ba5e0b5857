//! Continues a placed group after the operator has forgotten its majority.
//!
//! Only `forget_cluster_node` calls this, and only for a node that was unreachable when the command
//! began. Nothing does so automatically, because a node that is down may merely be restarting.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::is_durable;
use leveret_cluster::raft::types::node_of;
use leveret_topology::{NodeInfo, NodeState, PlacementChange, Topology};

use super::planner::{Conditions, new_members};
use crate::membership::placement::Placement;
use crate::replicas::group_majorities::risk::name_queues;
use crate::replicas::groups::electable::LogEnd;

/// The holders of a group that were forgotten and are down, if they may be half of its voters.
fn lost_holders(
    topology: &Topology,
    conditions: &Conditions,
    group: GroupId,
) -> Option<BTreeSet<NodeId>> {
    let placed = topology.placed_group(group)?;
    let is_lost = |node: &NodeInfo| {
        node.state == NodeState::Leaving && !node.up && !conditions.reachable.contains(&node.id)
    };
    let lost = placed.holders();
    let lost: BTreeSet<NodeId> = lost
        .filter(|id| topology.node(*id).is_some_and(is_lost))
        .collect();
    (lost.len() * 2 >= placed.voters().count()).then_some(lost)
}

/// The change that continues a group which can never commit again. A durable group continues from
/// its longest log, and any other group starts again empty.
///
/// Returns `None` until `logs` has every holder that is not lost: the missing one may have the
/// longest log. That log also says who votes, which the table does not know during a move.
pub(super) fn rescue(
    topology: &Topology,
    conditions: &Conditions,
    group: GroupId,
    logs: &BTreeMap<NodeId, LogEnd>,
) -> Option<PlacementChange> {
    let lost = lost_holders(topology, conditions, group)?;
    let placed = topology.placed_group(group)?;
    let survivors = placed.holders().filter(|node| !lost.contains(node));
    let ends = survivors.map(|node| Some((node, logs.get(&node)?)));
    let mut ends: Vec<(NodeId, &LogEnd)> = ends.collect::<Option<_>>()?;
    ends.retain(|(_, (last, _))| last.is_some());
    let revision = placed.revision;
    if let Some((node, (_, members))) = ends.into_iter().max_by_key(|(_, (last, _))| *last) {
        let is_lost = |id: &&MemberId| {
            lost.contains(&node_of(**id)) || placed.replica(node_of(**id)).is_none()
        };
        let has_majority =
            |voters: &BTreeSet<MemberId>| voters.iter().filter(is_lost).count() * 2 < voters.len();
        if members.get_joint_config().iter().all(has_majority) {
            return None;
        }
        if is_durable(group) {
            return Some(PlacementChange::Inherit {
                group,
                revision,
                node,
            });
        }
    }
    let nodes = new_members(topology, conditions, group);
    (!nodes.is_empty()).then_some(PlacementChange::Recreate {
        group,
        revision,
        nodes,
    })
}

impl Placement {
    /// Continues the groups that have lost their majority with the forgotten node `id`, and adds a
    /// sentence for each to `losses`. Blocks: do not call on a runtime thread.
    pub(crate) fn rescue_groups(&self, id: NodeId, losses: &mut Vec<String>) {
        let conditions = self.placement_conditions();
        let groups: Vec<(GroupId, u64)> = {
            let topology = self.base.topology();
            let has_lost = |group| lost_holders(&topology, &conditions, group);
            let groups = topology.placed_groups();
            let groups =
                groups.filter(|(group, _)| has_lost(*group).is_some_and(|l| l.contains(&id)));
            groups.map(|(id, placed)| (id, placed.revision)).collect()
        };
        for (group, revision) in groups {
            let logs = self.repair.log_ends(group);
            let topology = self.base.topology();
            let is_current = topology.placed_group(group).map(|g| g.revision) == Some(revision);
            let change = rescue(&topology, &conditions, group, &logs).filter(|_| is_current);
            let queues = topology.queues_in(group);
            let names = name_queues(&topology, |queue| queue.group == group);
            drop(topology);
            // The caller retries after a refusal.
            let Some(change) = change.filter(|c| self.change_placement(c.clone()).is_ok()) else {
                continue;
            };
            let outcome = if let PlacementChange::Inherit { node: heir, .. } = change {
                let heir = self.rpc.name_of(heir);
                format!(
                    "continues from the replica on {heir}. Messages that only the forgotten nodes \
                     had are lost"
                )
            } else {
                "starts again empty. Its queues stay declared, and their messages are lost".into()
            };
            losses.push(format!(
                "Group {group} (queues: {queues}) {outcome}.{names}"
            ));
        }
    }
}
