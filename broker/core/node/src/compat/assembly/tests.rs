//! Tests of a member before and after a program has assembled it.

use leveret_cluster::identity::Phase;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{Handlers, Me, PeersConfig};
use leveret_cluster::wire::hello::Cookie;
use leveret_config::Config;
use leveret_storage::disk::RealDisk;
use leveret_topology::DefaultContent;

use super::*;
use crate::startup::member::announce_and_catch_up;

fn config(dir: &tempfile::TempDir) -> Config {
    let mut config = Config::default();
    config.node.data_dir = dir.path().to_owned();
    config.node.name = Some("n1@127.0.0.1".to_owned());
    config
}

/// A standalone node's record or checkpoint would keep the store from opening as a member's.
#[test]
fn waiting_member_writes_nothing_as_a_standalone_node() {
    let dir = tempfile::tempdir().expect("a folder");
    let (node, ..) = Node::start_member(config(&dir), 1 << 30).expect("a member");
    let command = &DefaultContent::default().commands([0; 4])[0];
    assert!(node.metadata().propose_and_wait(command).is_err());
    assert!(node.storage().checkpoint().is_err());
    assert!(!node.metadata().metadata_is_current(node.now_ms()));
    assert!(!node.has_quorum());
    node.storage().checkpoint_and_close_store();
    drop(node);
    let (_, report, _) = Node::start_member(config(&dir), 1 << 30).expect("a member's store");
    assert!(report.fresh);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_assembled_in_steps_commits_through_parts_taken_before_it_joined() {
    let dir = tempfile::tempdir().expect("a folder");
    let (node, _, recovered) = Node::start_member(config(&dir), 1 << 30).expect("a member");
    let node = Arc::new(node);
    let metadata = Arc::clone(node.metadata());
    let own = NodeAddress::parse(node.name(), 1).expect("an address");
    let identity = Identity {
        phase: Phase::Planned,
        cluster: [7; 16],
        queue_groups: 1,
        node: 1,
        incarnation: 3,
        name: own.name.clone(),
        journal: node.store().journal().uuid(),
    };
    let me = Me {
        cluster: identity.cluster,
        node: 1,
        incarnation: 3,
        boot: 5,
        name: own.name.clone(),
    };
    let peers = Peers::new(
        PeersConfig::new(me, Cookie::new("a secret")),
        Handlers::default(),
    );

    let cluster = ClusterNode::new(1, 5, 1, node.bodies());
    node.set_cluster(Arc::clone(&cluster));
    let sources = AddressSources {
        disk: Arc::new(RealDisk),
        dir: dir.path().to_owned(),
        configured: Vec::new(),
        known: Vec::new(),
    };
    cluster.directory().begin(sources, identity.clone());
    let power = Power::open(Arc::new(RealDisk), dir.path(), b"boot", None);
    cluster.generations.begin(power.expect("a writable folder"));
    let members = Members {
        nodes: vec![1],
        new: true,
    };
    let started = start_groups(&node, peers, &Services::default(), recovered, &members).await;
    started.expect("groups");
    cluster.spawn_tasks();
    let announced = announce_and_catch_up(&node, &identity, &own, &[]);
    let announced = tokio::time::timeout(std::time::Duration::from_secs(60), announced).await;
    announced.expect("a leader").expect("no refusal");
    cluster.set_ready();

    let applied = cluster.applied();
    let propose = move || {
        for command in DefaultContent::default().commands([0; 4]) {
            metadata.propose_and_wait(&command).expect("committed");
        }
    };
    tokio::task::spawn_blocking(propose)
        .await
        .expect("no panic");
    assert!(cluster.applied() > applied);
    assert!(node.topology().user("guest").is_some());
    cluster.stop().await;
}
