//! Runs the planner against the real metadata machine. The test plays the groups' leaders.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_cluster::raft::types::{Membership, Term, log_id, member_id};
use leveret_config::PlacementSettings;
use leveret_topology::{
    AdmitNode, ChangeNode, Command, DeclareQueue, DefaultContent, NodeDown, NodeState,
    PLACED_DURABLE, PlacedGroup,
};
use proptest::prelude::*;

use super::*;
use crate::membership::placement::Mover;
use crate::membership::placement::survivor::rescue;
use crate::replicas::groups::node_up;

const FIRST: GroupId = PLACED_DURABLE.start;
/// More changes than any cluster of these tests needs.
const CHANGES_MAX: usize = 2000;

struct Cluster {
    topology: Topology,
    index: u64,
    conditions: Conditions,
    /// The number of nodes that were ever added.
    created: u64,
}

impl Cluster {
    /// One node for each zone name.
    fn new(zones: &[&str]) -> Cluster {
        let mut cluster = Cluster {
            topology: Topology::new(),
            index: 0,
            conditions: Conditions::default(),
            created: 0,
        };
        cluster.add_node("");
        cluster.apply(Command::SetClusterVersion(4));
        for command in DefaultContent::default().commands([1, 2, 3, 4]) {
            cluster.apply(command);
        }
        cluster.describe(NodeId(1), zones[0]);
        zones[1..].iter().for_each(|zone| cluster.add_node(zone));
        cluster
    }

    fn try_apply(&mut self, command: impl Into<Command>) -> bool {
        self.index += 1;
        command.into().apply(&mut self.topology, self.index).is_ok()
    }

    fn apply(&mut self, command: impl Into<Command>) {
        let command = command.into();
        assert!(self.try_apply(command.clone()), "refused: {command:?}");
    }

    fn describe(&mut self, node: NodeId, zone: &str) {
        self.apply(PlacementChange::Describe {
            node,
            zone: zone.into(),
            default_replicas: None,
        });
    }

    fn add_node(&mut self, zone: &str) {
        self.created += 1;
        self.start(NodeId(self.created));
        if !zone.is_empty() {
            self.describe(NodeId(self.created), zone);
        }
    }

    fn start(&mut self, node: NodeId) {
        self.apply(node_up(node, 0));
        self.conditions.reachable.insert(node);
    }

    fn kill(&mut self, node: NodeId) {
        let boot = 1;
        self.apply(Command::NodeDown(NodeDown { node, boot }));
        self.conditions.reachable.remove(&node);
    }

    fn forget(&mut self, node: NodeId) -> bool {
        self.try_apply(Command::ForgetNode(ChangeNode { node }))
    }

    fn vacate(&mut self, node: NodeId, vacated: bool) -> bool {
        self.try_apply(PlacementChange::Vacate { node, vacated })
    }

    fn declare_with(&mut self, queues: usize, prepare: impl Fn(&mut DeclareQueue)) {
        for _ in 0..queues {
            let mut declare = DeclareQueue::new("/", format!("q{}", self.index).as_str());
            prepare(&mut declare);
            self.apply(Command::from(declare));
        }
    }

    fn declare(&mut self, queues: usize, replicas: i32) {
        self.declare_with(queues, |declare| {
            declare.durable = true;
            declare.arguments.insert("x-queue-type", "quorum");
            let size = "x-quorum-initial-group-size";
            declare.arguments.insert(size, replicas);
        });
    }

    /// Declares a non-durable queue on the named nodes.
    fn declare_on(&mut self, names: &[&str]) -> GroupId {
        self.declare_with(1, |declare| {
            let names = names.iter().map(|name| (*name).into()).collect();
            let names = leveret_amqp_codec::FieldValue::Array(names);
            declare.arguments.insert("x-ha-policy", "nodes");
            declare.arguments.insert("x-ha-policy-params", names);
        });
        let newest = self.topology.queues().max_by_key(|queue| queue.id.0);
        newest.expect("a queue").group
    }

    fn placed(&self, group: GroupId) -> &PlacedGroup {
        self.topology.placed_group(group).expect("placed")
    }

    fn holders(&self, group: GroupId) -> Vec<NodeId> {
        self.placed(group).holders().collect()
    }

    fn load(&self, node: NodeId) -> usize {
        let groups = self.topology.placed_groups();
        groups.filter(|(_, g)| g.replica(node).is_some()).count()
    }

    fn are_most_live(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let vote = |node| {
            if self.conditions.reachable.contains(&node) {
                1
            } else {
                -1
            }
        };
        nodes.map(vote).sum::<i32>() > 0
    }

