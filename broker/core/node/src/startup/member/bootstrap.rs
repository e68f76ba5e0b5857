//! Obtains this node's id, by forming a new cluster with the other initial members or by joining an
//! existing one, and creates the cluster runtime.

use std::sync::{Arc, OnceLock};

use leveret_cluster::bootstrap::driver::{Bootstrap, Bootstrapped};
use leveret_cluster::bootstrap::{InitialMembers, Waiting};
use leveret_cluster::identity::Identity;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{Handlers, Me, Peers, PeersConfig};
use leveret_cluster::wire::hello::Cookie;
use leveret_cluster::{METADATA_GROUP, Recovered};
use tokio::sync::Notify;

use super::first_pod::request_conversion;
use super::host::ClusterHost;
use crate::Node;
use crate::base::Base;
use crate::base::cluster_config::listener::{encryption, listen_for_nodes};
use crate::base::cluster_config::silence;
use crate::recovery::peer_repair;
use crate::replicas::groups::directory::{AddressSources, Directory};
use crate::replicas::groups::generations::Generations;
use crate::startup::member::Services;
use crate::startup::member::files::ClusterFiles;
use crate::wiring::cluster_node::ClusterNode;
use crate::wiring::node::admin_handler::peer_network;

/// The bootstrap protocol of one process, and the handlers of its peer connections.
pub(super) struct Joining {
    pub(super) services: Services,
    /// The names of the initial members.
    pub(super) names: InitialMembers,
    host: Arc<ClusterHost>,
    founding: Arc<Bootstrap>,
    /// The boot number of this process.
    boot: u64,
}

impl Joining {
    /// Allocates the boot number and prepares the protocol. `seeds` lists the nodes to contact.
    pub(super) fn new(
        node: &Arc<Node>,
        files: &ClusterFiles,
        identity: &Identity,
        seeds: &[NodeAddress],
        recovered: &Recovered,
    ) -> Result<Joining, String> {
        let services = Services::default();
        let host = Arc::new(ClusterHost {
            initialised: recovered.has_raft(METADATA_GROUP),
            disk: Arc::clone(&files.disk),
            dir: files.dir.clone(),
            mirror: OnceLock::new(),
            node: Arc::downgrade(node),
        });
        let names = InitialMembers::new(seeds.iter().map(|address| address.name.clone()))
            .with_queue_groups(node.base.config.cluster.queue_groups);
        let boot = files.next_boot(node.now_ms())?;
        let founding = Arc::new(Bootstrap::new(
            identity.clone(),
            names.clone(),
            Arc::clone(&files.disk),
            files.dir.clone(),
            host.clone(),
        ));
        Ok(Joining {
            services,
            names,
            host,
            founding,
            boot,
        })
    }

    /// How this process introduces itself to peers.
    fn me(&self, identity: &Identity) -> Me {
        Me {
            cluster: identity.cluster,
            node: identity.node,
            disk_id: identity.disk_id,
            boot: self.boot,
            name: identity.name.clone(),
        }
    }

    /// Starts to accept peer connections, on `port` unless the configuration names an address.
    pub(super) async fn listen(
        &self,
        base: &Base,
        identity: &Identity,
        cookie: Cookie,
        port: u16,
    ) -> Result<Peers, String> {
        let handlers = Handlers {
            raft: self.services.raft.clone(),
            session: self.services.session.clone(),
            stream: self.services.raft.clone(),
            founding: self.founding.clone(),
            ..Handlers::default()
        };
        let config = &base.config;
        let mut peers = PeersConfig::new(self.me(identity), cookie);
        let listen = config.cluster.listen.as_ref();
        peers.port = Some(listen.map_or(port, |address| address.port));
        peers.encryption = encryption(config)?;
        peers.timing = leveret_cluster::peers::Timing::of(silence(config));
        let peers = Peers::new(peers, handlers);
        let addresses = listen_for_nodes(config, &peers, port).await?;
        *base.inter_node_addresses.lock() = addresses;
        Ok(peers)
    }

    /// Waits until this node belongs to a cluster, and returns its identity there. If `may_give_up`,
    /// returns `None` once none of the `seeds` answers as a member and this node is not among them.
    pub(super) async fn find_cluster(
        &self,
        node: &Node,
        peers: &Peers,
        own: &NodeAddress,
        seeds: &[NodeAddress],
        may_give_up: bool,
    ) -> Result<Option<Identity>, String> {
        let no_member = Notify::new();
        let found = self.founding.found(peers, own, seeds, |why| match why {
            Waiting::NoCluster(_) if may_give_up => no_member.notify_one(),
            _ => crate::membership::formation::report_waiting(node.base(), why),
        });
        let founded = tokio::select! {
            biased;
            founded = found => founded.map_err(|e| e.to_string())?,
            () = no_member.notified() => return Ok(None),
            never = request_conversion(node.base(), peers, seeds, &self.names) => match never {},
        };
        let (Bootstrapped::TakePart(identity) | Bootstrapped::Initialise(identity, _)) = founded;
        peers.set_me(self.me(&identity));
        Ok(Some(identity))
    }

    /// Builds the cluster runtime, and hands it to the node and to the connection handlers.
    pub(super) fn create_runtime(
        &self,
        node: &Arc<Node>,
        identity: &Identity,
        peers: &Peers,
        sources: AddressSources,
        generations: Generations,
        recovery: peer_repair::State,
    ) -> Arc<ClusterNode> {
        if identity.queue_groups != node.base.config.cluster.queue_groups {
            tracing::warn!(
                "ignoring the configured cluster.queue_groups; the cluster was created with {}, which cannot change. Set the key to that value",
                identity.queue_groups
            );
        }
        let directory = Directory::new(sources, identity.clone());
        let network = peer_network(node, peers.clone());
        let cluster = node.build_member(self.boot, directory, generations, network, recovery);
        node.join(&cluster);
        // Cannot fail: this is the only place that sets them.
        let _ = self.services.session.0.set(Arc::clone(&cluster));
        let _ = self.host.mirror.set(Arc::clone(&cluster));
        node.base
            .readiness
            .set_not_ready_reason(Some("it waits for a majority of the cluster".to_owned()));
        cluster
    }

    /// Records in the identity file that this node has completed its first start as a member.
    pub(super) async fn mark_member(&self) -> Result<(), String> {
        self.founding.mark_member().await.map_err(|e| e.to_string())
    }
}
