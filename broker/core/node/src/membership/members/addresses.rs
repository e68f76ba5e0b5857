//! Keeps the peer connections and the address book in line with the members.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_cluster::address_book;
use leveret_cluster::peers::Peer;

use crate::membership::members::Membership;

impl Membership {
    pub(crate) fn update_peers(&self, peers: &[Peer], forgotten: BTreeSet<u64>, before: &[Peer]) {
        let Some(connections) = self.rpc.peers() else {
            return;
        };
        let is_removed = |peer: &&Peer| !peers.iter().any(|p| p.node == peer.node);
        // After a start, `before` is empty, and the connections are those of the address book.
        for node in self.rpc.others() {
            if !peers.iter().any(|it| it.node == node) {
                self.leases.record_removal(node);
            }
        }
        connections.set_forgotten(forgotten);
        self.directory.connect(connections, peers);
        for peer in before.iter().filter(is_removed) {
            tracing::info!(peer = %peer.address.name, "node was removed from the cluster");
            self.failover.handle_peer_lost(peer.node);
            // The failure detector does not watch a removed node, so release its consumers here.
            self.failover.release_consumers(peer.node);
        }
    }

    pub(super) async fn write_address_book(self: &Arc<Self>, peers: Vec<Peer>) -> bool {
        let this = Arc::clone(self);
        let written = leveret_host::spawn_blocking(move || match this.directory.sources() {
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