    fn plan(&self) -> Option<Move> {
        next_move(&self.topology, &self.conditions)
    }

    /// Applies the planner's next change, which the table must accept, and checks its safety.
    fn step(&mut self) -> Option<Move> {
        let planned = self.plan()?;
        let before = self.placed(planned.group).clone();
        let others = self.topology.placed_groups();
        let others = others.filter(|(_, group)| self.are_most_live(group.voters()));
        let is_adding = |group: &PlacedGroup| {
            let replica = group.replica(planned.node);
            replica.is_some_and(|replica| replica.state == ReplicaState::Adding)
        };
        let (mut is_quiet, mut is_receiving) = (true, false);
        for (_, group) in others {
            is_quiet &= group.is_settled();
            is_receiving |= is_adding(group);
        }
        self.apply(planned.change());
        let after = self.placed(planned.group);
        match planned.reason {
            Reason::Cancel => assert!(before.voters().eq(after.voters())),
            Reason::Surplus | Reason::NoReplacement => {
                assert!(before.is_settled() && self.are_most_live(after.voters()));
                let is_enough = after.voters().count() >= after.replicas_wanted();
                assert!(is_enough || planned.reason == Reason::NoReplacement);
            }
            reason => {
                assert!(before.is_settled() && !is_receiving);
                assert!(is_quiet || !reason.is_optional());
                assert!(self.conditions.reachable.contains(&planned.node));
            }
        }
        Some(planned)
    }

    /// Settles one group whose new members can catch up, or removes a node that has left all.
    fn settle(&mut self) -> bool {
        let is_live = |node| self.conditions.reachable.contains(&node);
        let can_settle = |(_, placed): &(GroupId, &PlacedGroup)| {
            let mut adding = placed
                .targets()
                .filter(|n| placed.voters().all(|v| v != *n));
            !placed.is_settled() && self.are_most_live(placed.voters()) && adding.all(is_live)
        };
        let found = self.topology.placed_groups().find(can_settle);
        if let Some((group, revision)) = found.map(|(id, placed)| (id, placed.revision)) {
            self.apply(PlacementChange::Settle { group, revision });
            return true;
        }
        let has_left =
            |n: &&leveret_topology::NodeInfo| n.state == NodeState::Leaving && self.load(n.id) == 0;
        let Some(node) = self.topology.nodes().find(has_left).map(|node| node.id) else {
            return false;
        };
        self.apply(Command::NodeRemoved(ChangeNode { node }));
        true
    }

    /// Runs until nothing is left to do. Returns the number of replicas that were copied.
    fn run(&mut self) -> usize {
        let mut copies = 0;
        for _ in 0..CHANGES_MAX {
            match self.step() {
                Some(step) => {
                    copies += usize::from(matches!(step.change, PlacementChange::Add { .. }))
                }
                None if self.settle() => {}
                None => return copies,
            }
        }
        panic!("the planner does not come to an end: {:?}", self.plan());
    }

