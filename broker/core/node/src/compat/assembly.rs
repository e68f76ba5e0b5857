//! The steps in which a program assembles a cluster member: `ClusterNode::new`,
//! `Node::set_cluster`, the `begin` methods, and `start_groups`. `Member::take_part` passes the
//! same values to the constructors.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use leveret_cluster::Recovered;
use leveret_cluster::identity::Identity;
use leveret_cluster::peers::Peers;
use leveret_cluster::power::Power;
use leveret_cluster::raft::network::{Network, RaftService};
use leveret_queue::SessionId;
use leveret_replication::BodyStore;

use crate::Node;
use crate::replicas::groups::directory::{AddressSources, Directory};
use crate::replicas::groups::generations::Generations;
use crate::startup::member::{Members, Services, groups};
use crate::wiring::cluster_node::ClusterNode;
use crate::wiring::node::admin_handler::peer_network;

impl ClusterNode {
    /// Creates the runtime without peers or running groups. `incarnation` is the boot number and
    /// `groups_per_class` the number of queue groups per durability class.
    pub fn new(
        id: u64,
        incarnation: u64,
        groups_per_class: u32,
        bodies: &Arc<BodyStore>,
    ) -> Arc<ClusterNode> {
        let session = SessionId {
            node: id,
            incarnation,
        };
        let (generations, directory) = Default::default();
        ClusterNode::with_groups(session, groups_per_class, bodies, generations, directory)
    }

    #[doc(hidden)]
    pub fn begin(&self, node: &Arc<Node>, peers: Peers) {
        node.adopt(self, None, None);
        self.rpc().network.get_or_init(|| peer_network(node, peers));
    }
}

impl Node {
    /// Makes this node a cluster member. Call it once, before any client is served.
    pub fn set_cluster(&self, cluster: Arc<ClusterNode>) {
        self.adopt(&cluster, None, None);
        self.cluster.get_or_init(|| cluster);
    }
}

impl Directory {
    /// Sets the address sources and this node's identity. Only the first call has an effect.
    pub fn begin(&self, sources: AddressSources, identity: Identity) {
        self.stored.get_or_init(|| (sources, identity));
    }
}

impl Generations {
    /// Sets the power-loss record. Only the first call has an effect.
    pub fn begin(&self, power: Power) {
        self.0.power.get_or_init(|| power);
    }

    /// Sets the network that recreated groups use. Only the first call has an effect.
    pub fn connect(&self, network: Network, service: Arc<RaftService>) {
        self.0.network.get_or_init(|| (network, service));
    }
}

/// Starts the metadata group and the queue groups, and initialises them in a new cluster.
///
/// # Errors
/// Returns an error if a group cannot be started.
pub async fn start_groups(
    node: &Arc<Node>,
    peers: Peers,
    services: &Services,
    recovered: Recovered,
    members: &Members,
) -> Result<(), String> {
    start_boxed(node, peers, services, recovered, members).await
}

/// An `async fn` is compiled in each crate that awaits it. Without this box, the caller's crate
/// would get a second copy of openraft.
#[inline(never)]
fn start_boxed<'a>(
    node: &'a Arc<Node>,
    peers: Peers,
    services: &'a Services,
    recovered: Recovered,
    members: &'a Members,
) -> BoxFuture<'a, Result<(), String>> {
    Box::pin(async move {
        let cluster = node.cluster().ok_or("this node is standalone")?;
        let (network, service) = (groups::network(node, &peers), &services.raft);
        cluster.begin(node, peers);
        cluster
            .generations
            .connect(network.clone(), Arc::clone(service));
        groups::start(node, cluster, &network, service, recovered, members).await
    })
}

#[cfg(test)]
mod tests;
