//! The metadata lease: the time for which this node may route messages by its own metadata.
//!
//! A metadata change waits for every reachable node. If those are a majority, it does not wait for
//! an unreachable node, which therefore must not route by stale metadata. The lease lasts
//! `METADATA_LEASE` from the moment this node polled its peers:
//!
//! - While the lease is valid, it is renewed once a majority has responded and the local metadata
//!   has reached their indexes.
//! - Once it has expired, all reachable peers must first count this node in again. Then the
//!   metadata leader must report its index, and the local metadata must reach it and the indexes of
//!   a majority.
//!
//! The lease is a deadline, not a flag, so a paused process finds it expired before it reads what
//! its clients sent in the meantime.
//!
//! If two nodes are partitioned from each other but both reach a third, both route. A change made
//! on one is acknowledged once the other has learned it through the third, or once the other's
//! lease must have expired ([`AppliedHistory`]).
//!
//! The lease reads all its inputs from a [`ClusterView`].

pub mod delivery;
mod polls;
mod renewal;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::NodeId;
use leveret_cluster::peers::PeerState;
use leveret_cluster::timeouts::METADATA_LEASE;
use leveret_replication::proposals::Proposals;
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::clients::pending_reply::{Answer, PendingReply};

pub use renewal::Leases;

/// Maximum number of stored responses whose index the local metadata has not reached yet.
const PENDING_MAX: usize = 64;

/// A node's view of its peers and of the metadata, as the lease needs it.
pub(crate) trait ClusterView {
    /// This node's id.
    fn id(&self) -> NodeId;

    /// This node's monotonic clock in milliseconds. It keeps running while the process is paused.
    fn now_ms(&self) -> u64;

    /// The ids of all peers.
    fn others(&self) -> Vec<NodeId>;

    /// The failure detector's state for a peer. `Gone` must be a proven exit.
    fn state(&self, node: NodeId) -> PeerState;

    /// The boot number last seen from a peer.
    fn boot(&self, node: NodeId) -> Option<u64>;

    /// Whether a peer is currently reachable.
    fn hears(&self, node: NodeId) -> bool {
        self.state(node) == PeerState::Up
    }

    /// When this node last answered a peer's poll.
    fn polled_ms(&self, node: NodeId) -> Option<u64>;

    /// The nodes that may hold a lease although no heartbeat shows it: a peer has just answered
    /// their poll, or they have just been removed.
    fn other_lease_holders(&self) -> BTreeSet<NodeId>;

    /// The nodes that a peer reports as reachable.
    fn reach(&self, node: NodeId) -> BTreeSet<NodeId>;

    /// The voters of the metadata group.
    fn voters(&self) -> BTreeSet<NodeId>;

    /// Milliseconds since this node sent the last heartbeat that a majority acknowledged. `None`
    /// unless it leads the metadata group with a valid leader lease.
    fn led_since(&self) -> Option<u64>;

    /// Index of the last metadata command applied on this node.
    fn index(&self) -> &AtomicU64;

    /// This node's pending metadata commands.
    fn proposals(&self) -> &Proposals;
}

/// A node's response to a poll of its metadata progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PollResponse {
    /// Index of the last metadata command that the node has applied.
    pub index: u64,
    /// The node leads the metadata group with a valid leader lease.
    pub leads: bool,
}

impl PollResponse {
    /// Builds this node's response to `from`. From now on, metadata changes wait for `from`.
    pub fn to(from: NodeId, view: &impl ClusterView) -> PollResponse {
        view.proposals().peer_applied(from, 0);
        PollResponse {
            index: view.index().load(Ordering::Acquire),
            leads: view.led_since().is_some(),
        }
    }
}

/// One round of polling the peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PollRound {
    pub(crate) asked_ms: u64,
    /// Whether the leader's response to this round may restore an expired lease.
    may_restore: bool,
}

/// The index that a peer reported, and when it was polled.
#[derive(Clone, Copy)]
struct Progress {
    node: NodeId,
    asked_ms: u64,
    index: u64,
}

#[derive(Default)]
struct Inner {
    /// Per peer, the send time of the latest poll that it answered.
    answered: LiteMap<NodeId, u64>,
    /// Per peer, the send time of the latest poll whose reported index is applied here.
    reached: LiteMap<NodeId, u64>,
    /// Responses whose index is not applied here yet.
    ahead: VecDeque<Progress>,
    /// Poll time and index of the metadata leader's responses that are not applied here yet.
    behind: VecDeque<(u64, u64)>,
    waiting: Vec<Arc<PendingReply>>,
    /// Length of `waiting` at which the entries of closed connections are removed.
    waiting_max: usize,
}

/// Minimum number of waiting replies before those of closed connections are removed.
const WAITING_SWEEP_MIN: usize = 1024;

