//! Peer addresses.
//!
//! Each node publishes its own address in the metadata. The addresses are also saved to a file for
//! the next start ([`leveret_cluster::address_book`]). An address in this node's configuration is
//! tried first.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use leveret_cluster::address_book;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{Peer, Peers};
use leveret_storage::disk::Disk;
use leveret_topology::Topology;

use crate::cluster::ClusterNode;
use crate::membership::Membership;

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

impl Membership {
    /// The known members. An address in this node's configuration overrides the advertised one.
    pub(crate) fn peers(&self, topology: &Topology) -> Vec<Peer> {
        let mut peers = self.known(topology);
        self.look_up(&mut peers);
        peers
    }

    fn look_up(&self, peers: &mut [Peer]) {
        let configured = self.sources.get().map_or(&[][..], |p| &p.configured);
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
    pub(super) fn known(&self, topology: &Topology) -> Vec<Peer> {
        let Some(sources) = self.sources.get() else {
            return Vec::new();
        };
        let learned = self.learned.lock().clone();
        let mut peers: BTreeMap<u64, Peer> = sources
            .known
            .iter()
            .chain(&learned)
            .filter(|peer| topology.forgotten_node(peer.node).is_none())
            .map(|peer| (peer.node, peer.clone()))
            .collect();
        for node in topology.nodes() {
            let address =
                NodeAddress::parse(&node.address, crate::cluster::config::PORT_DEFAULT).ok();
            let before = peers.get(&node.id);
            let Some(address) = address.or_else(|| before.map(|p| p.address.clone())) else {
                continue;
            };
            let disk = Some(node.disk).filter(|disk| *disk > 0);
            let incarnation = disk.or_else(|| before.and_then(|p| p.incarnation));
            let peer = Peer {
                node: node.id,
                incarnation,
                address,
            };
            peers.insert(node.id, peer);
        }
        peers.into_values().collect()
    }
}

impl ClusterNode {
    pub(super) fn update_peers(&self, peers: &[Peer], forgotten: BTreeSet<u64>, before: &[Peer]) {
        let Some(connections) = self.peers.get() else {
            return;
        };
        connections.set_forgotten(forgotten);
        self.membership.connect(connections, peers);
        for peer in before {
            if !peers.iter().any(|p| p.node == peer.node) {
                tracing::info!(peer = %peer.address.name, "node was removed from the cluster");
                self.handle_peer_lost(peer.node);
                // The failure detector does not watch a removed node, so release its consumers
                // here.
                self.release_consumers(peer.node);
            }
        }
    }

    pub(super) async fn write_address_book(self: &Arc<Self>, peers: Vec<Peer>) -> bool {
        let this = Arc::clone(self);
        let written = leveret_host::spawn_blocking(move || match this.membership.sources.get() {
            Some(sources) => address_book::write(&*sources.disk, &sources.dir, &peers),
            None => Ok(()),
        });
        match written.await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot save the peer addresses; after a restart this node may not find members that were added recently. It retries; check the disk");
                false
            }
            Err(_) => false,
        }
    }
}
