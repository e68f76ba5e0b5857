//! Which nodes this node and its peers reach, and for how long this node has lacked a majority.
//!
//! The heartbeats of [`leveret_cluster::peers`] are the source. The module `failover` reacts to a
//! lost peer.

mod relay;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::NodeId;
use leveret_cluster::peers::PeerState;
use leveret_host::Age;
use parking_lot::Mutex;

use crate::Base;
use crate::replicas::groups::Groups;
use crate::replicas::rpc::PeerRpc;

pub(crate) use relay::RelaySelector;

/// A node without a majority for this long is cut off: peers may lead what it led. It keeps its
/// clients for at least this long.
pub(crate) const CUT_OFF_TIMEOUT: Duration = Duration::from_millis(2000);
/// Flag on a node id in a reachability report: the node is reached through a relay.
pub(crate) const RELAYED: u64 = 1 << 63;
/// Flags on a node id in a reachability report: the node has not timed out, but there is no
/// `session` connection to it. It may still hold a metadata lease.
pub(crate) const RECONNECTING: u64 = RELAYED | (1 << 62);

/// This node's view of which nodes are reachable.
pub struct FailureDetector {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    /// When this node noticed that it cannot reach a majority; `None` while it can.
    minority_since: Mutex<Option<Instant>>,
}

impl FailureDetector {
    pub(crate) fn new(base: Arc<Base>, groups: Arc<Groups>, rpc: Arc<PeerRpc>) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            rpc,
            minority_since: Mutex::new(Some(leveret_host::now())),
        })
    }

    /// This node and the reachable peers to which it has a `session` connection.
    pub(crate) fn up_nodes(&self) -> BTreeSet<NodeId> {
        let mut up = self.reachable_nodes();
        up.retain(|node| *node == self.groups.id() || self.rpc.link(*node).is_some());
        up
    }

    /// This node and the reachable peers, including those that are about to reconnect. A new leader
    /// waits for these nodes to reattach their consumers.
    pub(crate) fn reachable_nodes(&self) -> BTreeSet<NodeId> {
        let peers = self.rpc.others().into_iter();
        let up = peers.filter(|node| self.rpc.state(*node) == PeerState::Up);
        up.chain([self.groups.id()]).collect()
    }

    /// Whether a peer may be running even if it does not respond: it may be hung or partitioned.
    pub fn may_be_running(&self, node: NodeId) -> bool {
        matches!(self.rpc.state(node), PeerState::Up | PeerState::Silent)
    }

    /// Whether a peer's process has exited, which also closed its client connections. A refused
    /// connection counts only after the peer's leases have expired.
    pub fn has_exited(&self, node: NodeId) -> bool {
        self.rpc.peers().is_presumed_exited(node)
    }

    /// Whether every node is connected, so that none is likely to need old log entries.
    pub(crate) fn are_all_connected(&self) -> bool {
        let up = self.up_nodes();
        self.groups.voters().is_subset(&up)
            && self.base.topology().nodes().all(|n| up.contains(&n.id))
    }

    /// Whether this node and its connected peers are a majority of the voters.
    pub(crate) fn has_majority(&self) -> bool {
        self.groups.are_majority(&self.up_nodes())
    }

    /// Like [`Self::has_majority`], and records when the majority was lost. Call on every tick.
    pub(crate) fn review_majority(&self) -> bool {
        let has_majority = self.has_majority();
        let mut since = self.minority_since.lock();
        *since = (!has_majority).then(|| since.unwrap_or_else(leveret_host::now));
        has_majority
    }

    /// Describes the missing voters if this node cannot reach a majority; `None` if it can.
    pub fn missing_majority(&self) -> Option<String> {
        let (up, voters) = (self.up_nodes(), self.groups.voters());
        let reachable = voters.intersection(&up).count();
        if reachable * 2 > voters.len() {
            return None;
        }
        let missing: Vec<String> = voters
            .difference(&up)
            .map(|node| self.rpc.name_of(*node))
            .collect();
        Some(format!(
            "this node hears no majority of the cluster: {reachable} of {} nodes, not {}",
            voters.len(),
            missing.join(", ")
        ))
    }

    /// How long this node has known that it lacks a majority; zero if it has one. Time for which
    /// the process was paused before it noticed does not count.
    pub fn without_majority(&self) -> Duration {
        let since = *self.minority_since.lock();
        since.map_or(Duration::ZERO, |since| since.age())
    }

    /// Whether this node has lacked a majority for so long that peers may lead what it led.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.without_majority() >= CUT_OFF_TIMEOUT
    }

    /// Whether a peer's reachability report says that it accepts leaderships.
    pub(crate) fn accepts_leadership(&self, node: NodeId) -> bool {
        self.direct_reach(node).contains(&node)
    }

    fn reported_ids(&self, node: NodeId) -> impl Iterator<Item = u64> {
        let status = self.rpc.peers().status(node);
        let blob = status.map(|status| status.blob).unwrap_or_default();
        let id = move |at: usize| {
            let bytes = blob.get(at * 8..at * 8 + 8)?;
            bytes.try_into().ok().map(u64::from_le_bytes)
        };
        (0..).map_while(id)
    }

    /// The nodes that a peer reports as connected, directly or through a relay.
    pub(crate) fn reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        let ids = self.reported_ids(node);
        let connected = ids.filter(|id| id & RECONNECTING != RECONNECTING);
        connected.map(|id| id & !RELAYED).map(NodeId).collect()
    }

    /// Like [`Self::reach`], and the nodes to which the peer is reconnecting.
    pub(crate) fn reach_with_reconnecting(&self, node: NodeId) -> BTreeSet<NodeId> {
        let ids = self.reported_ids(node);
        ids.map(|id| id & !RECONNECTING).map(NodeId).collect()
    }

    /// Whether `peer` reports `node` as reachable.
    pub(crate) fn reaches(&self, peer: NodeId, node: NodeId) -> bool {
        self.reported_ids(peer).any(|id| id & !RELAYED == node.0)
    }

    /// The nodes that a peer reports as reachable without a relay.
    pub(crate) fn direct_reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        let ids = self.reported_ids(node);
        ids.filter(|id| id & RELAYED == 0).map(NodeId).collect()
    }
}
