//! A cluster runtime for unit tests.

use std::path::Path;
use std::sync::{Arc, LazyLock};

use leveret_bytes::{Location, NodeId};
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::NodeName;
use leveret_cluster::peers::{Handlers, Me, Peers, PeersConfig};
use leveret_cluster::power::Power;
use leveret_cluster::raft::network::{Network, NetworkConfig};
use leveret_cluster::repair::Standing;
use leveret_cluster::wire::hello::Cookie;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use tokio::runtime::{Builder, Handle, Runtime};

use super::ClusterNode;
use crate::Node;
use crate::recovery::peer_repair;
use crate::replicas::groups::directory::{AddressSources, Directory};
use crate::replicas::groups::generations::Generations;
use crate::replicas::rpc::PeerNetwork;

const BOOT: u64 = 5;

/// Accepts the tasks of tests that have no runtime, and never runs them.
static IDLE: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime")
});

pub(super) fn name(node: NodeId) -> NodeName {
    NodeName::parse(&format!("n{node}@127.0.0.1")).expect("a name")
}

pub(super) fn config(node: NodeId) -> PeersConfig {
    let me = Me {
        cluster: [7; 16],
        node,
        disk_id: node.0,
        boot: node.0,
        name: name(node),
    };
    PeersConfig::new(me, Cookie::new("a secret"))
}

impl ClusterNode {
    /// The runtime of node 1 in its fifth boot, without peers and without running Raft groups.
    pub(crate) fn for_test(node: &Node, queue_groups: u8) -> Arc<ClusterNode> {
        let _context = Handle::try_current().is_err().then(|| IDLE.enter());
        let peers = Peers::new(config(NodeId(1)), Handlers::default());
        ClusterNode::for_test_with(node, queue_groups, peers)
    }

    /// Like [`ClusterNode::for_test`], with the connections of the caller, which needs a runtime.
    pub(super) fn for_test_with(node: &Node, queue_groups: u8, peers: Peers) -> Arc<ClusterNode> {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let dir = Path::new("cluster");
        disk.create_dir_all(dir).expect("a folder");
        let power = Power::open(disk.clone(), dir, b"host", None).expect("a writable disk");
        let standing = Standing::open(
            disk.clone(),
            dir,
            (NodeId(1), 1, BOOT),
            Location::ZERO,
            false,
            true,
        );
        let identity = Identity {
            phase: Phase::Member,
            cluster: [7; 16],
            queue_groups,
            node: NodeId(1),
            disk_id: 1,
            name: name(NodeId(1)),
            journal: [0; 16],
        };
        let sources = AddressSources {
            disk,
            dir: dir.to_owned(),
            configured: Vec::new(),
            known: Vec::new(),
        };
        let raft_network = Network::new(peers.clone(), NetworkConfig::default());
        let network = PeerNetwork {
            peers,
            runtime: Handle::current(),
            on_query: Arc::new(|_| None),
        };
        node.build_member(
            BOOT,
            Directory::new(sources, identity),
            Generations::new(power, raft_network, Arc::default()),
            network,
            peer_repair::State::new(standing, None, false),
        )
    }
}
