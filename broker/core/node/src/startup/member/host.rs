//! Passes the bootstrap requests of other nodes to this node's parts.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use leveret_bytes::NodeId;
use leveret_cluster::address_book;
use leveret_cluster::bootstrap::MEMBER_STARTING;
use leveret_cluster::bootstrap::Member;
use leveret_cluster::bootstrap::driver::Host;
use leveret_cluster::bootstrap::message::{Joined, Joiner};
use leveret_cluster::ids::DiskId;
use leveret_cluster::name::NodeName;
use leveret_storage::disk::Disk;

use crate::membership::members::peers_of;
use crate::wiring::cluster_node::ClusterNode;
use crate::wiring::node::admin_handler::handle_external;
use crate::{Node, Presence};

/// Answers bootstrap and join requests from other nodes, before and after this node is a member
/// itself.
pub struct ClusterHost {
    /// Whether this node has a log of the metadata group.
    pub initialised: bool,
    /// The disk that holds the address book.
    pub disk: Arc<dyn Disk>,
    /// The `cluster` folder of the data directory.
    pub dir: PathBuf,
    /// The cluster runtime. Empty until this node has found its cluster: the runtime is built from
    /// the connections, which hold this host.
    pub mirror: OnceLock<Arc<ClusterNode>>,
    /// This node.
    pub node: Weak<Node>,
}

impl Host for ClusterHost {
    fn members(&self) -> Vec<Member> {
        let Some(node) = self.mirror.get().and(self.node.upgrade()) else {
            return Vec::new();
        };
        let topology = node.topology();
        let named = topology.nodes().filter_map(|node| {
            Some(Member {
                node: node.id,
                name: NodeName::parse(&node.name).ok()?,
                disk_id: node.disk,
            })
        });
        named.collect()
    }

    fn initialised(&self) -> bool {
        self.initialised
    }

    fn may_join(&self) -> bool {
        let node = self.node.upgrade();
        node.is_some_and(|node| node.serving_state().presence() != Presence::Stopped)
    }

    fn admits(&self) -> Result<(), String> {
        // Refuse only when cut off: a node that has just started will reach its peers shortly.
        let detector = self.mirror.get().map(|cluster| cluster.detector());
        let cut_off = detector.filter(|detector| detector.is_cut_off());
        match cut_off.and_then(|detector| detector.missing_majority()) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    fn admit(&self, joiner: Joiner) -> BoxFuture<'static, Result<Joined, String>> {
        let cluster = self.mirror.get().cloned();
        Box::pin(async move {
            match cluster {
                Some(cluster) => cluster
                    .membership()
                    .admit(joiner)
                    .await
                    .map_err(|e| e.to_string()),
                None => Err(MEMBER_STARTING.to_owned()),
            }
        })
    }

    fn joined(&self, joined: &Joined) -> Result<(), String> {
        let peers = peers_of(joined);
        address_book::write(&*self.disk, &self.dir, &peers).map_err(|e| e.to_string())
    }

    fn command(&self, command: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(handle_external(self.node.clone(), command))
    }

    fn fetch(&self, request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let cluster = self.mirror.get().cloned();
        Box::pin(async move {
            let cluster = cluster.ok_or(MEMBER_STARTING)?;
            let answer =
                leveret_host::spawn_blocking(move || cluster.repair().answer_fetch(&request));
            answer
                .await
                .map_err(|error| error.to_string())?
                .map_err(|e| e.to_string())
        })
    }

    fn roster(
        &self,
        sender: NodeName,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let cluster = self.mirror.get().cloned();
        Box::pin(async move {
            let cluster = cluster.ok_or(MEMBER_STARTING)?;
            cluster
                .membership()
                .answer_roster(&sender, &request)
                .await
                .map_err(|e| e.to_string())
        })
    }

    fn forgotten(&self, node: NodeId, disk_id: u64) -> bool {
        let Some(node_here) = self.mirror.get().and(self.node.upgrade()) else {
            return false;
        };
        let topology = node_here.topology();
        let known = topology.forgotten_node(node);
        known.is_some_and(|n| DiskId(n.disk).may_be(DiskId(disk_id)))
    }
}
