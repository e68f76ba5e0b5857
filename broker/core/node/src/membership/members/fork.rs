//! Disconnects this node from a majority that has lost committed metadata.
//!
//! Such a majority consists of older copies that elected a leader among themselves. This node does
//! not follow that leader, and both sides may have confirmed messages, so an operator must choose.
//! Without peers, the node keeps its data, serves no clients, and holds up no change of the others.

use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::peers::Peers;
use leveret_topology::Command;

use crate::membership::members::Membership;

/// Interval at which the refusals are counted. It outlasts the election of another leader.
const INTERVAL: Duration = Duration::from_secs(5);

impl Membership {
    /// The task that ends the peer connections once only a refused leader commits metadata.
    pub(super) async fn leave_forked_majority(self: Arc<Self>, peers: Peers) {
        let Some(metadata) = self.groups.rafts().next() else {
            return;
        };
        let mut was_refusing = false;
        while !self.groups.is_stopping() {
            let (refused, applied) = (metadata.forked_requests(), metadata.figures().applied_index);
            if was_refusing {
                self.groups
                    .proposals()
                    .propose(&Command::NoOp, Box::new(|_| ()));
            }
            tokio::time::sleep(INTERVAL).await;
            let is_refusing = metadata.forked_requests() > refused;
            if was_refusing && is_refusing && metadata.figures().applied_index == applied {
                tracing::error!(
                    "the other nodes have continued from older copies of their data directories, \
                     and lack data that this node has; this node keeps its data, disconnects from \
                     them and serves no clients. Run `leveret ctl force_standalone_boot` on it to \
                     reach its messages"
                );
                return peers.stop().await;
            }
            was_refusing = is_refusing;
        }
    }
}
