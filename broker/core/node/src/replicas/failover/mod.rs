//! Reacts to a lost peer: starts elections, fails the requests that wait for it, requeues the
//! messages that its connections hold, and marks it down in the metadata.

mod log;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::NodeId;
use leveret_cluster::peers::{PeerEvent, PeerState, Peers};
use leveret_cluster::raft::types::LastingTerm;
use leveret_cluster::timeouts::METADATA_LEASE;
use leveret_host::Age;
use leveret_topology::{Command, NodeDown, NodeUp};
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::Base;
use crate::clients::outbox::CloseCause;
use crate::replicas::failover::log::FailoverLog;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::Groups;
use crate::replicas::leadership::Leadership;
use crate::replicas::lease::{
    Leases, is_given_up, is_reachable_only_by_peers, reachable_only_by_peers,
};
use crate::replicas::rpc::PeerRpc;

/// A node that is unreachable for this long is marked down, which deletes the exclusive queues of
/// its connections.
const MARK_DOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry interval for a `NodeDown` command.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The close reason that clients get when the cluster has marked this node down.
const MARKED_DOWN_REASON: &str =
    "broker forced connection closure with reason 'the cluster counted this node as down'";

/// What the periodic checks have done about the unreachable nodes.
#[derive(Default)]
pub(crate) struct LostNodes {
    since: LiteMap<NodeId, Instant>,
    /// When `NodeDown` was last proposed for each node.
    proposed_at: LiteMap<NodeId, Instant>,
    /// Nodes whose consumers and unacked messages were released.
    released: BTreeSet<NodeId>,
    /// Nodes whose consumers get no deliveries, but keep their messages until their leases expire.
    suspended: BTreeSet<NodeId>,
}

/// Carries out the failovers of this node.
pub struct Failover {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    majorities: Arc<Majorities>,
    leases: Arc<Leases>,
    leadership: Arc<Leadership>,
    /// Nodes whose frames were still being processed after they were declared lost.
    pub(crate) late_peers: Mutex<BTreeSet<NodeId>>,
    log: Mutex<FailoverLog>,
}

