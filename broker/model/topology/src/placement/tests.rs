use std::collections::BTreeSet;

use leveret_amqp_codec::FieldValue;

use super::*;
use crate::command::{ChangeNode, Command, DeclareQueue, NodeDown, NodeUp, Placement};
use crate::testing::{State, queue};

const BASE: GroupId = GroupId(256);

fn cluster(nodes: u64, version: u16) -> State {
    let mut state = State::new();
    for node in 1..=nodes {
        state.apply(Command::NodeUp(NodeUp {
            node: NodeId(node),
            name: format!("n{node}").into(),
            boot: 1,
            disk: node,
            address: "".into(),
            epoch: 0,
            founders: BTreeMap::new(),
        }));
    }
    state.apply(Command::SetClusterVersion(version));
    state
}

fn declaration(name: &str, arguments: &[(&str, FieldValue)]) -> DeclareQueue {
    let mut declare = queue(name);
    declare.durable = true;
    declare.placement = Placement {
        local: BASE,
        mirrored: BASE,
    };
    for (key, value) in arguments {
        declare.arguments.insert(key, value.clone());
    }
    declare
}

fn sized(name: &str, size: i32) -> DeclareQueue {
    let size = ("x-quorum-initial-group-size", FieldValue::Int(size));
    declaration(name, &[("x-queue-type", "quorum".into()), size])
}

fn declare(state: &mut State, declare: DeclareQueue) -> GroupId {
    state.apply(Command::from(declare)).queues_created[0].group
}

fn down(state: &mut State, node: NodeId) {
    let boot = 1;
    state.apply(Command::NodeDown(NodeDown { node, boot }));
}

#[test]
fn nothing_is_placed_before_version_4_or_unasked() {
    let mut old = cluster(5, 3);
    assert_eq!(declare(&mut old, sized("q", 3)), BASE);
    let mut new = cluster(5, 4);
    assert_eq!(declare(&mut new, declaration("q", &[])), BASE);
    assert!(old.topology.table.is_empty() && new.topology.table.is_empty());
    assert!(!String::from_utf8_lossy(&new.topology.snapshot()).contains("placement"));
}

#[test]
fn ending_queue_asks_for_no_more_replicas_than_it_has() {
    let mut state = cluster(5, 10);
    let group = declare(&mut state, sized("q", 3));
    let outcome = state.apply(Command::DeleteQueue(crate::DeleteQueue {
        vhost: "/".into(),
        name: "q".into(),
        id: None,
        keeps_letters: true,
    }));
    let ending = &outcome.queues_changed[0].after;
    assert!(ending.is_ending() && ending.group == group);
    assert!(!state.topology.lacks_replicas(ending));
}

#[test]
fn default_applies_unless_a_queue_asks_for_every_node() {
    let mut state = cluster(5, 4);
    state.apply(PlacementChange::Describe {
        node: NodeId(2),
        zone: "".into(),
        default_replicas: Some(2),
    });
    let group = declare(&mut state, declaration("plain", &[]));
    assert_eq!(state.topology.holders_of(group).len(), 3);
    let all = declaration("all", &[("x-ha-policy", "all".into())]);
    assert_eq!(declare(&mut state, all), BASE);
}

#[test]
fn groups_grow_with_nodes_not_with_queues_and_spread_evenly() {
    for (nodes, groups) in [(3, 8), (7, 14)] {
        let mut state = cluster(nodes, 4);
        for n in 0..groups * 3 {
            declare(&mut state, sized(&format!("q{n}"), 3));
        }
        let topology = Topology::restore(&state.topology.snapshot()).unwrap();
        assert_eq!(topology.table, state.topology.table);
        let placed = || topology.placed_groups();
        assert_eq!(placed().count() as u64, groups);
        assert!(placed().all(|(id, _)| topology.queues_in(id) == 3));
        for node in 1..=nodes {
            let held = placed().filter(|(_, g)| g.replica(NodeId(node)).is_some());
            assert_eq!(held.count() as u64, groups * 3 / nodes);
        }
    }
}

#[test]
fn simultaneous_drains_leave_each_group_a_majority() {
    use crate::command::{OtherVoters, SetMaintenance};
    // Nodes 1 to 5 vote in the metadata group, and node 7 drains as a learner.
    let drain = |node| {
        let heard = (1..=5).map(NodeId).filter(|other| *other != node).collect();
        let beside = Some(OtherVoters { heard, of: 5 });
        let on = true;
        Command::SetMaintenance(SetMaintenance { node, on, beside })
    };
    let mut state = cluster(7, 4);
    let group = declare(&mut state, sized("q", 3));
    assert_eq!(
        state.topology.holders_of(group),
        [1, 2, 3].map(NodeId).into()
    );
    state.apply(drain(NodeId(1)));
    let refused = state.refused(drain(NodeId(2)));
    assert!(refused.contains("n1 is drained too"), "{refused}");
    assert!(refused.contains("3 replicas of group 288"), "{refused}");
    state.apply(drain(NodeId(4)));
    state.apply(drain(NodeId(6)));
    let refused = state.refused(drain(NodeId(7)));
    assert!(refused.contains("the cluster's 7 nodes"), "{refused}");
}

