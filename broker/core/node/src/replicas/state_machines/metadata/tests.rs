use std::collections::BTreeSet;

use leveret_bytes::{Location, QueueId};
use leveret_cluster::raft::types::{LastingTerm, Term, log_id};
use leveret_queue::{BatchBuilder, ConsumerSpec};
use leveret_topology::{ChangeNode, Command, SetGlobalParameter};
use parking_lot::Mutex;

use super::*;
use crate::clients::pending_reply::{PendingReply, Question};
use crate::replicas::groups::node_up;
use crate::replicas::state_machines::QueueMachine;
use crate::wiring::cluster_node::ClusterNode;
use leveret_replication::leader::LeaderInit;

/// A host that records the node and number of each applied or refused command.
#[derive(Default)]
struct RecordingHost {
    topology: Mutex<Topology>,
    taken: Mutex<Vec<(u64, u64)>>,
    refused: Mutex<Vec<(u64, u64)>>,
}

impl MetadataHost for RecordingHost {
    fn life(&self) -> Option<SessionId> {
        None
    }

    fn encoded(&self) -> Vec<u8> {
        self.topology.lock().snapshot()
    }

    fn apply_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        let outcome = numbered.command.apply(&mut self.topology.lock(), index);
        let of = (numbered.session.node.0, numbered.number);
        self.taken.lock().push(of);
        outcome.is_ok()
    }

    fn refuse_command(&self, _: u64, session: SessionId, number: u64, _: String) {
        self.refused.lock().push((session.node.0, number));
    }

    fn has_removed(&self, node: NodeId) -> bool {
        self.topology.lock().forgotten_node(node).is_some()
    }

    fn come_to(&self, _: u64) {}

    fn take_over(&self, _: u64, _: Topology, _: &Applied) {}

    fn told_down(&self) {}

    fn node_begun(&self, _: SessionId) {}

    fn nodes_changed(&self) {}

    fn frozen(&self) -> FrozenTopology {
        self.topology.lock().freeze()
    }

    fn checked(&self, _: CheckId, _: &dyn Fn() -> ReplicaDigest) {}
}

/// Applies commands, each given with its node and number.
fn applied(commands: &[(u64, u64, Command)]) -> Arc<RecordingHost> {
    let kept = Arc::new(RecordingHost::default());
    let mut machine = MetadataMachine::new(&kept);
    let entry = |(index, (node, number, command)): (u64, &(u64, u64, Command))| {
        committed(index, numbered(NodeId(*node), *number, command))
    };
    machine.apply(&mut (1..).zip(commands).map(entry));
    kept
}

/// The node and number of each command that was applied.
fn taken(commands: &[(u64, u64, Command)]) -> Vec<(u64, u64)> {
    applied(commands).taken.lock().clone()
}

#[test]
fn too_deeply_nested_command_is_refused_and_later_ones_apply() {
    let value = (0..126).fold(serde_json::json!(1), |inner, _| serde_json::json!([inner]));
    let deep = SetGlobalParameter {
        name: "n".into(),
        value,
    };
    let commands = [
        (1, 1, node_up(NodeId(1), 0)),
        (1, 2, Command::SetGlobalParameter(deep)),
        (1, 3, node_up(NodeId(1), 0)),
    ];
    let kept = applied(&commands);
    assert_eq!(*kept.taken.lock(), [(1, 1), (1, 3)]);
    assert_eq!(*kept.refused.lock(), [(1, 2)]);
}

fn committed(index: u64, data: Bytes) -> Committed {
    Committed {
        log_id: log_id(Term(1), index),
        location: Location::ZERO,
        follows: true,
        data,
    }
}

/// An entry with one command of a node's first boot.
fn numbered(node: NodeId, number: u64, command: &Command) -> Bytes {
    let header = [1, node.0, 1, number].map(u64::to_le_bytes).concat();
    [header, command.encode()].concat().into()
}

