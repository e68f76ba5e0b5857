use leveret_topology::{Command, DeclareQueue, MoveChange, ReplicaChoice};

use super::*;
use crate::replicas::groups::node_up;

const BASE_GROUPS: [GroupId; 2] = [GroupId(256), GroupId(257)];

/// A cluster whose queues all are to move.
struct Cluster {
    topology: Topology,
    index: u64,
    space: Space,
}

impl Cluster {
    /// Node `n` has `free[n - 1]` bytes.
    fn new(free: &[u64]) -> Cluster {
        let mut cluster = Cluster {
            topology: Topology::new(),
            index: 0,
            space: Space::default(),
        };
        for (node, bytes) in (1..).zip(free) {
            assert!(cluster.apply(node_up(NodeId(node), 0)));
            cluster.space.free.insert(NodeId(node), *bytes);
        }
        assert!(cluster.apply(Command::SetClusterVersion(9)));
        let vhost = serde_json::from_str(r#"{"PutVhost": {"name": "/"}}"#).unwrap();
        assert!(cluster.apply(vhost));
        cluster
    }

    fn apply(&mut self, command: Command) -> bool {
        self.index += 1;
        command.apply(&mut self.topology, self.index).is_ok()
    }

    /// Declares a queue in a base group, and asks for `count` replicas.
    fn queue(&mut self, group: GroupId, count: u8, bytes: u64) -> Bundle {
        let mut declare = DeclareQueue::new("/", &format!("q{}", self.index));
        declare.durable = true;
        (declare.placement.local, declare.placement.mirrored) = (group, group);
        assert!(self.apply(declare.into()));
        let id = self.index;
        let choose = MoveChange::Choose(vec![QueueId(id)], ReplicaChoice::Count(count));
        assert!(self.apply(Command::ChangeMoves(choose)));
        Bundle::unread(QueueId(id), 0, bytes)
    }

    fn decide(&self, bundles: &[Bundle]) -> Decision {
        let first = self.topology.queue_by_id(queues_of(bundles)[0]).unwrap();
        let planner = Planner {
            topology: &self.topology,
            space: &self.space,
            base_groups: &BASE_GROUPS,
            busy: &[],
            source: first.group,
            destination: &self.topology.destination_of(first),
        };
        planner.decide(bundles.to_vec())
    }

    /// Returns whether the state machine accepts the move.
    fn start(&mut self, decision: Decision) -> bool {
        let (plan, bundles) = decision.start.expect("a move");
        let queues = queues_of(&bundles);
        let source = self.topology.queue_by_id(queues[0]).unwrap().group;
        self.apply(Command::ChangeMoves(MoveChange::Start {
            source,
            base: source,
            token: 0,
            queues,
            plan: Some(plan),
        }))
    }

    /// Moves one queue to three replicas, and returns its new group and that group's nodes.
    fn move_queue(&mut self, bytes: u64) -> (GroupId, Vec<NodeId>) {
        let queue = self.queue(GroupId(256), 3, bytes);
        assert!(self.start(self.decide(&[queue])));
        let open = self.topology.moves().open[0].clone();
        let id = open.id;
        let cut = Vec::new();
        assert!(self.apply(Command::ChangeMoves(MoveChange::Switch { id, cut })));
        (
            open.target,
            Vec::from_iter(self.topology.holders_of(open.target)),
        )
    }
}

#[test]
fn target_avoids_nodes_that_are_full_or_unreachable() {
    let mut cluster = Cluster::new(&[0, 100, 100, 100, 100, 10]);
    cluster.space.free.remove(&NodeId(2));
    // The class gets all its groups, and the plan still follows the nodes.
    for _ in 0..14 {
        assert_eq!(cluster.move_queue(50).1, [3, 4, 5].map(NodeId));
    }
    cluster
        .space
        .free
        .extend([(NodeId(1), 100), (NodeId(3), 0)]);
    let (group, nodes) = cluster.move_queue(50);
    assert_eq!(nodes, [1, 4, 5].map(NodeId));
    assert_eq!(cluster.move_queue(50).0, group);
}

#[test]
fn unreachable_node_is_a_member_only_if_no_other_can_be() {
    let mut cluster = Cluster::new(&[100; 3]);
    cluster.space.free.remove(&NodeId(3));
    assert_eq!(cluster.move_queue(50).1, [1, 2, 3].map(NodeId));
    cluster.space.free.remove(&NodeId(2));
    let queue = cluster.queue(GroupId(256), 3, 0);
    assert_eq!(
        cluster.decide(&[queue]).blocked[0].1,
        MoveObstacle::Unavailable
    );
}

#[test]
fn queue_without_room_holds_up_no_other() {
    let mut cluster = Cluster::new(&[100; 3]);
    let bundles = [500, 40, 40, 40].map(|bytes| cluster.queue(GroupId(256), 3, bytes));
    let decision = cluster.decide(&bundles);
    assert!(
        matches!(decision.blocked[..], [(id, MoveObstacle::NoRoom(_))] if id == bundles[0].queues[0].0)
    );
    let (plan, started) = decision.start.unwrap();
    assert_eq!((plan.bytes, &started[..]), (80, &bundles[1..3]));
}

#[test]
fn two_planners_cannot_reserve_the_same_space() {
    let mut cluster = Cluster::new(&[100; 3]);
    let [first, second] = BASE_GROUPS.map(|group| [cluster.queue(group, 3, 60)]);
    let (accepted, outdated) = (cluster.decide(&first), cluster.decide(&second));
    assert!(cluster.start(accepted));
    assert!(!cluster.start(outdated));
    assert_eq!(cluster.topology.moves().open[0].bytes, 60);
    (1..=3).for_each(|node| cluster.space.reserve(NodeId(node), 60));
    let decision = cluster.decide(&second);
    assert!(decision.start.is_none() && decision.blocked.is_empty());
}

#[test]
fn queues_stay_together_only_if_they_share_much() {
    let sharing = |bytes| Bundle {
        queues: vec![(QueueId(1), 10 << 20), (QueueId(2), 10 << 20)],
        bytes,
    };
    assert_eq!(split_weak(&[sharing(11 << 20)]).len(), 1);
    assert_eq!(split_weak(&[sharing(19 << 20)]).len(), 2);
}
