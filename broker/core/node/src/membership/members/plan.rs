//! Pure functions that derive the membership plan from the metadata: which change is in progress,
//! which members each group should have, and when the change is complete.

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::types::{Membership as Members, node_of};
use leveret_cluster::{METADATA_GROUP, is_placed};
use leveret_topology::{ChangeNode, Command, NodeInfo, NodeState, Topology};

use crate::membership::placement::metadata_target;
use crate::replicas::groups::member_ids::{current_change, member};

/// A node that must become a learner of the metadata group, because metadata changes wait for every
/// reachable node. A joining node is added before its join starts. A full member is missing if the
/// leader changed during its demotion: the next leader completes that change as a removal.
pub(super) fn next_learner(topology: &Topology, present: &Members) -> Option<MemberId> {
    let staying = topology.nodes().filter(|n| n.state != NodeState::Leaving);
    let mut members = staying.map(|n| member(topology, METADATA_GROUP, n));
    members.find(|member| present.get_node(member).is_none())
}

/// A leaving node that was removed from the metadata group while it was down, and `needs_metadata`
/// now that it is back. It becomes a learner again until its replicas have moved.
pub(super) fn returned_leaver(
    topology: &Topology,
    present: &Members,
    needs_metadata: impl Fn(NodeId) -> bool,
) -> Option<MemberId> {
    let leaving = topology.nodes().filter(|n| n.state == NodeState::Leaving);
    let mut members = leaving.map(|n| member(topology, METADATA_GROUP, n));
    members.find(|member| present.get_node(member).is_none() && needs_metadata(node_of(*member)))
}

/// Whether a leaving node must stay in the metadata group for now, because a queue group still has
/// it or that group's membership is unknown here. Metadata changes wait for every reachable node,
/// and would stall if it left earlier.
pub(super) fn keeps_metadata(
    topology: &Topology,
    node: NodeId,
    mut queues: impl Iterator<Item = Members>,
) -> bool {
    let leaves = |info: &NodeInfo| info.state == NodeState::Leaving;
    let has = |members: Members| {
        let is_known = !members.get_joint_config().is_empty();
        !is_known || members.nodes().any(|(id, ())| node_of(*id) == node)
    };
    topology.node(node).is_some_and(leaves) && (holds_placed(topology, node) || queues.any(has))
}

/// Whether a node has a replica of any placed group.
fn holds_placed(topology: &Topology, node: NodeId) -> bool {
    let mut groups = topology.placed_groups();
    groups.any(|(_, placed)| placed.replica(node).is_some())
}