impl Failover {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        majorities: Arc<Majorities>,
        leases: Arc<Leases>,
        leadership: Arc<Leadership>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            rpc,
            detector,
            majorities,
            leases,
            leadership,
            late_peers: Mutex::default(),
            log: Mutex::default(),
        })
    }

    /// Reacts to peers that come up, time out or exit.
    pub(crate) async fn follow_peers(self: Arc<Self>, peers: Peers) {
        let mut events = peers.subscribe();
        loop {
            match events.next().await {
                PeerEvent::Up { node, .. } => {
                    tracing::info!(peer = %self.rpc.peer_name(node), "node is up");
                    self.log.lock().peer_returned(node);
                    // The peer serves clients again, so metadata changes must wait for it.
                    self.groups.proposals().peer_applied(node, 0);
                    // A change can commit through this peer before the next tick, and must wait for
                    // the nodes whose leases the peer has renewed.
                    for other in reachable_only_by_peers(&*self.leases) {
                        self.groups.proposals().peer_applied(other, 0);
                    }
                    // This peer may complete the majority that an election needs.
                    self.leadership.elect_after_timeout(&peers);
                }
                PeerEvent::Silent { node, .. } => {
                    self.log_silence(node);
                    self.leadership.elect_after_timeout(&peers);
                    self.handle_peer_lost(node);
                    self.log_failover_start(node, PeerState::Silent);
                }
                PeerEvent::Gone { node, boot, .. } => {
                    self.log_exit(node, peers.has_stopped_as_planned(node, boot));
                    self.leadership.elect_after_exit(node);
                    self.handle_peer_lost(node);
                    self.log_failover_start(node, PeerState::Gone);
                }
            }
        }
    }

    /// Stops waiting for a lost node. Metadata changes still wait for it if it may hold a lease.
    pub(crate) fn handle_peer_lost(&self, node: NodeId) {
        if is_given_up(&*self.leases, node) {
            self.groups.proposals().remove_peer(node);
        }
        self.rpc.fail_requests_to(node);
        self.base.blocker.set_peer_alarms(node, false, false);
        let now_ms = self.base.now_ms();
        for hosted in self.groups.all_groups() {
            hosted.not_led_by(node);
            hosted.group.stop_awaiting(node, now_ms);
        }
        self.groups.proposals().clear_leader_on(node);
    }

    /// Handles the end of a peer's inbound `session` connection. If the peer was already lost, its
    /// late frames may have registered it again. Repeat the cleanup, or metadata changes would wait
    /// for its return and its consumers would keep their messages.
    pub(crate) fn handle_inbound_closed(&self, node: NodeId) {
        self.rpc.fail_requests_to(node);
        if self.rpc.state(node) != PeerState::Up {
            self.handle_peer_lost(node);
            self.late_peers.lock().insert(node);
        }
    }

    /// Releases the consumers and unacked messages of unreachable nodes whose leases have expired.
    /// Call only with a majority: otherwise a new leader may deliver the same messages to other
    /// consumers.
    pub(crate) fn release_unreachable(&self, peers: &Peers, lost: &mut LostNodes) {
        for node in std::mem::take(&mut *self.late_peers.lock()) {
            lost.released.remove(&node);
        }
        for node in peers.nodes() {
            if peers.state(node).0 == PeerState::Up {
                lost.released.remove(&node);
                lost.suspended.remove(&node);
            } else if self.leases.has_granted_lease(node) {
                // The node can reattach for as long as it has a lease.
                let was_released = lost.released.remove(&node);
                if lost.suspended.insert(node) && !was_released {
                    for hosted in self.groups.all_groups() {
                        hosted.group.suspend_node(node, self.base.now_ms());
                    }
                }
            } else if lost.released.insert(node) {
                self.release_consumers(node);
            }
        }
    }

    /// Releases the consumers and unacked messages of a node's connections.
    pub(crate) fn release_consumers(&self, node: NodeId) {
        let now_ms = self.base.now_ms();
        for hosted in self.groups.all_groups() {
            hosted.group.node_down(node, now_ms);
        }
    }

    /// On the metadata leader, proposes `NodeDown`: at once after a proven exit, and otherwise
    /// after a timeout, which is short if the node's port refuses connections.
    ///
    /// A leader without a majority proposes nothing, because the command would
    /// reach the next leader after the partition heals.
    pub(crate) fn propose_nodes_down(&self, peers: &Peers, lost: &mut LostNodes) {
        if self.detector.without_majority() >= METADATA_LEASE {
            // The fault lies with this node or with the whole network. Restart the timeouts,
            // because peers do not all return at the same moment.
            lost.since.clear();
        }
        let may_propose = self.groups.metadata_leader().is_some() && self.detector.has_majority();
        for id in peers.nodes() {
            let (state, peer) = peers.state(id);
            if state == PeerState::Up {
                lost.since.remove(&id);
                lost.proposed_at.remove(&id);
                continue;
            }
            let since = *lost.since.entry(id).or_insert_with(leveret_host::now);
            let known = self
                .base
                .topology()
                .node(id)
                .filter(|n| n.up)
                .map(|node| node.boot);
            let Some(boot) = known.filter(|_| may_propose) else {
                continue;
            };
            // A firewall that has cut this node off may open its links one after the other.
            let has_exited = self.detector.has_exited(id)
                && peer.is_some_and(|p| p.boot == boot)
                && (since.age() >= METADATA_LEASE || self.rpc.proven_state(id) == PeerState::Gone);
            let proposed_at = lost.proposed_at.get(&id);
            let is_down = (has_exited || since.age() >= MARK_DOWN_TIMEOUT)
                && !is_reachable_only_by_peers(&*self.leases, id);
            if is_down && proposed_at.is_none_or(|t| t.age() >= RETRY_INTERVAL) {
                lost.proposed_at.insert(id, leveret_host::now());
                let down = Command::NodeDown(NodeDown { node: id, boot });
                self.groups
                    .proposals()
                    .propose_once(&down, Box::new(|_| ()));
            }
        }
    }

    /// Handles the cluster marking this running node down. The exclusive queues of its connections
    /// are gone, so it closes the connections and announces itself again.
    pub fn handle_marked_down(&self) {
        tracing::warn!(
            "the cluster marked this node down while it was unreachable; clients are disconnected, \
             and their exclusive queues are lost with their messages. The node rejoins by itself"
        );
        self.base
            .connections()
            .close_where(|_| true, MARKED_DOWN_REASON, CloseCause::Failure);
        let up = Command::NodeUp(NodeUp {
            node: self.groups.id(),
            name: self.base.name().into(),
            boot: self.groups.session_id().boot,
            // A zero disk id and an empty address keep the recorded values.
            disk: 0,
            address: "".into(),
            epoch: self.groups.generations().epoch(),
            founders: BTreeMap::new(),
        });
        let on_done = Box::new(|result| {
            if let Err(error) = result {
                tracing::debug!(%error, "a command was refused");
            }
        });
        let groups = Arc::clone(&self.groups);
        leveret_host::spawn_on(self.rpc.runtime(), async move {
            groups.proposals().propose(&up, on_done)
        });
    }

    /// Handles a metadata snapshot by making up for the side effects of the commands that it
    /// skipped.
    pub(crate) fn metadata_replaced(&self) {
        for hosted in self.groups.all_groups() {
            // The set of queues may have changed, so the leader starts a new era.
            if hosted.group.leader_term() > LastingTerm(0) {
                hosted.group.step_down();
            }
        }
        let is_down = {
            let topology = self.base.topology();
            let own = topology.node(self.groups.id());
            own.is_some_and(|own| !own.up && own.boot == self.groups.session_id().boot)
        };
        if is_down {
            self.handle_marked_down();
        }
    }
}
