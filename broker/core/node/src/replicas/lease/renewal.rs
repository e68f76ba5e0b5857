//! Renews the metadata lease and the delivery lease: polls the peers and answers their polls.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::NodeId;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::PeerState;
use leveret_cluster::timeouts::{LEADER_LEASE, METADATA_LEASE};
use leveret_replication::LeasePeriod;
use leveret_replication::proposals::Proposals;
use parking_lot::Mutex;

use crate::Base;
use crate::clients::pending_reply::{Answer, PendingReply};
use crate::replicas::beat::Beats;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::Groups;
use crate::replicas::lease::delivery::{DeliveryLease, Peers, Periods};
use crate::replicas::lease::polls::Polls;
use crate::replicas::lease::{
    ClusterView, MetadataLease, PollResponse, PollRound, is_reachable_only_by_peers, is_returning,
};
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::{PeerRpc, kind};

/// The number of a peer's consecutive late answers that causes a warning.
const GAPS_LOGGED: u32 = 25;

/// The leases of this node.
pub struct Leases {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    clocks: Arc<PeerClocks>,
    beats: Arc<Beats>,
    /// Allows this node to route by its own metadata.
    lease: MetadataLease,
    /// Allows this node to send deliveries to its clients.
    delivery_lease: DeliveryLease,
    periods: Mutex<Periods>,
    polls: Mutex<Polls>,
}