/// The metadata lease of one node. All times are those of [`ClusterView::now_ms`].
#[derive(Default)]
pub(crate) struct MetadataLease {
    until_ms: AtomicU64,
    inner: Mutex<Inner>,
}

impl MetadataLease {
    /// Whether the lease is valid, so that the node may route.
    #[inline]
    pub fn is_valid(&self, now_ms: u64) -> bool {
        now_ms < self.until_ms.load(Ordering::Acquire)
    }

    /// Whether metadata changes on all reachable peers (`up`) wait for this node: the lease is
    /// valid, or each has answered a poll sent after it expired. Only then may the leader's next
    /// response restore the lease.
    fn is_waited_for(&self, up: &[NodeId], now_ms: u64) -> bool {
        let until_ms = self.until_ms.load(Ordering::Acquire);
        let inner = self.inner.lock();
        let since = |node: &NodeId| inner.answered.get(node).is_some_and(|ms| *ms >= until_ms);
        now_ms < until_ms || up.iter().all(since)
    }

    /// Records a peer's response. Responses from a majority renew a lease that is still valid.
    fn record_progress(
        &self,
        (own, voters): (NodeId, &BTreeSet<NodeId>),
        progress: Progress,
        applied: u64,
        now_ms: u64,
    ) {
        let mut guard = self.inner.lock();
        let inner = &mut *guard;
        let last = inner.answered.entry(progress.node).or_default();
        *last = progress.asked_ms.max(*last);
        if inner.ahead.len() >= PENDING_MAX {
            inner.ahead.pop_front();
        }
        inner.ahead.push_back(progress);
        inner.ahead.retain(|progress| {
            if progress.index <= applied {
                let last = inner.reached.entry(progress.node).or_default();
                *last = progress.asked_ms.max(*last);
            }
            progress.index > applied
        });
        if let Some(majority_ms) = majority_time(&inner.reached, (own, voters), now_ms)
            && self.is_valid(now_ms)
        {
            self.extend_from(majority_ms);
        }
    }

    /// Records that the metadata leader, polled at `asked_ms`, had applied up to `index`.
    fn record_leader_index(&self, asked_ms: u64, index: u64, applied: &AtomicU64) {
        let mut inner = self.inner.lock();
        // Read under the lock, so that any later apply sees the entry pushed here.
        if applied.load(Ordering::Acquire) < index {
            if inner.behind.len() >= PENDING_MAX {
                inner.behind.pop_front();
            }
            return inner.behind.push_back((asked_ms, index));
        }
        self.restore(inner, asked_ms);
    }

    /// Starts a round of polling. The caller must send the poll to the returned peers.
    pub fn start_poll(&self, view: &impl ClusterView) -> (PollRound, Vec<NodeId>) {
        let asked_ms = view.now_ms();
        let mut up = view.others();
        up.retain(|node| view.hears(*node));
        let may_restore = self.is_waited_for(&up, asked_ms);
        if let Some(age_ms) = view.led_since().filter(|_| may_restore) {
            let applied = view.index().load(Ordering::Acquire);
            let since_ms = self.limit_to_answers(view, asked_ms.saturating_sub(age_ms), applied);
            self.record_leader_index(since_ms, 0, view.index());
        }
        (
            PollRound {
                asked_ms,
                may_restore,
            },
            up,
        )
    }

    /// Records a peer's response to the round `round`.
    pub fn record_response(
        &self,
        view: &impl ClusterView,
        round: PollRound,
        node: NodeId,
        response: PollResponse,
    ) {
        let PollRound {
            asked_ms,
            may_restore,
        } = round;
        let PollResponse { index, leads } = response;
        // A peer that was unreachable reports its index only when it next applies a command, which
        // may take long. Take the index from this response instead.
        view.proposals().peer_applied(node, index);
        let progress = Progress {
            node,
            asked_ms,
            index,
        };
        let voters = view.voters();
        let applied = view.index().load(Ordering::Acquire);
        self.record_progress((view.id(), &voters), progress, applied, view.now_ms());
        if leads && may_restore {
            let since_ms = self.limit_to_answers(view, asked_ms, index.max(applied));
            self.record_leader_index(since_ms, index, view.index());
        }
    }

    /// Limits the start of a lease to the last poll that a majority has answered with at most
    /// `index`. Peers wait for this node because of its polls. A leader's Raft lease says nothing
    /// about that, or about later changes: the leader may be cut off, and peers start an election
    /// at once if their connections to it are refused.
    fn limit_to_answers(&self, view: &impl ClusterView, since_ms: u64, index: u64) -> u64 {
        let voters = view.voters();
        let inner = self.inner.lock();
        let mut covered = inner.reached.clone();
        for progress in inner.ahead.iter().filter(|ahead| ahead.index <= index) {
            let last = covered.entry(progress.node).or_default();
            *last = progress.asked_ms.max(*last);
        }
        let answered_ms = majority_time(&covered, (view.id(), &voters), since_ms);
        answered_ms.map_or(since_ms, |ms| ms.min(since_ms))
    }

