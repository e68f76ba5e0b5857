//! Pure functions that derive from the group table what a placed group's holders and its leader do
//! next.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::is_durable;
use leveret_cluster::raft::reconcile::Wanted;
use leveret_cluster::raft::types::{admission_of, member_of, node_of, with_admission};
use leveret_topology::{
    Command, FormGroup, InitialMember, NodeState, PlacedGroup, PlacementChange, ReplicaState,
    Topology,
};

use crate::replicas::groups::member_ids::{generation, member};

/// A replica that runs on a node.
#[derive(Clone, Copy, Debug)]
pub struct Running {
    /// Its member id.
    pub member: MemberId,
    /// It has seen no term yet.
    pub is_new: bool,
}

/// What a node does next about its replica of a placed group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaStep {
    /// Start a replica without data. Only metadata that have caught up may cause this.
    Start {
        /// Its member id.
        member: MemberId,
        /// The membership that its log begins with; empty unless it is an initial member.
        initial: BTreeSet<MemberId>,
    },
    /// Start this member with an empty log. The node had the replica and lost it, so it must be
    /// recovering first. The initial members must not be seeded: they may be a minority by now.
    Recover(MemberId),
    /// The node has lost the group's only replica. Propose this change, and report the loss.
    GiveUp(PlacementChange),
    /// Make the running replica this member, the only voter of the next generation.
    Inherit(MemberId),
    /// Stop the replica and delete it.
    Stop,
    /// Propose this change.
    Report(PlacementChange),
    /// Start the group's first election.
    Elect,
}

/// A member id in a placed group's current generation.
fn placed_member(topology: &Topology, group: GroupId, of: &InitialMember) -> MemberId {
    let epoch = if is_durable(group) { 0 } else { of.epoch };
    let member = member_of(generation(topology, group), of.node, epoch);
    with_admission(member, of.admission)
}

/// The next step of `node`, whose log epoch is `epoch`, in a placed group.
pub(crate) fn replica_step(
    topology: &Topology,
    group: GroupId,
    node: NodeId,
    epoch: u16,
    running: Option<Running>,
) -> Option<ReplicaStep> {
    let placed = topology.placed_group(group)?;
    let replica = placed.replicas.get(&node)?;
    let (admission, is_removed) = (replica.admission, replica.state == ReplicaState::Removed);
    let own = InitialMember {
        node,
        admission,
        epoch,
    };
    let member = placed_member(topology, group, &own);
    let initial = || {
        let members = placed.initial.iter();
        members.map(|initial| placed_member(topology, group, initial))
    };
    let Some(running) = running else {
        let is_initial = initial().any(|initial| initial == member);
        let initial = initial().filter(|_| is_initial).collect();
        return if is_removed {
            None
        } else if !replica.started {
            Some(ReplicaStep::Start { member, initial })
        } else if placed.holders().eq([node]) {
            Some(ReplicaStep::GiveUp(PlacementChange::Recreate {
                group,
                revision: placed.revision,
                nodes: vec![node],
            }))
        } else {
            Some(ReplicaStep::Recover(member))
        };
    };
    if admission_of(running.member) > admission {
        // The metadata are older than the replica.
        return None;
    }
    let inherits = placed.is_inherited && initial().next() == Some(member) && !is_removed;
    let is_heir = if replica.started {
        // The node has inherited before, so this replica is an older copy. It counts only if the
        // group has no other.
        admission_of(running.member) < admission && placed.holders().eq([node])
    } else {
        admission_of(running.member) + 1 == admission
    };
    if inherits && is_heir {
        return Some(ReplicaStep::Inherit(member));
    }
    if admission_of(running.member) < admission || is_removed {
        return Some(ReplicaStep::Stop);
    }
    if !replica.started {
        return Some(ReplicaStep::Report(PlacementChange::Started {
            group,
            node,
            admission,
        }));
    }
    let has_started = |of: &&InitialMember| placed.replica(of.node).is_some_and(|r| r.started);
    let elects = running.is_new
        && initial().next() == Some(running.member)
        && placed.initial.iter().filter(has_started).count() * 2 > placed.initial.len();
    elects.then_some(ReplicaStep::Elect)
}

