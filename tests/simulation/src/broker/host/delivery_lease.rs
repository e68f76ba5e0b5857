//! Runs the broker's delivery lease over the simulated network.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_cluster::silence::FENCE;
use leveret_node::cluster::delivery_lease::{DeliveryLease, Peers};

use super::Host;
use crate::broker::wire::Frame;

const POLL_INTERVAL_MS: u64 = 200;

#[derive(Default)]
pub(super) struct Lease {
    lease: DeliveryLease,
    polled_ms: AtomicU64,
}

impl Host {
    pub(super) fn poll_peers(&self) {
        let now_ms = self.now_ms();
        if self.lease.polled_ms.load(Ordering::Relaxed) + POLL_INTERVAL_MS <= now_ms {
            self.lease.polled_ms.store(now_ms, Ordering::Relaxed);
            self.renew_lease(self.id.node, now_ms);
            self.broadcast(&Frame::Poll(now_ms));
        }
    }

    pub(super) fn renew_lease(&self, peer: u64, asked_ms: u64) {
        let voters: BTreeSet<u64> = self.nodes.lock().iter().copied().collect();
        let reachable: Vec<u64> = self
            .up_nodes()
            .into_iter()
            .filter(|node| *node != self.id.node)
            .collect();
        let peers = Peers {
            voters: &voters,
            reachable: &reachable,
        };
        // Simulated clients get each delivery at once, so none waits to be marked.
        self.lease
            .lease
            .renew(&peers, (peer, asked_ms), || self.now_ms(), || ());
    }

    /// Whether deliveries must have the redelivered flag now.
    pub(crate) fn has_lost_deliveries(&self) -> bool {
        self.lease.lease.has_expired(self.now_ms())
    }

    /// Whether the process has just woken from a pause that outlasts any lease.
    pub(crate) fn has_just_woken(&self) -> bool {
        let polled_ms = self.lease.polled_ms.load(Ordering::Relaxed);
        polled_ms > 0 && self.now_ms() >= polled_ms + POLL_INTERVAL_MS + FENCE.as_millis() as u64
    }
}
