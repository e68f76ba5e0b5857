//! Keeps the peer connections and the address book in line with the members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_cluster::address_book;
use leveret_cluster::peers::Peer;

use crate::membership::members::Membership;

/// How long a removal waits for the address book. A failed write is logged and retried.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl Membership {
    pub(crate) fn update_peers(
        &self,
        peers: &[Peer],
        forgotten: BTreeSet<NodeId>,
        before: &[Peer],
    ) {
        let connections = self.rpc.peers();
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

    /// Waits until the address book lacks the removed `node`. The repair of a damaged store has only
    /// that file, and would wait for the node forever. Blocks: do not call on a runtime thread.
    pub(super) fn await_address_book_without(&self, node: NodeId) {
        let until = leveret_host::now() + SAVE_TIMEOUT;
        let is_saved = || {
            self.saved_peers
                .lock()
                .as_ref()
                .is_some_and(|it| !it.contains(&node))
        };
        while !is_saved() && leveret_host::now() < until {
            leveret_host::thread::sleep(leveret_cluster::ticks::BEAT / 4);
        }
    }

    pub(super) async fn write_address_book(self: &Arc<Self>, peers: Vec<Peer>) -> bool {
        let this = Arc::clone(self);
        let nodes = peers.iter().map(|peer| peer.node).collect();
        let written = leveret_host::spawn_blocking(move || {
            let sources = this.directory.sources();
            address_book::write(&*sources.disk, &sources.dir, &peers)
        });
        match written.await {
            Ok(Ok(())) => {
                *self.saved_peers.lock() = Some(nodes);
                true
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "cannot save the peer addresses; after a restart this node may not find members that were added recently. It retries; check the disk");
                false
            }
            Err(_) => false,
        }
    }
}