/// The target membership of a placed group whose current members are `present`.
pub(crate) fn placed_target(
    topology: &Topology,
    (group, placed): (GroupId, &PlacedGroup),
    present: impl Iterator<Item = MemberId>,
) -> Wanted {
    // A voter that is down and is to be replaced keeps the member ids that it has. If it has lost
    // its log, its new id would never catch up, and the addition of its successor would not settle.
    let member_of = |node: NodeId| {
        let info = topology.node(node)?;
        let is_given_up = !info.up
            && placed.voters().any(|voter| voter == node)
            && (info.state == NodeState::Leaving
                || topology.node_placement(node).is_evacuated()
                || placed.rules.excluded.contains(&node));
        (!is_given_up).then(|| member(topology, group, info))
    };
    let goes = |id: &MemberId| {
        let node = node_of(*id);
        let leaves = placed.replicas.get(&node).is_some_and(|replica| {
            replica.admission >= admission_of(*id)
                && matches!(
                    replica.state,
                    ReplicaState::Removing | ReplicaState::Removed
                )
        });
        leaves || topology.forgotten_node(node).is_some() || member_of(node) > Some(*id)
    };
    Wanted {
        voters: placed.targets().filter_map(member_of).collect(),
        gone: present.filter(goes).collect(),
    }
}

/// The change that a placed group's leader proposes once the group has its target membership. The
/// leader must hold its leader lease, or another leader may have changed the members since.
pub(crate) fn settlement(topology: &Topology, group: GroupId) -> Option<PlacementChange> {
    let placed = topology.placed_group(group).filter(|g| !g.is_settled())?;
    let revision = placed.revision;
    Some(PlacementChange::Settle { group, revision })
}

/// The command that recreates a base group or a placed group as `form` says.
pub(crate) fn recreating_command(topology: &Topology, form: FormGroup) -> Command {
    let Some(placed) = topology.placed_group(form.group) else {
        return Command::FormGroup(form);
    };
    let mut nodes: Vec<NodeId> = form.members.iter().copied().map(node_of).collect();
    if nodes.is_empty() {
        // All holders are leaving. The mover adds the other replicas. A vacated node is the last
        // resort, because the holders cannot be removed until the group works again.
        let members = topology
            .nodes()
            .filter(|node| node.state == NodeState::Member);
        let running = topology
            .eligible_nodes()
            .chain(members)
            .find(|node| node.up);
        nodes.extend(running.map(|node| node.id));
    }
    nodes.sort_by_key(|node| !topology.node(*node).is_some_and(|node| node.up));
    Command::from(PlacementChange::Recreate {
        group: form.group,
        revision: placed.revision,
        nodes,
    })
}

#[cfg(test)]
mod tests {
    use leveret_topology::{
        ChangeNode, DeclareQueue, DefaultContent, NodeDown, PLACED_DURABLE, PLACED_TRANSIENT,
    };

    use super::*;
    use crate::membership::members::force_standalone::claim_placed_group;
    use crate::membership::placement::target_members;
    use crate::replicas::groups::log_reports::has_lost_majority;
    use crate::replicas::groups::member_ids::must_not_lead_group;
    use crate::replicas::groups::node_up as up;

    const GROUP: GroupId = PLACED_DURABLE.start;

    /// Four nodes, and one placed group on the first three.
    struct Cluster(Topology, u64);

    impl Cluster {
        fn new() -> Cluster {
            let mut cluster = Cluster(Topology::new(), 0);
            (1..=4).for_each(|node| cluster.apply(up(NodeId(node), 0)));
            cluster.apply(Command::SetClusterVersion(4));
            for command in DefaultContent::default().commands([1, 2, 3, 4]) {
                cluster.apply(command);
            }
            let mut declare = DeclareQueue::new("/", "q");
            declare.durable = true;
            declare.arguments.insert("x-queue-type", "quorum");
            declare.arguments.insert("x-quorum-initial-group-size", 3);
            cluster.apply(Command::from(declare));
            cluster
        }

        fn apply(&mut self, command: impl Into<Command>) {
            self.1 += 1;
            command.into().apply(&mut self.0, self.1).expect("applied");
        }

        fn change(&mut self, node: NodeId, adds: bool) {
            let (group, revision) = (GROUP, self.0.placed_group(GROUP).expect("placed").revision);
            self.apply(if adds {
                PlacementChange::Add {
                    group,
                    revision,
                    node,
                }
            } else {
                PlacementChange::Remove {
                    group,
                    revision,
                    node,
                }
            });
        }

        fn settle(&mut self) {
            self.apply(settlement(&self.0, GROUP).expect("unsettled"));
        }

        fn step(&self, node: NodeId, admission: Option<u16>) -> Option<ReplicaStep> {
            let running = admission.map(|admission| Running {
                member: id(node, admission),
                is_new: true,
            });
            replica_step(&self.0, GROUP, node, 0, running)
        }

        fn report(&mut self, node: NodeId) {
            let Some(ReplicaStep::Report(started)) = self.step(node, Some(1)) else {
                panic!("node {node} reports nothing");
            };
            self.apply(started);
        }
    }

    fn id(node: NodeId, admission: u16) -> MemberId {
        with_admission(member_of(0, node, 0), admission)
    }