    /// Checks a cluster at rest whose nodes all run.
    fn check_at_rest(&self) {
        let topology = &self.topology;
        assert!(topology.nodes().all(|node| node.state == NodeState::Member));
        let eligible: Vec<NodeId> = topology.eligible_nodes().map(|node| node.id).collect();
        let zone_of = |node: NodeId| match topology.node_placement(node).zone.to_string() {
            zone if zone.is_empty() => node.to_string(),
            zone => zone,
        };
        for (_, placed) in topology.placed_groups() {
            let rules = &placed.rules;
            let mut allowed = eligible.clone();
            allowed.retain(|node| !rules.excluded.contains(node));
            let holders: Vec<NodeId> = placed.holders().collect();
            assert!(placed.is_settled() && !holders.is_empty());
            if allowed.is_empty() {
                continue;
            }
            let pinned = allowed.iter().filter(|node| rules.pinned.contains(node));
            let wanted = placed.replicas_wanted().max(pinned.clone().count());
            assert_eq!(holders.len(), wanted.min(allowed.len()), "{placed:?}");
            assert!(holders.iter().all(|node| allowed.contains(node)));
            assert!(pinned.clone().all(|node| holders.contains(node)));
            let mut used: BTreeMap<String, usize> = BTreeMap::new();
            for node in &holders {
                *used.entry(zone_of(*node)).or_default() += 1;
            }
            let used = |node: NodeId| used.get(&zone_of(node)).copied().unwrap_or(0);
            for from in holders.iter().filter(|node| !rules.pinned.contains(node)) {
                for to in allowed.iter().filter(|node| !holders.contains(node)) {
                    assert!(used(*from) <= used(*to) + 1, "uneven zones: {placed:?}");
                    if zone_of(*from) == zone_of(*to) || used(*from) > used(*to) {
                        assert!(self.load(*from) <= self.load(*to) + 1, "uneven load");
                    }
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Event {
    Declare(usize, i32),
    AddNode(usize),
    Kill(usize),
    Start(usize),
    Absent(usize),
    Full(usize),
    Forget(usize),
    Vacate(usize, bool),
    Pin(usize, usize),
    Exclude(usize, usize),
    Step,
    Settle,
}

const ZONES: [&str; 4] = ["", "a", "b", "c"];

fn event() -> impl Strategy<Value = Event> {
    let pick = || 0..60_usize;
    prop_oneof![
        2 => (1..4_usize, 1..6_i32).prop_map(|(queues, size)| Event::Declare(queues, size)),
        2 => pick().prop_map(Event::AddNode),
        2 => pick().prop_map(Event::Kill),
        1 => pick().prop_map(Event::Start),
        1 => pick().prop_map(Event::Absent),
        1 => pick().prop_map(Event::Full),
        1 => pick().prop_map(Event::Forget),
        1 => (pick(), any::<bool>()).prop_map(|(node, on)| Event::Vacate(node, on)),
        1 => (pick(), pick()).prop_map(|(group, node)| Event::Pin(group, node)),
        1 => (pick(), pick()).prop_map(|(group, node)| Event::Exclude(group, node)),
        8 => Just(Event::Step),
        4 => Just(Event::Settle),
    ]
}

impl Cluster {
    fn play(&mut self, event: &Event) {
        let nodes: Vec<NodeId> = self.topology.nodes().map(|node| node.id).collect();
        let groups: Vec<GroupId> = self.topology.placed_groups().map(|(id, _)| id).collect();
        let node = |at: usize| nodes[at % nodes.len()];
        let pair = |group: usize, at: usize| (groups[group % groups.len()], node(at));
        match *event {
            Event::Declare(queues, replicas) => self.declare(queues, replicas),
            Event::AddNode(zone) if nodes.len() < 15 => self.add_node(ZONES[zone % ZONES.len()]),
            Event::AddNode(_) => {}
            Event::Kill(at) => self.kill(node(at)),
            Event::Start(at) => self.start(node(at)),
            Event::Absent(at) => _ = self.try_apply(PlacementChange::MarkAbsent { node: node(at) }),
            Event::Full(at) => self.conditions.full = [node(at)].into(),
            Event::Forget(at) => _ = self.forget(node(at)),
            Event::Vacate(at, vacated) => _ = self.vacate(node(at), vacated),
            Event::Pin(group, at) => {
                let (group, node) = pair(group, at);
                self.apply(PlacementChange::Pin { group, node });
            }
            Event::Exclude(group, at) => {
                let (group, node) = pair(group, at);
                self.apply(PlacementChange::Exclude { group, node });
            }
            Event::Step => _ = self.step(),
            Event::Settle => _ = self.settle(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_change_is_safe_and_a_healed_cluster_ends_spread_and_even(
        zones in prop::collection::vec(prop::sample::select(&ZONES[..]), 1..10),
        events in prop::collection::vec(event(), 0..60),
    ) {
        let mut cluster = Cluster::new(&zones);
        cluster.declare(4, 3);
        events.iter().for_each(|event| cluster.play(event));
        cluster.run();
        let nodes: Vec<NodeId> = cluster.topology.nodes().map(|node| node.id).collect();
        nodes.into_iter().for_each(|node| cluster.start(node));
        cluster.conditions.full.clear();
        cluster.run();
        cluster.check_at_rest();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn loss_of_any_one_of_three_zones_keeps_every_majority(
        more in prop::collection::vec(prop::sample::select(&ZONES[1..]), 0..10),
        replicas in prop::sample::select(&[3, 5][..]),
    ) {
        // The groups begin in one zone.
        let mut cluster = Cluster::new(&["a"; 3]);
        cluster.declare(8, replicas);
        for zone in ["b", "b", "c"].iter().chain(&more) {
            cluster.add_node(zone);
        }
        cluster.run();
        for (_, placed) in cluster.topology.placed_groups() {
            for lost in &ZONES[1..] {
                let survives = |node: &NodeId| cluster.topology.node_placement(*node).zone != *lost;
                prop_assert!(placed.voters().filter(survives).count() * 2 > replicas as usize);
            }
        }
    }
}

#[test]
fn new_nodes_take_their_share_with_no_needless_copy_and_give_it_back() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.declare(8, 3);
    assert_eq!(cluster.run(), 0);
    (0..4).for_each(|_| cluster.add_node(""));
    assert_eq!(cluster.run(), 12);
    let loads: Vec<usize> = (1..=7).map(|node| cluster.load(NodeId(node))).collect();
    assert_eq!(loads, [4, 4, 4, 3, 3, 3, 3]);
    (4..=7).for_each(|node| assert!(cluster.forget(NodeId(node))));
    assert_eq!(cluster.run(), 12);
    cluster.check_at_rest();
    assert_eq!(cluster.topology.nodes().count(), 3);
}

#[test]
fn absent_node_is_replaced_only_if_another_can_take_over() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.declare(4, 3);
    assert!(!cluster.try_apply(PlacementChange::MarkAbsent { node: NodeId(3) }));
    cluster.kill(NodeId(3));
    cluster.apply(PlacementChange::MarkAbsent { node: NodeId(3) });
    assert_eq!(cluster.plan(), None);
    cluster.add_node("");
    cluster.run();
    assert_eq!((cluster.load(NodeId(3)), cluster.load(NodeId(4))), (0, 4));
    cluster.start(NodeId(3));
    cluster.run();
    assert_eq!(cluster.load(NodeId(3)), 3);
}

#[test]
fn mover_pauses_before_an_optional_move_and_avoids_a_node_that_overflowed() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.declare(8, 3);
    cluster.add_node("");
    let (mut mover, start) = (Mover::new(PlacementSettings::default()), Instant::now());
    let mut due = |cluster: &Cluster, ms| {
        let inputs = (cluster.index, cluster.conditions.clone());
        let now = start + Duration::from_millis(ms);
        let due = mover.due_move(&cluster.topology, inputs, now);
        due.map(|due| due.reason)
    };
    assert_eq!([0, 999].map(|ms| due(&cluster, ms)), [None, None]);
    assert_eq!(due(&cluster, 1000), Some(Reason::Balance));
    cluster.step();
    cluster.conditions.full.insert(NodeId(4));
    assert_eq!(due(&cluster, 2000), Some(Reason::Cancel));
    cluster.run();
    cluster.conditions.full.clear();
    let later = [3000, 301_000, 302_000, 303_000].map(|ms| due(&cluster, ms));
    assert_eq!(later, [None, None, None, Some(Reason::Balance)]);
}

#[test]
fn node_that_is_only_down_keeps_its_replicas() {
    let mut cluster = Cluster::new(&[""; 5]);
    cluster.declare(10, 3);
    cluster.kill(NodeId(2));
    assert_eq!(cluster.plan(), None);
}

#[test]
fn leaving_node_waits_for_a_replacement_that_is_joining() {
    let mut cluster = Cluster::new(&[""; 3]);
    cluster.declare(1, 3);
    cluster.apply(Command::AdmitNode(AdmitNode {
        node: NodeId(4),
        name: "n4@h".into(),
        address: "n4@h:1".into(),
        disk: 4,
    }));
    cluster.forget(NodeId(3));
    assert_eq!(cluster.plan(), None);
    cluster.forget(NodeId(4));
    assert_eq!(cluster.run(), 0);
    assert_eq!(cluster.holders(FIRST), [1, 2].map(NodeId));
}

#[test]
fn addition_is_cancelled_when_its_node_fails() {
    let mut cluster = Cluster::new(&[""; 5]);
    cluster.declare(1, 3);
    cluster.forget(NodeId(3));
    assert_eq!(cluster.step().map(|step| step.node), Some(NodeId(4)));
    cluster.kill(NodeId(4));
    assert_eq!(cluster.step().map(|step| step.reason), Some(Reason::Cancel));
    cluster.run();
    assert_eq!(cluster.holders(FIRST), [1, 2, 5].map(NodeId));
}

#[test]
fn named_node_gets_its_replica_when_it_joins() {
    let mut cluster = Cluster::new(&[""; 4]);
    let group = cluster.declare_on(&["n4@h", "n5@h"]);
    cluster.add_node("");
    assert_eq!(cluster.run(), 1);
    assert_eq!(cluster.holders(group)[1..], [4, 5].map(NodeId));
}

#[test]
fn added_member_is_extra_until_another_is_deleted() {
    let mut cluster = Cluster::new(&[""; 5]);
    cluster.declare(1, 3);
    let group = FIRST;
    let mut after = |change: PlacementChange| {
        // An operator may repeat a command.
        cluster.apply(change.clone());
        cluster.apply(change);
        cluster.run();
        cluster.holders(group)
    };
    let pin = |node| PlacementChange::Pin { group, node };
    let exclude = |node| PlacementChange::Exclude { group, node };
    assert_eq!(after(pin(NodeId(5))), [1, 2, 3, 5].map(NodeId));
    assert_eq!(after(exclude(NodeId(1))), [2, 3, 5].map(NodeId));
    assert_eq!(after(exclude(NodeId(2))), [3, 4, 5].map(NodeId));
    assert_eq!(after(exclude(NodeId(3))), [4, 5].map(NodeId));
    cluster.declare(8, 3);
    assert_eq!(cluster.topology.queues_in(group), 1);
    cluster.apply(pin(NodeId(1)));
    cluster.run();
    assert_eq!(cluster.holders(group).len(), 3);
}

impl Cluster {
    /// The change for a group whose holders report logs that end at these terms and indexes, and
    /// that have these `voters`.
    fn rescue(
        &self,
        group: GroupId,
        voters: &[NodeId],
        ends: &[(u64, u64, u64)],
    ) -> Option<PlacementChange> {
        let voters = voters.iter().map(|node| member_id(*node, 0)).collect();
        let members = Membership::new_with_defaults(vec![voters], []);
        let end = |&(node, term, index)| {
            (
                NodeId(node),
                (Some(log_id(Term(term), index)), members.clone()),
            )
        };
        let logs = ends.iter().map(end).collect();
        rescue(&self.topology, &self.conditions, group, &logs)
    }

    fn give_up(&mut self, node: NodeId) {
        self.kill(node);
        assert!(self.forget(node));
    }
}

fn heir(change: Option<PlacementChange>) -> Option<u64> {
    change.map(|change| match change {
        PlacementChange::Inherit { node, .. } => node.0,
        other => panic!("{other:?}"),
    })
}

#[test]
fn group_with_a_forgotten_majority_continues_from_the_longest_of_all_remaining_logs() {
    let mut cluster = Cluster::new(&[""; 7]);
    cluster.declare(1, 5);
    let voters = [1, 2, 3, 4, 5].map(NodeId);
    let ends = [(4, 3, 10), (5, 2, 20)];
    [1, 2]
        .into_iter()
        .for_each(|node| cluster.give_up(NodeId(node)));
    cluster.kill(NodeId(3));
    assert_eq!(cluster.rescue(FIRST, &voters, &ends), None);
    cluster.forget(NodeId(3));
    assert_eq!(cluster.plan(), None, "the planner gives up no majority");
    assert_eq!(cluster.rescue(FIRST, &voters, &ends[1..]), None);
    assert_eq!(heir(cluster.rescue(FIRST, &voters, &ends)), Some(4));
    let ends = [(4, 3, 10), (5, 3, 11)];
    // A forgotten node that still runs hands its replica on.
    cluster.forget(NodeId(5));
    let change = cluster.rescue(FIRST, &voters, &ends);
    assert_eq!(heir(change.clone()), Some(5));
    cluster.apply(change.expect("a change"));
    cluster.run();
    assert_eq!(cluster.holders(FIRST), [4, 6, 7].map(NodeId));
}

#[test]
fn group_in_a_move_is_given_up_only_if_its_log_says_that_it_has_no_majority() {
    let mut cluster = Cluster::new(&[""; 6]);
    cluster.declare(1, 3);
    cluster.give_up(NodeId(1));
    while cluster.placed(FIRST).voters().any(|node| node == NodeId(1)) {
        assert!(cluster.step().is_some() || cluster.settle());
    }
    cluster.give_up(NodeId(2));
    let ends = [(3, 1, 5), (4, 1, 6)];
    assert_eq!(cluster.rescue(FIRST, &[2, 3, 4].map(NodeId), &ends), None);
    assert_eq!(
        heir(cluster.rescue(FIRST, &[1, 2, 3, 4].map(NodeId), &ends)),
        Some(4)
    );
}

#[test]
fn lost_group_blocks_no_other_and_starts_empty_without_a_durable_log() {
    let mut cluster = Cluster::new(&[""; 7]);
    cluster.declare(4, 3);
    let transient = cluster.declare_on(&["n1@h", "n2@h", "n3@h"]);
    [1, 2]
        .into_iter()
        .for_each(|node| cluster.give_up(NodeId(node)));
    cluster.forget(NodeId(4));
    cluster.run();
    assert_eq!(cluster.load(NodeId(4)), 0);
    assert_eq!(cluster.holders(FIRST), [1, 2, 3].map(NodeId));
    let is_recreated = |change| matches!(change, Some(PlacementChange::Recreate { .. }));
    assert!(is_recreated(cluster.rescue(
        transient,
        &[1, 2, 3].map(NodeId),
        &[(3, 1, 1)]
    )));
    cluster.give_up(NodeId(3));
    assert!(is_recreated(cluster.rescue(FIRST, &[], &[])));
}