/// The command that ends the current change, once all groups have completed it. Each group comes
/// with its committed membership, or `None` while a change is uncommitted.
pub(crate) fn completing_command(
    topology: &Topology,
    groups: impl Iterator<Item = (GroupId, Option<Members>)>,
) -> Option<Command> {
    let current = current_change(topology)?;
    if current.state == NodeState::Leaving && holds_placed(topology, current.id) {
        return None;
    }
    for (group, membership) in groups.filter(|(group, _)| !is_placed(*group)) {
        let membership = membership?;
        let uniform = membership.get_joint_config().len() == 1;
        let done = uniform
            && match current.state {
                NodeState::Leaving => !membership
                    .nodes()
                    .any(|(id, ())| node_of(*id) == current.id),
                _ => {
                    let member = member(topology, group, current);
                    let learns = group == METADATA_GROUP
                        && membership.get_node(&member).is_some()
                        && !metadata_target(topology, &membership)
                            .wanted
                            .voters
                            .contains(&member);
                    learns || membership.voter_ids().any(|id| id == member)
                }
            };
        if !done {
            return None;
        }
    }
    let change = ChangeNode { node: current.id };
    Some(match current.state {
        NodeState::Leaving => Command::NodeRemoved(change),
        _ => Command::NodeJoined(change),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use leveret_cluster::MIRRORED_TRANSIENT;
    use leveret_cluster::raft::types::{member_id, member_of};
    use leveret_topology::{AdmitNode, FormGroup};

    use super::*;
    use crate::membership::placement::target_members;
    use crate::replicas::groups::member_ids::must_not_lead;
    use crate::replicas::groups::node_up as up;

    fn topology(commands: &[Command]) -> Topology {
        let mut topology = Topology::new();
        for (index, command) in (1..).zip(commands) {
            command.apply(&mut topology, index).expect("applied");
        }
        topology
    }

    fn admit(node: NodeId) -> Command {
        Command::AdmitNode(AdmitNode {
            node,
            name: format!("n{node}@h").as_str().into(),
            address: format!("n{node}@h:1").as_str().into(),
            disk: node.0,
        })
    }

    fn of(topology: &Topology, present: &[NodeId]) -> (Vec<NodeId>, Vec<NodeId>) {
        let members = present.iter().map(|n| member_id(*n, 0));
        let wanted = target_members(topology, MIRRORED_TRANSIENT, members);
        let nodes = |members: BTreeSet<MemberId>| members.into_iter().map(node_of).collect();
        (nodes(wanted.voters), nodes(wanted.gone))
    }

    #[test]
    fn changes_run_one_at_a_time_with_joins_first() {
        let change = |node| ChangeNode { node };
        let mut commands = vec![
            up(NodeId(1), 0),
            up(NodeId(2), 0),
            up(NodeId(3), 0),
            admit(NodeId(4)),
            admit(NodeId(5)),
        ];
        commands.push(Command::ForgetNode(change(NodeId(2))));
        commands.push(Command::ForgetNode(change(NodeId(3))));
        let all = [1, 2, 3, 4, 5].map(NodeId);
        assert_eq!(
            of(&topology(&commands), &all),
            (vec![NodeId(1), NodeId(4)], vec![])
        );
        commands.push(Command::NodeJoined(change(NodeId(4))));
        assert_eq!(
            of(&topology(&commands), &all),
            (vec![NodeId(1), NodeId(4), NodeId(5)], vec![])
        );
        commands.push(Command::NodeJoined(change(NodeId(5))));
        assert_eq!(
            of(&topology(&commands), &all),
            (vec![NodeId(1), NodeId(4), NodeId(5)], vec![NodeId(2)])
        );
        commands.push(Command::NodeRemoved(change(NodeId(2))));
        // A group that still has a removed node drops it.
        assert_eq!(
            of(&topology(&commands), &all),
            (
                vec![NodeId(1), NodeId(4), NodeId(5)],
                vec![NodeId(2), NodeId(3)]
            )
        );
    }

    #[test]
    fn node_queued_to_join_becomes_metadata_learner() {
        let topology = topology(&[
            up(NodeId(1), 0),
            up(NodeId(2), 0),
            up(NodeId(3), 0),
            admit(NodeId(4)),
            admit(NodeId(5)),
        ]);
        let next = |learners: &[NodeId]| {
            let voters = [1, 2, 3].map(|node| member_id(NodeId(node), 0)).into();
            let learners = learners.iter().map(|node| member_id(*node, 0));
            let present = Members::new_with_defaults(vec![voters], learners);
            next_learner(&topology, &present).map(node_of)
        };
        let seen = [next(&[]), next(&[NodeId(4)]), next(&[4, 5].map(NodeId))];
        assert_eq!(seen, [Some(NodeId(4)), Some(NodeId(5)), None]);
    }

    /// Simulation seed 40922. A new leader completed the demotion of node 1 as a removal.
    #[test]
    fn member_missing_from_metadata_group_becomes_learner_again() {
        let mut commands = Vec::from_iter((1..=6).map(|node| up(NodeId(node), 0)));
        let voters = (2..=6).map(|node| member_id(NodeId(node), 0)).collect();
        let present = Members::new_with_defaults(vec![voters], []);
        let next = |commands: &[Command]| next_learner(&topology(commands), &present);
        assert_eq!(next(&commands), Some(member_id(NodeId(1), 0)));
        commands.push(Command::ForgetNode(ChangeNode { node: NodeId(1) }));
        assert_eq!(next(&commands), None);
    }

    #[test]
    fn leaving_node_leaves_metadata_group_last() {
        let forget = Command::ForgetNode(ChangeNode { node: NodeId(3) });
        let topology = topology(&[up(NodeId(1), 0), up(NodeId(2), 0), up(NodeId(3), 0), forget]);
        let of = |nodes: &[NodeId]| {
            let voters = nodes.iter().map(|node| member_id(*node, 0)).collect();
            Members::new_with_defaults(vec![voters], [])
        };
        let keeps =
            |node, queues: Vec<Members>| keeps_metadata(&topology, node, queues.into_iter());
        assert!(keeps(
            NodeId(3),
            vec![of(&[1, 2].map(NodeId)), of(&[1, 2, 3].map(NodeId))]
        ));
        assert!(!keeps(
            NodeId(3),
            vec![of(&[1, 2].map(NodeId)), of(&[1, 2].map(NodeId))]
        ));
        // This node has no log of that group yet, so its membership is unknown.
        assert!(keeps(
            NodeId(3),
            vec![of(&[1, 2].map(NodeId)), Members::default()]
        ));
        // Node 4 is already removed.
        assert!(!keeps(NodeId(4), vec![of(&[1, 2, 4].map(NodeId))]));
    }

    #[test]
    fn node_with_lost_log_rejoins_transient_groups_under_new_member_id() {
        let mut commands = vec![up(NodeId(1), 0), up(NodeId(2), 0), up(NodeId(3), 1)];
        let present = [1, 2, 3].map(|node| member_id(NodeId(node), 0));
        let of = |commands: &[Command], group: GroupId, present: &[MemberId]| {
            let wanted = target_members(&topology(commands), group, present.iter().copied());
            let list = |members: BTreeSet<MemberId>| members.into_iter().collect::<Vec<_>>();
            (list(wanted.voters), list(wanted.gone))
        };
        let [one, two, three] = present;
        let again = member_id(NodeId(3), 1);
        let both = (vec![one, two, again], vec![three]);
        assert_eq!(of(&commands, MIRRORED_TRANSIENT, &present), both);
        for group in [
            leveret_cluster::METADATA_GROUP,
            leveret_cluster::MIRRORED_DURABLE,
        ] {
            let all = (present.to_vec(), vec![]);
            assert_eq!(of(&commands, group, &present), all);
        }
        // In a new generation, every node has a new member id.
        commands.push(Command::FormGroup(FormGroup {
            group: MIRRORED_TRANSIENT,
            generation: 1,
            members: vec![MemberId(1)],
        }));
        let next = [(1, 0), (2, 0), (3, 1)].map(|(node, epoch)| member_of(1, NodeId(node), epoch));
        let wanted = of(&commands, MIRRORED_TRANSIENT, &next);
        assert_eq!(wanted, (next.to_vec(), vec![]));
        assert_eq!(of(&commands, MIRRORED_TRANSIENT.plus(1), &present), both);
    }

    /// Simulation seed 958. A leaving node that leads the metadata group would wait forever to see
    /// a join complete in a group that it has left.
    #[test]
    fn leaving_node_must_not_lead_while_another_joins() {
        let mut commands = vec![up(NodeId(1), 0), up(NodeId(2), 0), up(NodeId(3), 0)];
        commands.push(Command::ForgetNode(ChangeNode { node: NodeId(2) }));
        commands.push(admit(NodeId(4)));
        let topology = topology(&commands);
        assert_eq!(
            current_change(&topology).map(|node| node.id),
            Some(NodeId(4))
        );
        let leads = |node: &NodeId| !must_not_lead(&topology, *node);
        let leads: Vec<NodeId> = (1..=4).map(NodeId).filter(leads).collect();
        assert_eq!(leads, [1, 3, 4].map(NodeId));
    }

    /// Simulation seed 665. A queued node that leads the metadata group would wait forever for the
    /// progress of a group that it is not in.
    #[test]
    fn node_queued_to_join_must_not_lead() {
        let mut commands = vec![
            up(NodeId(1), 0),
            up(NodeId(2), 0),
            up(NodeId(3), 0),
            admit(NodeId(4)),
            admit(NodeId(5)),
        ];
        assert!(
            !must_not_lead(&topology(&commands), NodeId(4))
                && must_not_lead(&topology(&commands), NodeId(5))
        );
        commands.push(Command::NodeJoined(ChangeNode { node: NodeId(4) }));
        assert!(!must_not_lead(&topology(&commands), NodeId(5)));
    }

    #[test]
    fn initial_member_that_never_started_votes_until_forgotten() {
        let Command::NodeUp(mut first) = up(NodeId(1), 0) else {
            unreachable!("it says that it is up");
        };
        first.founders = (1..=3).map(|id| (NodeId(id), "n@h".into())).collect();
        let mut commands = vec![Command::NodeUp(first), up(NodeId(2), 0)];
        let all = [1, 2, 3].map(NodeId);
        assert_eq!(of(&topology(&commands), &all), (all.to_vec(), vec![]));
        commands.push(Command::ForgetNode(ChangeNode { node: NodeId(3) }));
        assert_eq!(
            of(&topology(&commands), &all),
            (vec![NodeId(1), NodeId(2)], vec![NodeId(3)])
        );
    }
}