    #[test]
    fn first_member_elects_once_a_majority_has_started() {
        let mut cluster = Cluster::new();
        let (member, initial) = (
            id(NodeId(1), 1),
            [id(NodeId(1), 1), id(NodeId(2), 1), id(NodeId(3), 1)].into(),
        );
        let start = ReplicaStep::Start { member, initial };
        assert_eq!(cluster.step(NodeId(1), None), Some(start));
        assert_eq!(cluster.step(NodeId(4), None), None);
        cluster.report(NodeId(1));
        assert_eq!(cluster.step(NodeId(1), Some(1)), None);
        cluster.report(NodeId(3));
        assert_eq!(cluster.step(NodeId(1), Some(1)), Some(ReplicaStep::Elect));
        assert_eq!(cluster.step(NodeId(3), Some(1)), None);
    }

    #[test]
    fn replica_of_a_cancelled_move_must_not_lead() {
        let mut cluster = Cluster::new();
        cluster.change(NodeId(4), true);
        assert!(!must_not_lead_group(&cluster.0, GROUP, NodeId(4)));
        cluster.change(NodeId(4), false);
        assert!(must_not_lead_group(&cluster.0, GROUP, NodeId(4)));
        assert!(!must_not_lead_group(&cluster.0, GROUP, NodeId(3)));
        assert!(!must_not_lead_group(
            &cluster.0,
            leveret_cluster::METADATA_GROUP,
            NodeId(4)
        ));
    }

    #[test]
    fn replica_that_had_started_and_is_missing_recovers() {
        let mut cluster = Cluster::new();
        cluster.report(NodeId(2));
        assert_eq!(
            cluster.step(NodeId(2), None),
            Some(ReplicaStep::Recover(id(NodeId(2), 1)))
        );
    }

    #[test]
    fn only_replica_that_is_missing_is_given_up() {
        let mut cluster = Cluster::new();
        cluster.report(NodeId(1));
        for node in [2, 3].map(NodeId) {
            cluster.change(node, false);
            assert_eq!(
                cluster.step(NodeId(1), None),
                Some(ReplicaStep::Recover(id(NodeId(1), 1)))
            );
            cluster.settle();
        }
        let Some(ReplicaStep::GiveUp(change)) = cluster.step(NodeId(1), None) else {
            panic!("the group waits for a log that no node has");
        };
        cluster.apply(change);
        let step = cluster.step(NodeId(1), None);
        assert!(matches!(step, Some(ReplicaStep::Start { .. })), "{step:?}");
    }

    #[test]
    fn group_of_leaving_nodes_is_recreated_on_a_vacated_node_if_no_other_is_left() {
        let mut cluster = Cluster::new();
        cluster.apply(PlacementChange::Vacate {
            node: NodeId(4),
            vacated: true,
        });
        for node in (1..=3).map(NodeId) {
            cluster.apply(Command::ForgetNode(ChangeNode { node }));
        }
        let form = FormGroup {
            group: GROUP,
            generation: 1,
            members: Vec::new(),
        };
        cluster.apply(recreating_command(&cluster.0, form));
        let placed = cluster.0.placed_group(GROUP).expect("placed");
        assert!(placed.voters().eq([NodeId(4)]));
    }

    #[test]
    fn forced_standalone_node_keeps_a_replica_that_is_being_moved() {
        for (node, adds) in [(3, false), (4, true)] {
            let mut cluster = Cluster::new();
            cluster.change(NodeId(node), adds);
            cluster.report(NodeId(node));
            cluster.apply(claim_placed_group(&cluster.0, NodeId(node)).expect("a change"));
            let step = cluster.step(NodeId(node), Some(1));
            assert!(matches!(step, Some(ReplicaStep::Inherit(_))), "{step:?}");
            assert_eq!(claim_placed_group(&cluster.0, NodeId(node)), None);
        }
    }

    #[test]
    fn older_copy_does_not_inherit_a_group_that_has_other_holders_by_now() {
        let mut cluster = Cluster::new();
        cluster.change(NodeId(3), false);
        cluster.report(NodeId(3));
        cluster.apply(claim_placed_group(&cluster.0, NodeId(3)).expect("a change"));
        cluster.apply(PlacementChange::Started {
            group: GROUP,
            node: NodeId(3),
            admission: 2,
        });
        let step = cluster.step(NodeId(3), Some(1));
        assert!(matches!(step, Some(ReplicaStep::Inherit(_))), "{step:?}");
        cluster.change(NodeId(4), true);
        assert_eq!(cluster.step(NodeId(3), Some(1)), Some(ReplicaStep::Stop));
    }