#[test]
fn new_group_spans_zones_and_honours_names() {
    let mut state = cluster(6, 4);
    for node in (1..=6).map(NodeId) {
        state.apply(PlacementChange::Describe {
            node,
            zone: format!("z{}", (node.0 - 1) / 2).into(),
            default_replicas: None,
        });
    }
    let group = declare(&mut state, sized("q", 3));
    assert_eq!(
        state.topology.holders_of(group),
        BTreeSet::from([1, 3, 5].map(NodeId))
    );
    let names = FieldValue::Array(vec!["n6".into(), "n1".into()]);
    let arguments = [
        ("x-ha-policy", "nodes".into()),
        ("x-ha-policy-params", names),
    ];
    let group = declare(&mut state, declaration("named", &arguments));
    assert_eq!(
        state.topology.holders_of(group),
        BTreeSet::from([1, 4, 6].map(NodeId))
    );
}

#[test]
fn new_queue_avoids_groups_without_a_majority() {
    let mut state = cluster(7, 4);
    for n in 0..14 {
        declare(&mut state, sized(&format!("q{n}"), 3));
    }
    down(&mut state, NodeId(1));
    down(&mut state, NodeId(2));
    for n in 14..42 {
        let mut asked = sized(&format!("q{n}"), 3);
        asked.placement.mirrored = PLACED_DURABLE.start;
        let group = declare(&mut state, asked);
        assert!(
            !state
                .topology
                .holders_of(group)
                .is_superset(&[1, 2].map(NodeId).into())
        );
    }
}

#[test]
fn node_that_returns_to_a_group_gets_a_new_admission() {
    let mut state = cluster(4, 4);
    let group = declare(&mut state, sized("q", 3));
    let placed = |state: &State| state.topology.placed_group(group).unwrap().clone();
    let (node, revision) = (3, placed(&state).revision);
    let add = |revision| PlacementChange::Add {
        group,
        revision,
        node: NodeId(node),
    };
    state.apply(PlacementChange::Remove {
        group,
        revision,
        node: NodeId(node),
    });
    let late = PlacementChange::Settle { group, revision };
    assert!(state.refused(late).contains("changed meanwhile"));
    let revision = placed(&state).revision;
    assert!(state.refused(add(revision)).contains("has a replica"));
    state.apply(PlacementChange::Settle { group, revision });
    assert_eq!(
        state.topology.holders_of(group),
        BTreeSet::from([1, 2].map(NodeId))
    );
    state.apply(add(placed(&state).revision));
    let replica = placed(&state).replicas[&NodeId(node)];
    assert_eq!(
        (replica.admission, replica.state),
        (2, ReplicaState::Adding)
    );
}

#[test]
fn only_replica_stays_until_its_group_is_recreated() {
    let mut state = cluster(3, 4);
    let group = declare(&mut state, sized("q", 1));
    let (node, revision) = (1, state.index);
    let remove = PlacementChange::Remove {
        group,
        revision,
        node: NodeId(node),
    };
    assert!(state.refused(remove).contains("only replica"));
    state.apply(Command::ForgetNode(ChangeNode { node: NodeId(node) }));
    let recreate = |nodes| PlacementChange::Recreate {
        group,
        revision,
        nodes,
    };
    assert!(
        state
            .refused(recreate(vec![NodeId(9)]))
            .contains("full member")
    );
    state.apply(recreate(vec![NodeId(2)]));
    assert_eq!(
        state.topology.holders_of(group),
        BTreeSet::from([NodeId(2)])
    );
    assert_eq!(state.topology.formed(group).unwrap().generation, 1);
}

#[test]
fn operators_cannot_send_a_change() {
    let change = Command::from(PlacementChange::Vacate {
        node: NodeId(1),
        vacated: true,
    });
    assert!(change.check_not_reserved().is_err());
}

#[test]
fn forced_recovery_gives_a_queue_to_the_group_with_its_newest_messages() {
    let mut state = cluster(3, 8);
    let id = state
        .apply(Command::from(declaration("q", &[])))
        .queues_created[0]
        .id;
    let topology = &mut state.topology;
    let other = BASE.plus(1);
    for copy in [4, 9] {
        assert_eq!(topology.recoveries(&[(BASE, id, 9), (other, id, copy)]), []);
    }
    let changes = topology.recoveries(&[(other, id, 9)]);
    assert_eq!(
        changes,
        topology.recoveries(&[(BASE, id, 4), (other, id, 9)])
    );
    topology.apply_move_change(100, &changes[0]).unwrap();
    assert_eq!(topology.queue("/", "q").unwrap().group, other);
    assert_eq!(
        [BASE, other].map(|group| topology.queue_count(group)),
        [0, 1]
    );
}
