//! Tests of entries with several commands.

use leveret_bytes::Location;
use leveret_cluster::raft::types::{Term, log_id};
use leveret_topology::{DeclareQueue, DefaultContent};

use super::*;
use crate::Node;

/// A node whose metadata only the returned machine changes. Entries 1 to 9 are used.
fn start(dir: &tempfile::TempDir) -> (Arc<Node>, MetadataMachine) {
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_owned();
    let node = Arc::new(Node::open_member_store(config, 1 << 30).expect("a node").0);
    for (index, command) in (1..).zip(DefaultContent::default().commands([0; 4])) {
        command
            .apply(&mut node.base.topology.write(), index)
            .expect("valid");
    }
    let machine = MetadataMachine::new(node.metadata());
    (node, machine)
}

/// Applies a batch that declares queues. A name that starts with `+` is chained, and the topology
/// refuses `amq.x`.
fn apply(machine: &mut MetadataMachine, index: u64, first: u64, names: &[&str]) {
    let mut data = [0x201, 1, 1, first].map(u64::to_le_bytes).concat();
    for name in names {
        let declare = DeclareQueue::new("/", name.trim_start_matches('+'));
        let json = Command::from(declare).encode();
        data.push(u8::from(name.starts_with('+')));
        data.extend((json.len() as u32).to_le_bytes());
        data.extend(json);
    }
    machine.apply(&mut std::iter::once(Committed {
        log_id: log_id(Term(1), index),
        location: Location::ZERO,
        follows: true,
        data: data.into(),
    }));
    assert_eq!(machine.failure(), None);
}

fn queues(node: &Node) -> String {
    let queues = node.topology().vhost("/").expect("a vhost").queues();
    let queues = queues.iter().map(|it| format!("{}={}", it.name, it.id.0));
    queues.collect::<Vec<_>>().join(" ")
}

#[test]
fn queues_get_distinct_ids_across_batches_duplicates_and_checkpoints() {
    let dir = tempfile::tempdir().expect("a folder");
    let (node, mut machine) = start(&dir);
    apply(&mut machine, 10, 1, &["a", "b", "c", "d"]);
    // A resent entry overlaps the first one, and the next one follows a gap.
    apply(&mut machine, 11, 3, &["x", "y", "e"]);
    apply(&mut machine, 12, 7, &["x", "y"]);
    let checkpoint = machine.checkpoint();
    let mut machine = MetadataMachine::new(node.metadata());
    machine.restore(checkpoint.into()).expect("a checkpoint");
    apply(&mut machine, 13, 6, &["f"]);
    apply(&mut machine, 30, 7, &["g"]);
    assert_eq!(queues(&node), "a=10 b=11 c=12 d=13 e=14 f=15 g=30");
    assert_eq!(node.base.topology.latest_command(), 30);
}

#[test]
fn refusal_ends_its_chain_and_no_other() {
    let dir = tempfile::tempdir().expect("a folder");
    let (node, mut machine) = start(&dir);
    let names = ["a", "+amq.x", "+x", "+y", "b", "+c", "amq.x", "d"];
    apply(&mut machine, 10, 1, &names);
    assert_eq!(queues(&node), "a=10 b=14 c=15 d=17");
}