    #[test]
    fn holder_that_is_added_or_removed_has_lost_its_log_only_after_a_power_cut() {
        let is_lost = |cluster: &Cluster, reporters: &[NodeId]| {
            let placed = cluster.0.placed_group(GROUP).expect("placed");
            has_lost_majority(&cluster.0, placed, |node| reporters.contains(&node))
        };
        let mut cluster = Cluster::new();
        cluster.apply(up(NodeId(4), 1));
        cluster.change(NodeId(4), true);
        assert!(!is_lost(&cluster, &[1, 4].map(NodeId)) && is_lost(&cluster, &[1, 2].map(NodeId)));
        cluster.apply(up(NodeId(4), 2));
        assert!(is_lost(&cluster, &[1, 4].map(NodeId)));
        cluster.settle();
        cluster.change(NodeId(4), false);
        assert!(!is_lost(&cluster, &[1, 4].map(NodeId)) && is_lost(&cluster, &[1, 2].map(NodeId)));
        cluster.apply(up(NodeId(4), 3));
        assert!(is_lost(&cluster, &[1, 4].map(NodeId)));
    }

    #[test]
    fn forgotten_voters_count_as_lost_only_if_down_and_beside_a_lost_log() {
        let mut cluster = Cluster::new();
        let is_lost = |cluster: &Cluster, reporter: u64| {
            let placed = cluster.0.placed_group(GROUP).expect("placed");
            has_lost_majority(&cluster.0, placed, |node| node == NodeId(reporter))
        };
        for node in [1, 2].map(NodeId) {
            cluster.apply(Command::ForgetNode(ChangeNode { node }));
        }
        assert!(!is_lost(&cluster, 3));
        for (node, boot) in [(1, 1), (2, 1)] {
            cluster.apply(Command::NodeDown(NodeDown {
                node: NodeId(node),
                boot,
            }));
        }
        assert!(!is_lost(&cluster, 0) && is_lost(&cluster, 3));
    }

    #[test]
    fn replacement_does_not_wait_for_a_dead_voter_that_had_lost_its_log() {
        let (group, node, boot) = (PLACED_TRANSIENT.start, 3, 1);
        let forget = Command::ForgetNode(ChangeNode { node: NodeId(node) });
        for give_up in [
            forget,
            PlacementChange::MarkAbsent { node: NodeId(node) }.into(),
        ] {
            let mut cluster = Cluster::new();
            let mut placed = cluster.0.placed_group(GROUP).expect("placed").clone();
            let learner = member_of(0, NodeId(node), 1);
            let present = [
                id(NodeId(1), 0),
                id(NodeId(2), 0),
                id(NodeId(node), 0),
                learner,
            ];
            let target = |cluster: &Cluster, placed: &PlacedGroup| {
                placed_target(&cluster.0, (group, placed), present.into_iter())
            };
            cluster.apply(up(NodeId(node), 1));
            cluster.apply(Command::NodeDown(NodeDown {
                node: NodeId(node),
                boot,
            }));
            assert!(target(&cluster, &placed).voters.contains(&learner));
            cluster.apply(give_up);
            let wanted = target(&cluster, &placed);
            assert!(
                wanted
                    .voters
                    .iter()
                    .map(|id| node_of(*id))
                    .eq([1, 2].map(NodeId))
            );
            assert!(wanted.gone.is_empty());
            placed
                .replicas
                .get_mut(&NodeId(node))
                .expect("a replica")
                .state = ReplicaState::Removing;
            assert_eq!(
                target(&cluster, &placed).gone,
                [id(NodeId(node), 0), learner].into()
            );
        }
    }

    #[test]
    fn replica_is_deleted_only_after_its_removal_has_settled() {
        let mut cluster = Cluster::new();
        cluster.report(NodeId(3));
        cluster.change(NodeId(3), false);
        let present = [id(NodeId(1), 1), id(NodeId(2), 1), id(NodeId(3), 1)];
        let wanted = target_members(&cluster.0, GROUP, present.into_iter());
        assert_eq!(wanted.gone, [id(NodeId(3), 1)].into());
        assert_eq!(cluster.step(NodeId(3), Some(1)), None);
        cluster.settle();
        assert_eq!(cluster.step(NodeId(3), Some(1)), Some(ReplicaStep::Stop));
        // A later admission, which these metadata lack, is left alone.
        assert_eq!(cluster.step(NodeId(3), Some(2)), None);
        let later = target_members(&cluster.0, GROUP, [id(NodeId(3), 2)].into_iter());
        assert!(later.gone.is_empty());

        cluster.change(NodeId(3), true);
        assert_eq!(cluster.step(NodeId(3), Some(1)), Some(ReplicaStep::Stop));
        let (member, initial) = (id(NodeId(3), 2), BTreeSet::new());
        let start = ReplicaStep::Start { member, initial };
        assert_eq!(cluster.step(NodeId(3), None), Some(start));
    }
}