    /// Records that the local metadata is applied up to `index`.
    pub fn applied(&self, index: u64) {
        let mut inner = self.inner.lock();
        let mut reached = None;
        inner.behind.retain(|(asked_ms, at)| {
            if *at <= index {
                reached = reached.max(Some(*asked_ms));
            }
            *at > index
        });
        if let Some(asked_ms) = reached {
            self.restore(inner, asked_ms);
        }
    }

    fn extend_from(&self, ms: u64) {
        let until_ms = ms + METADATA_LEASE.as_millis() as u64;
        self.until_ms.fetch_max(until_ms, Ordering::AcqRel);
    }

    fn restore(&self, mut inner: parking_lot::MutexGuard<'_, Inner>, asked_ms: u64) {
        self.extend_from(asked_ms);
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        // A connection that finds the lease expired again waits again.
        for reply in waiting {
            reply.answer(Answer::Ended);
        }
    }

    /// Returns an answer at once if the lease is valid. Otherwise completes the pending reply when
    /// the lease is restored.
    pub fn wait(&self, now_ms: u64, reply: &Arc<PendingReply>) -> Option<Answer> {
        let mut inner = self.inner.lock();
        if self.is_valid(now_ms) {
            return Some(Answer::Ended);
        }
        // Do not sweep on every call: when the node is cut off, all connections arrive here in
        // turn.
        if inner.waiting.len() >= inner.waiting_max {
            inner.waiting.retain(|other| Arc::strong_count(other) > 1);
            inner.waiting_max = WAITING_SWEEP_MIN.max(2 * inner.waiting.len());
        }
        inner.waiting.push(Arc::clone(reply));
        None
    }
}

/// The latest time that a majority of `voters` has reached in `peer_ms`, or `None` without voters.
/// This node, `own`, counts with `own_ms`.
fn majority_time(
    peer_ms: &LiteMap<NodeId, u64>,
    (own, voters): (NodeId, &BTreeSet<NodeId>),
    own_ms: u64,
) -> Option<u64> {
    let time = |voter: &NodeId| {
        if *voter == own {
            own_ms
        } else {
            peer_ms.get(voter).copied().unwrap_or(0)
        }
    };
    let mut times: Vec<u64> = voters.iter().map(time).collect();
    times.sort_unstable_by(|a, b| b.cmp(a));
    times.get(voters.len() / 2).copied()
}

/// The nodes that this node cannot reach but a reachable peer can. They may still hold a lease.
pub(crate) fn reachable_only_by_peers(view: &impl ClusterView) -> BTreeSet<NodeId> {
    let others = view.others().into_iter();
    let (up, away): (Vec<NodeId>, Vec<NodeId>) = others.partition(|node| view.hears(*node));
    let heard = |node: &NodeId| up.iter().any(|other| view.reach(*other).contains(node));
    away.into_iter().filter(heard).collect()
}

/// Whether `node` is unreachable from here but reachable from a peer. Metadata changes still wait
/// for it, and it is not marked down.
pub(crate) fn is_reachable_only_by_peers(view: &impl ClusterView, node: NodeId) -> bool {
    reachable_only_by_peers(view).contains(&node)
}

/// Whether `node` has just polled this node, which has yet to mark it as reachable again. It can
/// regain its lease with the response.
fn is_returning(view: &impl ClusterView, node: NodeId) -> bool {
    let is_recent = |ms| view.now_ms() < ms + METADATA_LEASE.as_millis() as u64;
    view.state(node) == PeerState::Silent && view.polled_ms(node).is_some_and(is_recent)
}

/// Whether this node and the `reachable` peers are not a majority of the voters. The other nodes
/// may then renew each other's leases.
fn is_in_minority(view: &impl ClusterView, reachable: &[NodeId]) -> bool {
    let voters = view.voters();
    let is_here = |voter: &&NodeId| **voter == view.id() || reachable.contains(voter);
    !voters.is_empty() && voters.iter().filter(is_here).count() * 2 <= voters.len()
}

/// Whether metadata changes may stop waiting for a lost node at once. A node that only timed out is
/// left to [`AppliedHistory`]. One that is up again by now may already hold a new lease.
pub(crate) fn is_given_up(view: &impl ClusterView, node: NodeId) -> bool {
    !matches!(view.state(node), PeerState::Silent | PeerState::Up)
        && !is_reachable_only_by_peers(view, node)
        && !view.other_lease_holders().contains(&node)
}

