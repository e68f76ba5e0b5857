//! Chooses the voters of the metadata group. All other nodes are learners.

use std::collections::BTreeSet;

use leveret_bytes::{MemberId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::reconcile::Wanted;
use leveret_cluster::raft::types::{Membership, node_of};
use leveret_topology::{NodeInfo, NodeState, Topology};

use super::target_members;
use crate::replicas::groups::member_ids::METADATA_VOTERS_MAX;

/// The target membership of the metadata group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MetadataTarget {
    /// The members to promote and to remove.
    pub wanted: Wanted,
    /// The voters that become learners once `wanted` is reached.
    pub demote: BTreeSet<MemberId>,
}

/// The target of the metadata group, whose current members are `present`.
///
/// Voters are spread over zones. Within that rule a voter keeps its vote, unless it is vacated or
/// absent. A learner that is marked down is not chosen, because its promotion would hold up all
/// other changes.
pub(crate) fn metadata_target(topology: &Topology, present: &Membership) -> MetadataTarget {
    let members = present.nodes().map(|(id, ())| *id);
    let mut wanted = target_members(topology, METADATA_GROUP, members);
    let mut demote = BTreeSet::new();
    if topology.has_placement() {
        let voters: BTreeSet<NodeId> = present.voter_ids().map(node_of).collect();
        let staying = wanted.voters.iter().map(|id| node_of(*id));
        let chosen = choose(topology, staying.collect(), &voters);
        let is_chosen = |id: &MemberId| chosen.contains(&node_of(*id));
        (wanted.voters, demote) = wanted.voters.iter().copied().partition(is_chosen);
        demote.retain(|id| voters.contains(&node_of(*id)));
    }
    MetadataTarget { wanted, demote }
}

fn choose(
    topology: &Topology,
    staying: Vec<NodeId>,
    voters: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let has_room = staying.len() <= METADATA_VOTERS_MAX;
    let may_vote = |node: &NodeInfo| {
        voters.contains(&node.id) || node.up || (has_room && node.state == NodeState::Joining)
    };
    let mut left = staying;
    left.retain(|id| topology.node(*id).is_some_and(may_vote));
    let mut chosen = BTreeSet::new();
    while chosen.len() < METADATA_VOTERS_MAX {
        let rank = |id: &NodeId| {
            let own = topology.node_placement(*id);
            let shares_zone = |other: &&NodeId| topology.node_placement(**other).zone == own.zone;
            let in_zone = chosen.iter().filter(shares_zone).count();
            (own.is_evacuated(), in_zone, !voters.contains(id))
        };
        let Some(best) = left.iter().copied().min_by_key(rank) else {
            break;
        };
        left.retain(|id| *id != best);
        chosen.insert(best);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use leveret_cluster::raft::types::member_id;
    use leveret_topology::{ChangeNode, Command, NodeDown, PlacementChange};

    use super::*;
    use crate::replicas::groups::node_up as up;

    /// The nodes that are to vote and those to demote, among seven of which `voters` vote.
    fn target(version: u16, more: &[Command], voters: &[NodeId]) -> (Vec<NodeId>, Vec<NodeId>) {
        let mut topology = Topology::new();
        let ups = (1..=7).map(|node| up(NodeId(node), 0));
        let commands = ups.chain([Command::SetClusterVersion(version)]);
        for (index, command) in (1..).zip(commands.chain(more.iter().cloned())) {
            command.apply(&mut topology, index).expect("applied");
        }
        let voters = voters.iter().map(|node| member_id(*node, 0)).collect();
        let all = (1..=7).map(|node| member_id(NodeId(node), 0));
        let target = metadata_target(&topology, &Membership::new_with_defaults(vec![voters], all));
        let nodes = |members: BTreeSet<MemberId>| members.into_iter().map(node_of).collect();
        (nodes(target.wanted.voters), nodes(target.demote))
    }

    #[test]
    fn five_nodes_vote_from_version_4() {
        let all = [1, 2, 3, 4, 5, 6, 7].map(NodeId);
        assert_eq!(target(3, &[], &all), (all.to_vec(), vec![]));
        assert_eq!(
            target(4, &[], &all),
            (
                vec![NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)],
                vec![NodeId(6), NodeId(7)]
            )
        );
        let later = [2, 3, 5, 6, 7].map(NodeId);
        assert_eq!(target(4, &[], &later), (later.to_vec(), vec![]));
    }

    #[test]
    fn running_learner_replaces_a_leaving_voter() {
        let (node, boot) = (6, 1);
        let more = [
            Command::NodeDown(NodeDown {
                node: NodeId(node),
                boot,
            }),
            Command::ForgetNode(ChangeNode { node: NodeId(2) }),
        ];
        assert_eq!(
            target(4, &more, &[1, 2, 3, 4, 5].map(NodeId)).0,
            [1, 3, 4, 5, 7].map(NodeId)
        );
    }

    #[test]
    fn no_zone_of_three_keeps_a_majority_of_the_voters() {
        let zones = (1..).map(NodeId).zip(["a", "a", "a", "b", "b", "c", "c"]);
        let describe = |(node, zone): (NodeId, &str)| {
            Command::from(PlacementChange::Describe {
                node,
                zone: zone.into(),
                default_replicas: None,
            })
        };
        let more: Vec<Command> = zones.map(describe).collect();
        let spread = [1, 2, 4, 5, 6].map(NodeId).to_vec();
        assert_eq!(
            target(4, &more, &[1, 2, 3, 4, 5].map(NodeId)),
            (spread.clone(), vec![NodeId(3)])
        );
        assert_eq!(target(4, &more, &spread), (spread.clone(), vec![]));
    }
}
