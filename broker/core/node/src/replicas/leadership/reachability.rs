//! Reachability reports: each node advertises which nodes it reaches, directly or through a relay,
//! and whether it accepts leaderships.
//!
//! A report is a list of `u64` node ids in the heartbeat's status. Relay selection, the metadata
//! lease and leadership transfers read it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_cluster::peers::{PeerState, Peers};
use leveret_cluster::raft::types::LastingTerm;
use leveret_host::Age;
use leveret_replication::leader::ReplicatedGroup;

use crate::replicas::failure_detector::{RECONNECTING, RELAYED};
use crate::replicas::leadership::Leadership;

/// How long a peer must reach more nodes than this one before leaderships are transferred to it.
const BETTER_PEER_DELAY: Duration = Duration::from_millis(300);
/// How long a node declines leaderships after it failed to read a message that a follower needs.
const READ_FAILURE_BACKOFF: Duration = Duration::from_secs(600);

impl Leadership {
    /// Advertises the nodes that this node reaches, and transfers its leaderships to a peer that
    /// reaches more. If two nodes are partitioned but both reach a third, the clients of one could
    /// not use the groups that the other leads.
    pub(crate) fn review_reachability(self: &Arc<Self>, peers: &Peers) {
        let up = self.detector.up_nodes();
        self.advertise_reachability(&up);
        let better = if up.len() <= peers.nodes().len() {
            up.iter().copied().find(|node| {
                let theirs = self.detector.reach(*node);
                let takes =
                    self.detector.accepts_leadership(*node) && !self.holders.must_not_lead(*node);
                theirs.is_superset(&up) && theirs.len() > up.len() && takes
            })
        } else {
            None
        };
        let mut known = self.better_peer.lock();
        let Some(better) = better else {
            *known = None;
            return;
        };
        match *known {
            Some((node, since)) if node == better && since.age() >= BETTER_PEER_DELAY => {
                *known = None;
                if self.groups.leaderships() > 0 {
                    tracing::info!(
                        peer = %self.rpc.peer_name(better),
                        "transferring leaderships to a peer that reaches more nodes"
                    );
                }
                leveret_host::spawn(Arc::clone(self).transfer_all_to(better));
            }
            Some((node, _)) if node == better => {}
            _ => *known = Some((better, leveret_host::now())),
        }
    }

    /// Transfers the groups in which this node cannot read a message that a follower needs. The
    /// node also declines leaderships for a while, or balancing would soon return them.
    pub(crate) async fn transfer_unreadable_groups(&self) {
        // Ignore groups that this node has stopped leading: a read may have been in flight.
        let mut led = self
            .groups
            .all_groups()
            .filter(|m| m.group.leader_term() > LastingTerm(0));
        if led.any(|m| m.group.is_unreadable()) {
            *self.last_read_failure.lock() = Some(leveret_host::now());
            self.transfer_leaderships(ReplicatedGroup::is_unreadable)
                .await;
        }
    }

    /// Advertises to the peers which nodes this node reaches.
    pub(crate) fn advertise_reachability(&self, up: &BTreeSet<NodeId>) {
        let ids = self
            .reachability_report(up)
            .into_iter()
            .flat_map(u64::to_le_bytes);
        self.rpc.peers().set_status(ids.collect::<Vec<u8>>().into());
    }

    /// Encodes the reachability report. While this node starts, shuts down, is sick or cannot read
    /// all of its messages, it flags its own id as relayed, so that no peer transfers a leadership
    /// to it.
    pub(crate) fn reachability_report(&self, up: &BTreeSet<NodeId>) -> Vec<u64> {
        let unreadable = *self.last_read_failure.lock();
        let reads = unreadable.is_none_or(|last| last.age() >= READ_FAILURE_BACKOFF);
        let is_here = self.groups.is_ready() && !self.groups.is_shutting_down();
        let peers = self.rpc.peers();
        let is_direct = |node: NodeId| {
            if node == self.groups.id() {
                is_here && reads && !self.is_sick.load(Ordering::Acquire)
            } else {
                peers.through(node).is_none()
            }
        };
        let id = |node: &NodeId| {
            if is_direct(*node) {
                node.0
            } else {
                node.0 | RELAYED
            }
        };
        let mut report: Vec<u64> = up.iter().map(id).collect();
        let mut peers = self.rpc.others();
        peers.retain(|node| !up.contains(node) && self.rpc.proven_state(*node) == PeerState::Up);
        report.extend(peers.iter().map(|node| node.0 | RECONNECTING));
        report
    }
}
