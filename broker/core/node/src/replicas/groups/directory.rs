//! Peer addresses.
//!
//! Each node publishes its own address in the metadata. The addresses are also saved to a file for
//! the next start ([`leveret_cluster::address_book`]). An address in this node's configuration is
//! tried first.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use leveret_bytes::NodeId;
use leveret_cluster::identity::Identity;
use leveret_cluster::ids::DiskId;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{Peer, Peers};
use leveret_storage::disk::Disk;
use leveret_topology::Topology;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The sources of peer addresses, and where the address book is stored.
pub struct AddressSources {
    /// The disk that holds the address book.
    pub disk: Arc<dyn Disk>,
    /// The `cluster` folder of the data directory.
    pub dir: PathBuf,
    /// The node addresses in the configuration.
    pub configured: Vec<NodeAddress>,
    /// The members that this node knew at startup.
    pub known: Vec<Peer>,
}

/// This node's identity and the addresses of the members.
pub struct Directory {
    sources: AddressSources,
    identity: Identity,
    /// The members that rosters have introduced.
    learned: Mutex<Vec<Peer>>,
    changed: Notify,
}

impl Directory {
    pub(crate) fn new(sources: AddressSources, identity: Identity) -> Directory {
        Directory {
            sources,
            identity,
            learned: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Wakes the membership driver because the nodes in the metadata may have changed.
    pub fn changed(&self) {
        self.changed.notify_one();
    }

    /// Waits for a call of [`Self::changed`]. Only the membership driver may wait.
    pub(crate) async fn next_change(&self) {
        self.changed.notified().await;
    }

    pub(crate) fn sources(&self) -> &AddressSources {
        &self.sources
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Adds the members of a roster that is later than this node's log.
    pub(crate) fn learn(&self, members: Vec<Peer>) {
        *self.learned.lock() = members;
        self.changed();
    }

    /// Adds those of `members` that are neither known nor forgotten.
    pub(crate) fn learn_missing(&self, mut members: Vec<Peer>, topology: &Topology) {
        let known = self.known(topology);
        members.retain(|member| {
            topology.forgotten_node(member.node).is_none()
                && known.iter().all(|peer| peer.node != member.node)
        });
        if !members.is_empty() {
            self.learned.lock().append(&mut members);
            self.changed();
        }
    }

    /// The known members. An address in this node's configuration overrides the advertised one.
    pub(crate) fn peers(&self, topology: &Topology) -> Vec<Peer> {
        let mut peers = self.known(topology);
        self.look_up(&mut peers);
        peers
    }

    fn look_up(&self, peers: &mut [Peer]) {
        let configured = &self.sources.configured;
        for peer in peers {
            let name = &peer.address.name;
            if let Some(listed) = configured.iter().find(|a| a.name == *name) {
                peer.address = listed.clone();
            }
        }
    }

    /// Sets the peers to dial. Configured addresses are tried first, then advertised ones.
    pub(crate) fn connect(&self, connections: &Peers, known: &[Peer]) {
        let mut listed = known.to_vec();
        self.look_up(&mut listed);
        connections.set_peers(listed);
        connections.set_peers(known.iter().cloned());
    }

    /// The members from the metadata, the address book and rosters, with their advertised addresses.
    pub(crate) fn known(&self, topology: &Topology) -> Vec<Peer> {
        let learned = self.learned.lock().clone();
        let mut peers: BTreeMap<NodeId, Peer> = self
            .sources
            .known
            .iter()
            .chain(&learned)
            .filter(|peer| topology.forgotten_node(peer.node).is_none())
            .map(|peer| (peer.node, peer.clone()))
            .collect();
        for node in topology.nodes() {
            let address =
                NodeAddress::parse(&node.address, crate::base::cluster_config::PORT_DEFAULT).ok();
            let before = peers.get(&node.id);
            let Some(address) = address.or_else(|| before.map(|p| p.address.clone())) else {
                continue;
            };
            let disk = DiskId(node.disk).known();
            let disk_id = disk.or_else(|| before.and_then(|p| p.disk_id));
            let peer = Peer {
                node: node.id,
                disk_id,
                address,
            };
            peers.insert(node.id, peer);
        }
        peers.into_values().collect()
    }
}
