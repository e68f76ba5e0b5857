//! Decides which node should lead each group: starts elections and leadership transfers.

pub(crate) mod assignment;
mod balance;
mod chosen;
pub(crate) mod handover;
mod placed_plan;
mod reachability;
mod roles;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leveret_bytes::{MemberId, NodeId};
use leveret_cluster::peers::{PeerState, Peers};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{LastingTerm, node_of};
use leveret_replication::leader::ReplicatedGroup;
use parking_lot::Mutex;

use crate::Base;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::{Groups, Holders, HostedGroup};
use crate::replicas::leadership::balance::TransferHistory;
use crate::replicas::rpc::PeerRpc;

pub(crate) use self::balance::BalanceLeaders;
pub(crate) use roles::Roles;

/// Poll interval for conditions that should hold soon.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Moves leaderships to and from this node.
pub struct Leadership {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    /// The outcome of recent leadership transfers, per target node.
    transfers: Mutex<TransferHistory>,
    /// The groups that an operator has transferred to this node.
    pub(crate) chosen: chosen::ChosenGroups,
    /// A peer that reaches more nodes than this one, and since when.
    better_peer: Mutex<Option<(NodeId, Instant)>>,
    /// When this node last failed to read a message that a follower needs.
    last_read_failure: Mutex<Option<Instant>>,
    /// This node is slow, has an alarm, or has only just recovered.
    is_sick: AtomicBool,
    drained: AtomicBool,
}

impl Leadership {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            holders,
            rpc,
            detector,
            transfers: Mutex::default(),
            chosen: chosen::ChosenGroups::default(),
            better_peer: Mutex::default(),
            last_read_failure: Mutex::default(),
            is_sick: AtomicBool::default(),
            drained: AtomicBool::default(),
        })
    }

    /// Whether this node is drained.
    pub fn is_drained(&self) -> bool {
        self.drained.load(Ordering::Acquire)
    }

    /// Reads from the metadata whether this node is drained.
    pub(crate) fn refresh_drained(&self) {
        let drained = self.holders.is_drained_node(self.groups.id());
        if self.drained.swap(drained, Ordering::AcqRel) != drained {
            self.base.serving_state.review();
        }
    }

    /// Sets whether this node declines leaderships because of its health.
    pub(crate) fn set_sick(&self, is_sick: bool) {
        self.is_sick.store(is_sick, Ordering::Release);
    }

    /// Chooses the next leader of a group: the reachable, nearly current voter with the least lag.
    /// A node that is starting, stopping or must not lead would pass the group on, so it is the
    /// last choice.
    pub(crate) fn successor(&self, raft: &NodeGroup, up: &BTreeSet<NodeId>) -> Option<MemberId> {
        let can = |member: &MemberId| {
            let node = node_of(*member);
            node != self.groups.id() && up.contains(&node) && raft.is_near(*member)
        };
        let membership = raft.membership();
        membership.voter_ids().filter(can).min_by_key(|member| {
            let behind = raft.lag(*member).unwrap_or(u64::MAX);
            let node = node_of(*member);
            (
                !self.detector.accepts_leadership(node),
                self.holders.must_not_lead_group(raft.group(), node),
                behind,
            )
        })
    }

    /// Transfers each group that this node leads, unless the best successor must not lead either.
    pub(crate) async fn transfer_all_leaderships(&self) {
        let up = self.detector.up_nodes();
        for raft in self.groups.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let successor = self.successor(&raft, &up);
            let declines = |to| self.holders.must_not_lead_group(raft.group(), node_of(to));
            if let Some(to) = successor.filter(|to| !declines(*to))
                && let Err(error) =
                    handover::transfer(self.groups.hosted(raft.group()), &raft, to).await
            {
                tracing::debug!(group = raft.group().0, %error, "leadership stays");
            }
        }
    }

    /// Transfers the leaderships of a process that is about to exit. It sends no dead letters and
    /// no counted deliveries while the result lives.
    pub(crate) async fn resign(&self) -> handover::Pauses {
        // Advertise the shutdown first, or a peer that now leads more groups would transfer one
        // back.
        self.groups.begin_shutdown();
        self.advertise_reachability(&self.detector.up_nodes());
        let pauses = handover::before_stop(self).await;
        self.transfer_leaderships(|_| true).await;
        // Wait until peers have taken over, so that sessions do not just see their leader vanish.
        // Without peers, wait until this node's proposals are in its log.
        let until = leveret_host::now() + Duration::from_secs(2);
        let is_awaited = |m: &HostedGroup| {
            let is_proposing = self.groups.rounds_of(m.group.id()).is_holding()
                || !m.group.no_proposals_in_flight();
            m.group.leader_term() > LastingTerm(0)
                && (self.detector.up_nodes().len() > 1 || is_proposing)
        };
        while self.groups.all_groups().any(is_awaited) && leveret_host::now() < until {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        pauses
    }

    /// Starts elections in the groups that an exited node led, without waiting for its leases to
    /// expire.
    pub(crate) fn elect_after_exit(&self, node: NodeId) {
        self.start_elections(node, PeerState::Gone, &self.detector.up_nodes());
        self.transfers.lock().forget(node);
    }

    /// Starts elections in the groups that unreachable nodes lead, if this node reaches a majority.
    /// Their leases have expired by now.
    pub(crate) fn elect_after_timeout(&self, peers: &Peers) {
        let alive = self.detector.reachable_nodes();
        if !self.groups.are_majority(&alive) {
            return;
        }
        let is_silent = |node: &NodeId| peers.state(*node).0 == PeerState::Silent;
        for node in peers.nodes().into_iter().filter(is_silent) {
            self.start_elections(node, PeerState::Silent, &alive);
        }
    }

    /// Starts an election in each group that the exited or unreachable `node` leads. The `alive`
    /// nodes take turns as candidates.
    fn start_elections(&self, node: NodeId, state: PeerState, alive: &BTreeSet<NodeId>) {
        for raft in self.groups.rafts() {
            let (alive, peers) = (alive.clone(), self.rpc.peers().clone());
            leveret_host::spawn(async move {
                let is_back = || peers.is_back(node);
                if let Err(error) = raft.replace_leader(node, state, &alive, is_back).await {
                    tracing::debug!(%error, "no election");
                }
            });
        }
    }

    async fn transfer_all_to(self: Arc<Self>, node: NodeId) {
        for raft in self.groups.rafts() {
            let member = raft.membership().voter_ids().find(|m| node_of(*m) == node);
            let member = member.filter(|m| raft.is_near(*m));
            if let (Role::Leading { .. }, Some(to)) = (raft.role(), member) {
                tracing::debug!(
                    group = raft.group().0,
                    peer = %self.rpc.peer_name(node),
                    "transferring a leadership to a peer that reaches more nodes"
                );
                if let Err(error) =
                    handover::transfer(self.groups.hosted(raft.group()), &raft, to).await
                {
                    tracing::debug!(%error, "leadership stays");
                }
            }
        }
    }

    /// Transfers the leadership of the queue groups that `which` selects.
    async fn transfer_leaderships(&self, which: fn(&ReplicatedGroup) -> bool) {
        let up = self.detector.up_nodes();
        for hosted in self.groups.all_groups().collect::<Vec<_>>() {
            let Some(raft) = hosted.raft.get() else {
                continue;
            };
            if hosted.group.leader_term() == LastingTerm(0) || !which(&hosted.group) {
                continue;
            }
            if let Some(to) = self.successor(&raft, &up) {
                let _ = raft.transfer_leader(to).await;
            }
        }
    }
}