#[test]
fn too_deeply_nested_argument_is_refused() {
    use leveret_amqp_codec::FieldValue;
    let deep = (0..500).fold(FieldValue::Int(1), |inner, _| {
        FieldValue::Array(vec![inner])
    });
    let mut declare = leveret_topology::DeclareQueue::new("/", "q");
    declare.arguments.insert("deep", deep);
    let kept = applied(&[(1, 1, declare.into()), (1, 2, node_up(NodeId(1), 0))]);
    assert_eq!(*kept.refused.lock(), [(1, 1)]);
    assert_eq!(*kept.taken.lock(), [(1, 2)]);
}

#[test]
fn too_large_argument_is_refused() {
    use leveret_amqp_codec::field_table::{FieldValue, TABLE_SIZE_MAX};
    let large = FieldValue::Array(vec![FieldValue::LongStr(vec![b'a'; TABLE_SIZE_MAX])]);
    let mut declare = leveret_topology::DeclareQueue::new("/", "q");
    declare.arguments.insert("large", large);
    let kept = applied(&[(1, 1, declare.into())]);
    assert_eq!(*kept.refused.lock(), [(1, 1)]);
}

#[test]
fn metadata_stops_at_an_entry_that_it_cannot_apply() {
    let header = numbered(NodeId(1), 2, &node_up(NodeId(1), 0)).slice(..32);
    let with_json = |json: &str| Bytes::from([&header[..], json.as_bytes()].concat());
    let later_version = numbered(NodeId(1), 2, &Command::SetClusterVersion(NEWEST + 1));
    // The argument is a table with one value of the type `?`.
    let later_type = r#"{"v":1,"command":{"DeclareQueue":{"arguments":[["a",{"w":"AD8="}]]}}}"#;
    for (entry, reason) in [
        (with_json(later_type), "unknown type"),
        (Bytes::from_static(&[9; 40]), "unknown kind of entry"),
        (with_json(r#"{"v":2,"command":{}}"#), "version 2"),
        (with_json(r#"{"v":1,"command":{"New":{}}}"#), "`New`"),
        (with_json(r#"{"v":1,"command":{"NodeUp":{}}}"#), "`node`"),
        (later_version, "the newest version of this build"),
    ] {
        let host = Arc::new(RecordingHost::default());
        let mut machine = MetadataMachine::new(&host);
        let entries = [
            numbered(NodeId(1), 1, &node_up(NodeId(1), 0)),
            entry,
            numbered(NodeId(1), 3, &node_up(NodeId(1), 0)),
        ];
        machine.apply(&mut (1..).zip(entries).map(|(at, data)| committed(at, data)));
        let failure = machine.failure().expect("a failure");
        assert_eq!(failure.log_id, log_id(Term(1), 2));
        assert!(failure.reason.contains(reason), "{}", failure.reason);
        assert_eq!(*host.taken.lock(), [(1, 1)]);
    }
}

#[test]
fn snapshot_of_a_later_cluster_version_is_refused() {
    let host = Arc::new(RecordingHost::default());
    let raise = Command::SetClusterVersion(NEWEST + 1);
    raise.apply(&mut host.topology.lock(), 1).expect("applied");
    let mut machine = MetadataMachine::new(&host);
    let snapshot = Bytes::from(machine.checkpoint());
    let error = machine.install(Box::new(snapshot)).expect_err("too new");
    assert!(
        error
            .to_string()
            .contains("the newest version of this build")
    );
}

#[test]
fn queue_group_stops_at_an_entry_or_snapshot_that_it_cannot_decode() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    let (node, _) = crate::startup::start_test_node(
        config,
        std::sync::Arc::new(leveret_storage::disk::HostDisk),
    )
    .expect("the node starts");
    let cluster = ClusterNode::for_test(&node, 1);
    let group = &cluster.raft_groups().base_groups()[0].group;
    let mut machine = QueueMachine::new(Arc::clone(group), Box::new(|| 0), 0);
    let create = |queue| {
        let mut batch = BatchBuilder::default();
        batch.create(queue, 0);
        batch.finish(None)
    };
    let entries = [
        create(QueueId(7)),
        Bytes::from_static(&[9; 16]),
        create(QueueId(8)),
    ];
    machine.apply(&mut (1..).zip(entries).map(|(at, data)| committed(at, data)));
    assert_eq!(
        machine.failure().expect("a failure").log_id,
        log_id(Term(1), 2)
    );
    let replica = group.pin_replica();
    assert_eq!(
        replica.queues().map(|(id, _)| id).collect::<Vec<_>>(),
        [QueueId(7)]
    );

    // The chunk's kind and a magic number precede the format version.
    let mut chunk = [&[1][..], &replica.encode()].concat();
    chunk[5] += 1;
    let mut sink = machine.sink();
    sink.chunk(chunk.into()).expect("stored");
    let received = sink.finish().expect("not retried");
    let error = machine.install(received).expect_err("a newer format");
    assert!(error.to_string().contains("version"), "{error}");
}

/// Simulation seed 1345. If its numbers were forgotten, none of its declarations would be
/// answered.
#[test]
fn commands_apply_after_removal_is_withdrawn() {
    let change = ChangeNode { node: NodeId(2) };
    let commands = [
        (1, 1, node_up(NodeId(1), 0)),
        (2, 1, node_up(NodeId(2), 0)),
        (1, 2, Command::ForgetNode(change.clone())),
        (2, 2, Command::KeepNode(change.clone())),
        // The metadata leader had not seen the withdrawal yet.
        (1, 3, Command::NodeRemoved(change.clone())),
        (2, 3, Command::NodeJoined(change)),
    ];
    let all = commands.iter().map(|(node, number, _)| (*node, *number));
    assert_eq!(taken(&commands), all.collect::<Vec<_>>());
}

/// Simulation seed 2421.
#[test]
fn resent_command_of_removed_node_is_ignored() {
    let change = ChangeNode { node: NodeId(2) };
    let commands = [
        (1, 1, node_up(NodeId(1), 0)),
        (2, 1, node_up(NodeId(2), 0)),
        (1, 2, Command::ForgetNode(change.clone())),
        (1, 3, Command::NodeRemoved(change)),
        (2, 1, node_up(NodeId(2), 0)),
        (1, 4, node_up(NodeId(1), 0)),
    ];
    assert_eq!(taken(&commands), [(1, 1), (2, 1), (1, 2), (1, 3), (1, 4)]);
}

/// Otherwise the leader believes that the queue exists but cannot find it, and messages to it
/// are confirmed and lost.
#[test]
fn request_for_queue_from_snapshot_waits_for_next_era() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_path_buf();
    let (node, _) = crate::startup::start_test_node(
        config,
        std::sync::Arc::new(leveret_storage::disk::HostDisk),
    )
    .expect("the node starts");
    let cluster = ClusterNode::for_test(&node, 1);
    node.join(&cluster);
    let hosted = &cluster.raft_groups().base_groups()[0];
    let beginning = LeaderInit {
        term: LastingTerm(1),
        queues: Vec::new(),
        metadata: 6,
        formed: 0,
        lives: Vec::new(),
        up: Vec::new(),
        end: Location(0),
        now_ms: 0,
    };
    let leader = hosted.group.become_leader(beginning, BTreeSet::new);
    let first = BatchBuilder::default().finish(None);
    let applied = hosted
        .group
        .apply((LastingTerm(1), 1), &first, Location(1), Location(0), 0);
    applied.expect("a well-formed entry");
    hosted.session.set_leader(Some(leader));
    let spec = ConsumerSpec::new(Arc::new(()), 1);
    let ticket = PendingReply::new(Question::Attach, Arc::default());
    hosted.session.attach(QueueId(7), spec, false, &ticket);
    node.metadata()
        .take_over(9, Topology::default(), &Applied::default());
    assert!(!ticket.is_answered(), "{:?}", ticket.get());
    assert_eq!(hosted.group.leader_term(), LastingTerm(0));
}
