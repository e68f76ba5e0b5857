//! Finds the members that lost their disks. It notifies one that, having no configured peers,
//! started standalone under the member's name.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::bootstrap::standalone::{self, Replaced};
use leveret_cluster::bootstrap::{Answer, message};
use leveret_cluster::peers::{Peer, PeerState, Peers};
use leveret_cluster::ticks::beat_within;
use leveret_topology::{Command, NodeState};

use crate::membership::members::Membership;

/// Interval at which members probe for absent peers that run standalone.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the no-op command that confirms a majority.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a probe's answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The disk id of the node at a member's address, if that node belongs to no cluster.
async fn candidate_disk(connections: &Peers, peer: &Peer) -> Option<u64> {
    let asked = connections.ask(&peer.address, message::kind::ASK, Vec::new(), PROBE_TIMEOUT);
    let (_, answer) = asked.await.ok()?;
    match message::decode_answer(&answer) {
        Ok(Answer::Candidate { disk_id, .. }) => Some(disk_id),
        _ => None,
    }
}

impl Membership {
    /// Periodically probes the unreachable members, and notifies those that run standalone.
    pub(super) async fn notify_replaced_nodes(self: Arc<Self>, connections: Peers) {
        while !self.groups.is_stopping() {
            tokio::time::sleep_until(beat_within(PROBE_INTERVAL)).await;
            let members = self.directory.peers(&self.base.topology());
            let absent = members.iter().filter(|peer| {
                peer.node != self.groups.id() && connections.state(peer.node).0 != PeerState::Up
            });
            let wiped =
                join_all(absent.map(|peer| self.probe_absent(&connections, peer, &members))).await;
            *self.base.readiness.wiped_peers.lock() = wiped.into_iter().flatten().collect();
        }
    }

    /// Returns the member's name if it runs with another disk.
    async fn probe_absent(
        &self,
        connections: &Peers,
        peer: &Peer,
        members: &[Peer],
    ) -> Option<String> {
        let disk = candidate_disk(connections, peer).await?;
        self.notify_if_standalone(connections, peer, members).await;
        (peer.disk_id? != disk).then(|| peer.address.name.to_string())
    }

    async fn notify_if_standalone(&self, connections: &Peers, peer: &Peer, members: &[Peer]) {
        let name = &peer.address.name;
        let Some(disk_id) = standalone::standalone_disk_id(connections, &peer.address).await else {
            return;
        };
        if self.exchange_rosters(&peer.address).await.is_some() {
            // The node is an older copy of the member, and rejoins by itself.
            return;
        }
        // Commit a no-op first: the member may have been removed before it got that disk, and the
        // local metadata may be stale.
        let has_majority = self.detector.missing_majority().is_none()
            && self
                .groups
                .submit(&Command::NoOp, PROPOSE_TIMEOUT)
                .await
                .is_ok();
        let state = self.base.topology().node(peer.node).map(|info| info.state);
        let stays = match state {
            Some(state) => state != NodeState::Leaving,
            // A node that started without a majority has only its address book.
            None => !has_majority,
        };
        let leaves = self.is_leaving.load(Ordering::SeqCst) || self.was_forgotten();
        if !stays || leaves || (!has_majority && !self.detector.is_cut_off()) {
            return;
        }
        let others = members.iter().filter(|other| other.node != peer.node);
        let notice = Replaced {
            disk_id,
            sure: has_majority,
            members: others.map(|other| other.address.clone()).collect(),
        };
        match standalone::tell(connections, &peer.address, &notice).await {
            Ok(()) if has_majority => tracing::warn!(
                %name,
                "a member lost its disk and started standalone; it serves no clients now. Run `leveret ctl forget_cluster_node {name}` to let it join as a new node"
            ),
            Ok(()) => {}
            // The next probe retries.
            Err(error) => {
                tracing::debug!(%name, %error, "cannot notify a member that started standalone")
            }
        }
    }
}