/// A peer's boot number and the nodes that it reports as reachable.
type Reach = (Option<u64>, BTreeSet<NodeId>);

/// History of the index applied on all reachable nodes. It determines when metadata changes may
/// stop waiting for an unreachable node.
#[derive(Default)]
pub(crate) struct AppliedHistory {
    applied: VecDeque<(u64, u64)>,
    /// The last report of each reachable peer.
    reach: LiteMap<NodeId, Reach>,
    /// Per node, when a process that reached it exited, or could have exited unnoticed because this
    /// node was in a minority. Its last response may keep the lease valid for `METADATA_LEASE`.
    left: LiteMap<NodeId, u64>,
    /// While this node is in a minority, the index that had propagated when it lost the majority.
    /// This node assumes no later index for an unreachable node.
    frozen_index: Option<u64>,
}

impl AppliedHistory {
    /// The unreachable nodes that were reachable from a process which exited within the last
    /// `METADATA_LEASE`.
    fn left(&mut self, view: &impl ClusterView, now_ms: u64) -> Vec<NodeId> {
        let others = view.others();
        let heard = others.iter().copied().filter(|node| view.hears(*node));
        let reach = heard.map(|node| (node, (view.boot(node), view.reach(node))));
        for (node, (boot, reach)) in std::mem::replace(&mut self.reach, reach.collect()) {
            if view.state(node) == PeerState::Gone || view.boot(node) != boot {
                self.left
                    .extend(reach.into_iter().map(|node| (node, now_ms)));
            }
        }
        let lease_ms = METADATA_LEASE.as_millis() as u64;
        self.left
            .retain(|_, since_ms| now_ms <= *since_ms + lease_ms);
        let may_route = |node: &NodeId| {
            let is_out = matches!(view.state(*node), PeerState::Up | PeerState::Gone);
            !is_out && self.left.contains_key(node)
        };
        others.into_iter().filter(may_route).collect()
    }

    /// Advances the applied index assumed for unreachable nodes. Once all reachable nodes have had
    /// an index for `METADATA_LEASE`, the others have it too or have lost their lease. In a
    /// minority, the index does not advance. Call frequently.
    pub fn advance(&mut self, view: &impl ClusterView) {
        let applied_without = |nodes: &BTreeSet<NodeId>| {
            let applied_here = view.index().load(Ordering::Acquire);
            view.proposals().applied_without(nodes).min(applied_here)
        };
        // A peer that times out during this call is handled by the next call.
        let (reachable, away): (Vec<NodeId>, Vec<NodeId>) =
            view.others().iter().partition(|node| view.hears(**node));
        self.frozen_index = is_in_minority(view, &reachable).then(|| {
            self.frozen_index
                .unwrap_or_else(|| applied_without(&BTreeSet::new()))
        });
        let (mut nodes, now_ms) = (reachable_only_by_peers(view), view.now_ms());
        nodes.extend(self.left(view, now_ms));
        let holders = view.other_lease_holders().into_iter();
        nodes.extend(holders.filter(|node| !view.hears(*node)));
        // Register even a peer that was given up: when a partition heals, this node can apply
        // a command before the failure detector reports that peer.
        if let Some(index) = self.frozen_index {
            let has_timed_out = |node: &NodeId| view.state(*node) == PeerState::Silent;
            for node in away.iter().copied().filter(has_timed_out) {
                self.left.insert(node, now_ms);
                nodes.insert(node);
            }
            for node in &nodes {
                view.proposals().peer_applied(*node, index);
            }
            // A peer that only others have ever reached stays registered too.
            nodes.extend(away.iter().filter(|it| view.state(**it) != PeerState::Gone));
        }
        // Stop waiting for all other nodes: a late frame may have registered one again after it was
        // given up. A poll may have been reported since `nodes` was read.
        view.proposals().retain_peers(|node| {
            nodes.contains(&node)
                || reachable.contains(&node)
                || view.hears(node)
                || is_returning(view, node)
                || view.other_lease_holders().contains(&node)
        });
        if nodes.is_empty() || self.frozen_index.is_some() {
            return self.applied.clear();
        }
        self.applied.push_back((now_ms, applied_without(&nodes)));
        let mut index = 0;
        let lease_ms = METADATA_LEASE.as_millis() as u64;
        let is_over = |(since_ms, _): &(u64, u64)| now_ms > since_ms + lease_ms;
        while self.applied.front().is_some_and(is_over)
            && let Some((_, at)) = self.applied.pop_front()
        {
            index = at;
        }
        debug_assert!(
            index <= view.index().load(Ordering::Acquire),
            "the unreachable nodes {nodes:?} count as having index {index}, which this node lacks"
        );
        for node in &nodes {
            view.proposals().peer_applied(*node, index);
        }
    }
}

#[cfg(test)]
mod tests;
