//! Admits joining nodes, and answers the bootstrap requests of other nodes.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use leveret_cluster::address_book;
use leveret_cluster::founding::Member;
use leveret_cluster::founding::driver::Host;
use leveret_cluster::founding::message::{Joined, Joiner};
use leveret_cluster::name::NodeName;
use leveret_cluster::peers::Peer;
use leveret_storage::disk::Disk;
use leveret_topology::{AdmitNode, Command, NodeState, Topology};

use crate::admin::handle_external;
use crate::cluster::ClusterNode;
use crate::{Node, Presence};

/// Timeout for committing a joining node's admission.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The highest node id. A connection id has 16 bits for its node.
const NODE_MAX: u64 = u16::MAX as u64;

impl ClusterNode {
    /// Admits a joining node. On success the node is in the metadata.
    pub async fn admit(&self, joiner: Joiner) -> Result<Joined, String> {
        if !self.raft_groups().is_ready() {
            return Err("the member is still starting".into());
        }
        if let Some(reason) = self.missing_majority() {
            return Err(reason);
        }
        // If this is the last member, it is about to delete the cluster, and the joining node would
        // be left alone in it.
        if self.membership.is_leaving.load(Ordering::SeqCst) {
            return Err("the member is leaving the cluster".into());
        }
        let name = joiner.address.name.as_str();
        loop {
            let node = self.node().ok_or("this node is shutting down")?;
            let id = {
                let topology = node.topology();
                let known = topology.nodes().find(|n| n.name == name);
                if let Some(known) = known
                    && known.disk == joiner.incarnation
                    && known.state != NodeState::Leaving
                {
                    return self.join_response(&topology, known.id);
                }
                topology.last_node() + 1
            };
            if id > NODE_MAX {
                return Err("the cluster has used all 65,535 node ids".into());
            }
            let admit = Command::AdmitNode(AdmitNode {
                node: id,
                name: name.into(),
                address: joiner.address.to_string().as_str().into(),
                disk: joiner.incarnation,
            });
            match self.propose(&admit, ADMIT_TIMEOUT).await {
                Ok(_) => tracing::info!(node = id, name, "admitted a node to the cluster"),
                // Another node was admitted under this id meanwhile.
                Err(_) if node.topology().last_node() >= id => {}
                Err(refusal) => return Err(refusal.text),
            }
        }
    }

    pub(super) fn join_response(&self, topology: &Topology, node: u64) -> Result<Joined, String> {
        let cluster = self
            .peers()
            .ok_or("this node is still starting")?
            .me()
            .cluster;
        let mut joined = Joined {
            cluster,
            queue_groups: self.queue_groups(),
            node,
            members: Vec::new(),
            places: Vec::new(),
        };
        for peer in self.directory.peers(topology) {
            joined.members.push(Member {
                node: peer.node,
                name: peer.address.name,
                incarnation: peer.incarnation.unwrap_or(0),
            });
            joined.places.push((peer.address.host, peer.address.port));
        }
        Ok(joined)
    }
}

/// The members in a join response or a roster.
pub(super) fn peers_of(joined: &Joined) -> Vec<Peer> {
    joined
        .addresses()
        .map(|(member, address)| Peer {
            node: member.node,
            incarnation: Some(member.incarnation).filter(|i| *i > 0),
            address,
        })
        .collect()
}

/// Answers bootstrap and join requests from other nodes, before and after this node is a member
/// itself.
pub struct ClusterHost {
    /// Whether this node has a log of the metadata group.
    pub initialised: bool,
    /// The disk that holds the address book.
    pub disk: Arc<dyn Disk>,
    /// The `cluster` folder of the data directory.
    pub dir: PathBuf,
    /// The cluster runtime, set once this node has its id.
    pub mirror: OnceLock<Arc<ClusterNode>>,
    /// This node.
    pub node: Weak<Node>,
}

impl Host for ClusterHost {
    fn members(&self) -> Vec<Member> {
        let Some(cluster) = self.mirror.get() else {
            return Vec::new();
        };
        let Some(node) = cluster.node() else {
            return Vec::new();
        };
        let topology = node.topology();
        let named = topology.nodes().filter_map(|node| {
            Some(Member {
                node: node.id,
                name: NodeName::parse(&node.name).ok()?,
                incarnation: node.disk,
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
        let cut_off = self.mirror.get().filter(|cluster| cluster.is_cut_off());
        match cut_off.and_then(|cluster| cluster.missing_majority()) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    fn admit(&self, joiner: Joiner) -> BoxFuture<'static, Result<Joined, String>> {
        let cluster = self.mirror.get().cloned();
        Box::pin(async move {
            match cluster {
                Some(cluster) => cluster.admit(joiner).await,
                None => Err("the member is still starting".to_owned()),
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
            let cluster = cluster.ok_or("the member is still starting")?;
            let answer = leveret_host::spawn_blocking(move || cluster.answer_fetch(&request));
            answer.await.map_err(|error| error.to_string())?
        })
    }

    fn roster(
        &self,
        sender: NodeName,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        let cluster = self.mirror.get().cloned();
        Box::pin(async move {
            let cluster = cluster.ok_or("the member is still starting")?;
            super::roster::answer(&cluster, &sender, &request).await
        })
    }

    fn forgotten(&self, node: u64, incarnation: u64) -> bool {
        let Some(node_here) = self.mirror.get().and_then(|m| m.node()) else {
            return false;
        };
        let topology = node_here.topology();
        let known = topology.forgotten_node(node);
        known.is_some_and(|n| n.disk == 0 || n.disk == incarnation)
    }
}