impl Leases {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        clocks: Arc<PeerClocks>,
        beats: Arc<Beats>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            rpc,
            detector,
            clocks,
            beats,
            lease: MetadataLease::default(),
            delivery_lease: DeliveryLease::default(),
            periods: Mutex::default(),
            polls: Mutex::default(),
        })
    }

    /// The latest period of the delivery lease for the groups that `leader` leads.
    pub(crate) fn delivery_period(&self, leader: NodeId) -> LeasePeriod {
        let peer = (leader != self.groups.id()).then_some(leader);
        self.periods.lock().of_leader(&self.delivery_lease, peer)
    }

    /// Whether a peer's delivery lease for the groups that this node leads may be valid.
    pub(crate) fn has_granted_lease(&self, node: NodeId) -> bool {
        self.hears(node) || is_returning(self, node)
    }

    /// Whether a peer's delivery lease for the groups of any leader may be valid.
    pub(crate) fn may_hold_lease(&self, node: NodeId) -> bool {
        self.has_granted_lease(node)
            || self.state(node) != PeerState::Gone && is_reachable_only_by_peers(self, node)
    }

    /// Records that the metadata is applied up to `index`, and notifies the lease, the queue groups
    /// and the peers.
    pub(crate) fn metadata_applied(&self, index: u64) {
        self.groups
            .applied_cell()
            .fetch_max(index, Ordering::AcqRel);
        self.lease.applied(index);
        let now_ms = self.base.now_ms();
        for hosted in self.groups.all_groups() {
            hosted.group.metadata_applied(index, now_ms);
        }
        self.rpc
            .broadcast(kind::APPLIED, METADATA_GROUP, &index.to_le_bytes());
    }

    /// Whether the metadata lease is valid, so that messages may be routed by the local metadata.
    #[inline]
    pub fn has_metadata_lease(&self, now_ms: u64) -> bool {
        self.lease.is_valid(now_ms)
    }

    /// Returns an answer at once if the metadata lease is valid. Otherwise completes the pending
    /// reply when the lease is restored.
    pub fn await_metadata(&self, reply: &Arc<PendingReply>) -> Option<Answer> {
        self.lease.wait(self.base.now_ms(), reply)
    }

    /// Encodes the response to a lease poll: `index u64, leads u8, memory u8, disk u8`. The last
    /// two are this node's alarms, which a peer clears while it cannot reach this node.
    pub(crate) fn encode_lease_response(&self, from: NodeId) -> Vec<u8> {
        self.record_poll(from);
        let response = PollResponse::to(from, self);
        let mut out = response.index.to_le_bytes().to_vec();
        out.push(u8::from(response.leads));
        let alarms = self.base.alarms();
        out.extend([alarms.memory(), alarms.disk()].map(u8::from));
        out
    }

    /// Records a poll, and reports it to the peers that may not wait for `from`. The report precedes
    /// each later index that this node sends them, so they acknowledge no later change without it.
    ///
    /// A node that has just returned learns in the same way of removed nodes that may still hold a
    /// lease. If it has restarted, it has no other way to know them.
    fn record_poll(&self, from: NodeId) {
        let has_returned = self.polls.lock().record(from, self.base.now_ms());
        let report = |to: NodeId, node: NodeId| {
            self.rpc
                .push_urgently(to, kind::POLLED, node.to_le_bytes().to_vec());
        };
        let members = self.others();
        for &peer in &members {
            if peer != from && (has_returned || !self.detector.reaches(peer, from)) {
                report(peer, from);
            }
        }
        if has_returned {
            let removed = self.polls.lock().removed(&members, self.base.now_ms());
            for node in removed.into_iter().filter(|node| *node != from) {
                report(from, node);
            }
        }
    }

    /// Makes metadata changes wait for `node`, whose poll a peer has answered.
    pub(crate) fn record_reported_poll(&self, node: NodeId) {
        self.polls.lock().record_report(node, self.base.now_ms());
        self.proposals().peer_applied(node, 0);
    }

    /// Keeps metadata changes waiting for a removed `node`, if they already wait for it. Peers may
    /// have renewed its lease while this node was cut off. Call before `node` leaves the peer list.
    pub(crate) fn record_removal(&self, node: NodeId) {
        if self.proposals().waits_for(node) {
            self.polls.lock().record_removal(node, self.base.now_ms());
        }
    }

    /// Polls the peers to renew the metadata lease.
    pub(crate) fn renew_lease(self: &Arc<Self>) {
        // The only voter of a cluster gets no response that would do this.
        self.clocks.agree_on_time();
        let (round, nodes) = self.lease.start_poll(&**self);
        self.renew_delivery_lease(self.groups.id(), round.asked_ms);
        for node in nodes {
            let leases = Arc::clone(self);
            let on_response = move |answer: Option<bytes::Bytes>| {
                if let Some(answer) = answer {
                    leases.handle_lease_response(node, round, &answer);
                }
            };
            self.beats.send(node, Box::new(on_response));
        }
    }

    fn renew_delivery_lease(&self, peer: NodeId, asked_ms: u64) {
        debug_assert!(
            asked_ms <= self.base.now_ms(),
            "the delivery lease counts from {asked_ms} ms, which is in the future"
        );
        // No other peer's answer is awaited, because each session waits for that of its own leader.
        let answering = (!self.others().is_empty()).then_some(peer);
        let peers = Peers {
            voters: &self.groups.voters(),
            reachable: answering.as_slice(),
        };
        let mut periods = self.periods.lock();
        let gaps = periods.renew(
            &self.delivery_lease,
            &peers,
            (peer, asked_ms),
            self.base.now_ms(),
        );
        drop(periods);
        if gaps == GAPS_LOGGED {
            tracing::warn!(
                peer = %self.rpc.peer_name(peer),
                "a peer answers too slowly for the delivery lease; consumers on this node get no \
                 deliveries from the queues that the peer leads, and no message is lost. Check \
                 the network between the two nodes, and their load"
            );
        }
        for hosted in self.groups.all_groups() {
            hosted.session.renew_lease();
        }
    }

    fn handle_lease_response(self: &Arc<Self>, node: NodeId, round: PollRound, answer: &[u8]) {
        let Some((index, [leads, memory, disk])) = answer.split_first_chunk::<8>() else {
            return;
        };
        self.base
            .blocker
            .set_peer_alarms(node, *memory == 1, *disk == 1);
        let response = PollResponse {
            index: u64::from_le_bytes(*index),
            leads: *leads == 1,
        };
        self.renew_delivery_lease(node, round.asked_ms);
        self.lease.record_response(&**self, round, node, response);
        debug_assert!(
            !self
                .lease
                .is_valid(self.base.now_ms() + METADATA_LEASE.as_millis() as u64),
            "the answer of node {node} to {round:?} extends the metadata lease beyond its length"
        );
    }
}

impl ClusterView for Leases {
    fn id(&self) -> NodeId {
        self.groups.id()
    }

    fn now_ms(&self) -> u64 {
        self.base.now_ms()
    }

    fn others(&self) -> Vec<NodeId> {
        self.rpc.others()
    }

    fn state(&self, node: NodeId) -> PeerState {
        self.rpc.proven_state(node)
    }

    fn boot(&self, node: NodeId) -> Option<u64> {
        Some(self.rpc.peers().state(node).1?.boot)
    }

    fn polled_ms(&self, node: NodeId) -> Option<u64> {
        self.polls.lock().last_ms(node)
    }

    fn other_lease_holders(&self) -> BTreeSet<NodeId> {
        let members = self.others();
        self.polls.lock().holders(&members, self.base.now_ms())
    }

    fn reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        self.detector.reach_with_reconnecting(node)
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.groups.voters()
    }

    fn led_since(&self) -> Option<u64> {
        self.groups.metadata_leader()?;
        let age = self.groups.metadata_raft()?.quorum_age()?;
        (age < LEADER_LEASE).then_some(age.as_millis() as u64)
    }

    fn index(&self) -> &AtomicU64 {
        self.groups.applied_cell()
    }

    fn proposals(&self) -> &Proposals {
        self.groups.proposals()
    }
}
