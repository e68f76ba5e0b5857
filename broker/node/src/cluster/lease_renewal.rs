//! Connects the metadata lease to the cluster runtime: polls the peers and answers their polls.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use leveret_cluster::peers::PeerState;
use leveret_cluster::silence::SURE;
use leveret_replication::proposals::Proposals;

use crate::cluster::ClusterNode;
use crate::cluster::rpc::RequestKind;
use crate::lease::{ClusterView, PollResponse, PollRound};
use crate::pending_reply::{Answer, PendingReply};

impl ClusterView for ClusterNode {
    fn id(&self) -> u64 {
        self.id
    }

    fn now_ms(&self) -> u64 {
        self.now_ms()
    }

    fn others(&self) -> Vec<u64> {
        self.peers
            .get()
            .map(|peers| peers.nodes())
            .unwrap_or_default()
    }

    fn state(&self, node: u64) -> PeerState {
        let peers = self.peers.get();
        peers.map_or(PeerState::Unknown, |peers| peers.state(node).0)
    }

    fn boot(&self, node: u64) -> Option<u64> {
        Some(self.peers.get()?.state(node).1?.boot)
    }

    fn reach(&self, node: u64) -> BTreeSet<u64> {
        self.reach(node)
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.voters()
    }

    fn led_since(&self) -> Option<u64> {
        self.metadata_leader()?;
        let age = self.metadata.get()?.quorum_age()?;
        (age < SURE).then_some(age.as_millis() as u64)
    }

    fn index(&self) -> &AtomicU64 {
        &self.applied
    }

    fn proposals(&self) -> &Proposals {
        self.proposals()
    }
}

impl ClusterNode {
    /// Whether the metadata lease is valid, so that messages may be routed by the local metadata.
    #[inline]
    pub fn has_metadata_lease(&self, now_ms: u64) -> bool {
        self.lease.is_valid(now_ms)
    }

    /// Returns an answer at once if the metadata lease is valid. Otherwise completes the pending
    /// reply when the lease is restored.
    pub fn await_metadata(&self, reply: &Arc<PendingReply>) -> Option<Answer> {
        self.lease.wait(self.now_ms(), reply)
    }

    /// Encodes the response to a lease poll: `index u64, leads u8, memory u8, disk u8`. The last
    /// two are this node's alarms, which a peer clears while it cannot reach this node.
    pub(crate) fn encode_lease_response(&self, from: u64) -> Vec<u8> {
        let response = PollResponse::to(from, self);
        let mut out = response.index.to_le_bytes().to_vec();
        out.push(u8::from(response.leads));
        let own = self.node();
        let alarms = own.map(|node| (node.alarms().memory(), node.alarms().disk()));
        let (memory, disk) = alarms.unwrap_or_default();
        out.extend([u8::from(memory), u8::from(disk)]);
        out
    }

    /// Polls the peers to renew the metadata lease.
    pub(crate) fn renew_lease(self: &Arc<Self>) {
        // The only voter of a cluster gets no response that would do this.
        super::clocks::agree_on_time(self);
        let (round, nodes) = self.lease.start_poll(&**self);
        self.renew_delivery_lease(self.id, round.asked_ms);
        for node in nodes {
            self.request_clock(node);
            let cluster = Arc::clone(self);
            let on_response = move |answer: Option<bytes::Bytes>| {
                if let Some(answer) = answer {
                    cluster.handle_lease_response(node, round, &answer);
                }
            };
            self.request(node, RequestKind::HowFar, &[], Box::new(on_response));
        }
    }

    fn handle_lease_response(&self, node: u64, round: PollRound, answer: &[u8]) {
        let Some((index, [leads, memory, disk])) = answer.split_first_chunk::<8>() else {
            return;
        };
        if let Some(own) = self.node() {
            own.set_peer_alarms(node, *memory == 1, *disk == 1);
        }
        let response = PollResponse {
            index: u64::from_le_bytes(*index),
            leads: *leads == 1,
        };
        self.renew_delivery_lease(node, round.asked_ms);
        self.lease.record_response(self, round, node, response);
    }
}
