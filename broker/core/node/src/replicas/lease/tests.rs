//! Tests of the metadata lease.

use leveret_queue::SessionId;

use super::*;
use crate::clients::pending_reply::Question;
use leveret_replication::proposals::Carrier;
use leveret_replication::session::Leader;

const LEASE_MS: u64 = METADATA_LEASE.as_millis() as u64;

fn voters() -> BTreeSet<NodeId> {
    BTreeSet::from([1, 2, 3].map(NodeId))
}

/// A response with the index that the local metadata has.
fn progress(node: NodeId, asked_ms: u64) -> Progress {
    let index = 7;
    Progress {
        node,
        asked_ms,
        index,
    }
}

#[test]
fn majority_renews_lease_but_only_leader_restores_it() {
    let (lease, applied) = (MetadataLease::default(), AtomicU64::new(7));
    let voters = voters();
    let me = (NodeId(1), &voters);
    lease.record_progress(me, progress(NodeId(2), 10_000), 7, 10_001);
    assert!(!lease.is_valid(10_001));
    lease.record_leader_index(10_000, 7, &applied);
    assert!(lease.is_valid(10_001) && lease.is_valid(9_999 + LEASE_MS));
    assert!(!lease.is_valid(10_000 + LEASE_MS));
    lease.record_progress(me, progress(NodeId(2), 10_500), 7, 10_501);
    assert!(lease.is_valid(10_499 + LEASE_MS));
    // The process was paused. No number of follower responses restores the expired lease.
    let later = 20_000;
    lease.record_progress(me, progress(NodeId(2), 10_600), 7, later);
    assert!(!lease.is_waited_for(&[2, 3].map(NodeId), later));
    lease.record_progress(me, progress(NodeId(2), later), 7, later);
    assert!(
        lease.is_waited_for(&[NodeId(2)], later)
            && !lease.is_waited_for(&[2, 3].map(NodeId), later)
    );
    lease.record_progress(me, progress(NodeId(3), later), 7, later);
    assert!(lease.is_waited_for(&[2, 3].map(NodeId), later) && !lease.is_valid(later));
}

#[test]
fn one_peer_of_five_nodes_does_not_renew_lease() {
    let lease = MetadataLease::default();
    let voters: BTreeSet<NodeId> = (1..=5).map(NodeId).collect();
    let me = (NodeId(1), &voters);
    lease.record_leader_index(10_000, 0, &AtomicU64::new(0));
    lease.record_progress(me, progress(NodeId(2), 10_500), 7, 10_501);
    assert!(!lease.is_valid(10_000 + LEASE_MS));
    lease.record_progress(me, progress(NodeId(5), 10_400), 7, 10_501);
    assert!(lease.is_valid(10_399 + LEASE_MS) && !lease.is_valid(10_400 + LEASE_MS));
}

/// Only one peer is reachable. What it learned from the third node must be applied here too.
#[test]
fn lease_is_not_renewed_until_peer_index_is_applied() {
    let lease = MetadataLease::default();
    let voters = voters();
    let me = (NodeId(1), &voters);
    lease.record_leader_index(10_000, 0, &AtomicU64::new(0));
    lease.record_progress(me, progress(NodeId(2), 10_500), 6, 10_501);
    assert!(!lease.is_valid(10_000 + LEASE_MS));
    let nothing_new = Progress {
        index: 9,
        ..progress(NodeId(2), 10_600)
    };
    lease.record_progress(me, nothing_new, 8, 10_601);
    assert!(lease.is_valid(10_499 + LEASE_MS) && !lease.is_valid(10_500 + LEASE_MS));
}

#[test]
fn lease_is_not_restored_until_leader_index_is_applied() {
    let (lease, applied) = (MetadataLease::default(), AtomicU64::new(7));
    let reply = PendingReply::new(Question::Metadata, Arc::default());
    assert!(lease.wait(10_000, &reply).is_none());
    lease.record_leader_index(10_000, 9, &applied);
    lease.applied(8);
    assert!(!lease.is_valid(10_001) && !reply.is_answered());
    lease.applied(9);
    assert!(lease.is_valid(10_001) && reply.is_answered());
    assert!(lease.wait(10_001, &reply).is_some());
}

#[test]
fn pending_replies_of_closed_connections_are_swept() {
    let lease = MetadataLease::default();
    let reply = || PendingReply::new(Question::Metadata, Arc::default());
    let open: Vec<_> = (0..3000).map(|_| reply()).collect();
    for waits in &open {
        assert!(lease.wait(10_000, waits).is_none());
        assert!(lease.wait(10_000, &reply()).is_none());
    }
    let waiting = lease.inner.lock().waiting.len();
    assert!((3000..6000).contains(&waiting), "{waiting}");
    lease.record_leader_index(10_000, 0, &AtomicU64::new(0));
    assert!(open.iter().all(|waits| waits.is_answered()));
}

/// The view of node 1, which cannot reach node 3. Node 2 can.
struct Seen {
    voters: BTreeSet<NodeId>,
    now_ms: u64,
    second: PeerState,
    /// The state of the nodes from 4 on, which report no other node as reachable.
    rest: PeerState,
    polled_ms: Option<u64>,
    led_since: Option<u64>,
    index: AtomicU64,
    proposals: Proposals,
}

impl Seen {
    fn new(voters: u64, second: PeerState) -> Seen {
        let (node, boot) = (1, 1);
        Seen {
            voters: (1..=voters).map(NodeId).collect(),
            now_ms: 10_000,
            second,
            rest: PeerState::Up,
            polled_ms: None,
            led_since: None,
            index: AtomicU64::new(7),
            proposals: Proposals::new(
                SessionId {
                    node: NodeId(node),
                    boot,
                },
                Arc::new(Nowhere),
            ),
        }
    }
}

struct Nowhere;

impl Carrier for Nowhere {
    fn carry(&self, _: Leader, _: bytes::Bytes) {}
}

impl ClusterView for Seen {
    fn id(&self) -> NodeId {
        NodeId(1)
    }

    fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn others(&self) -> Vec<NodeId> {
        (2..=self.voters.len().max(3) as u64).map(NodeId).collect()
    }

    fn state(&self, node: NodeId) -> PeerState {
        match node {
            NodeId(2) => self.second,
            NodeId(3) => PeerState::Silent,
            _ => self.rest,
        }
    }

    fn boot(&self, node: NodeId) -> Option<u64> {
        Some(node.0)
    }

    fn polled_ms(&self, node: NodeId) -> Option<u64> {
        self.polled_ms.filter(|_| node == NodeId(3))
    }

    fn reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        match node {
            NodeId(2) => voters(),
            _ => BTreeSet::new(),
        }
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.voters.clone()
    }

    fn led_since(&self) -> Option<u64> {
        self.led_since
    }

    fn index(&self) -> &AtomicU64 {
        &self.index
    }

    fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    fn other_lease_holders(&self) -> BTreeSet<NodeId> {
        BTreeSet::new()
    }
}

#[test]
fn late_report_of_an_exit_does_not_give_up_the_next_process() {
    assert!(is_given_up(&Seen::new(3, PeerState::Gone), NodeId(2)));
    assert!(!is_given_up(&Seen::new(3, PeerState::Up), NodeId(2)));
}

/// Simulation seed 2007. The last response of the exited node keeps the third node's lease
/// valid for a while.
#[test]
fn changes_wait_for_lease_granted_by_exited_node() {
    let mut seen = Seen::new(5, PeerState::Up);
    let mut history = AppliedHistory::default();
    history.advance(&seen);
    (seen.now_ms, seen.second) = (10_050, PeerState::Gone);
    seen.index.store(8, Ordering::Relaxed);
    assert!(!is_given_up(&seen, NodeId(3)));
    history.advance(&seen);
    seen.now_ms += LEASE_MS;
    history.advance(&seen);
    assert!(!seen.proposals.is_propagated(8));
    seen.now_ms += 1;
    history.advance(&seen);
    assert!(seen.proposals.is_propagated(8));
}

/// A resumed node can poll, and regain its lease, before the failure detector marks it as reachable.
#[test]
fn changes_wait_for_unreachable_node_that_has_polled() {
    let mut seen = Seen::new(5, PeerState::Silent);
    seen.polled_ms = Some(10_000);
    let mut history = AppliedHistory::default();
    PollResponse::to(NodeId(3), &seen);
    history.advance(&seen);
    assert!(!seen.proposals.is_propagated(7));
    seen.now_ms += LEASE_MS;
    history.advance(&seen);
    assert!(seen.proposals.is_propagated(7));
}

#[test]
fn change_applied_just_after_a_heal_waits_for_the_peers() {
    for voters in [3, 1] {
        let is_only_voter = voters == 1;
        let mut seen = Seen::new(voters, PeerState::Silent);
        let mut history = AppliedHistory::default();
        history.advance(&seen);
        seen.index.store(8, Ordering::Relaxed);
        history.advance(&seen);
        assert!(seen.proposals.is_propagated(7));
        assert_eq!(seen.proposals.is_propagated(8), is_only_voter);
        seen.second = PeerState::Up;
        seen.proposals.peer_applied(NodeId(2), 8);
        history.advance(&seen);
        assert!(!seen.proposals.is_propagated(8));
        seen.now_ms += LEASE_MS + 1;
        history.advance(&seen);
        assert!(seen.proposals.is_propagated(8));
    }
}

#[test]
fn leader_in_a_minority_does_not_extend_lease() {
    let mut seen = Seen::new(5, PeerState::Up);
    seen.rest = PeerState::Silent;
    let lease = MetadataLease::default();
    let polls = [(9_950, &[2, 3][..]), (10_000, &[2, 3]), (10_400, &[2])];
    for (now_ms, responders) in polls {
        seen.now_ms = now_ms;
        let (round, _) = lease.start_poll(&seen);
        for &node in responders {
            let (index, leads) = (7, node == 2);
            lease.record_response(&seen, round, NodeId(node), PollResponse { index, leads });
        }
    }
    assert!(lease.is_valid(9_999 + LEASE_MS) && !lease.is_valid(10_000 + LEASE_MS));
}

/// A peer can acknowledge Raft's heartbeats, and still elect itself because its own connections
/// are refused.
#[test]
fn leader_does_not_extend_its_own_lease_without_answers_to_its_polls() {
    let mut seen = Seen::new(3, PeerState::Up);
    seen.led_since = Some(0);
    let lease = MetadataLease::default();
    let (round, _) = lease.start_poll(&seen);
    let (index, leads) = (7, false);
    lease.record_response(&seen, round, NodeId(2), PollResponse { index, leads });
    for now_ms in [10_010, 10_400, 10_700] {
        seen.now_ms = now_ms;
        lease.start_poll(&seen);
    }
    assert!(lease.is_valid(9_999 + LEASE_MS) && !lease.is_valid(10_000 + LEASE_MS));
}

/// The peers have elected another leader while the old one's leader lease runs.
#[test]
fn deposed_leader_does_not_restore_a_lease_while_the_majority_is_ahead() {
    let mut seen = Seen::new(5, PeerState::Up);
    seen.rest = PeerState::Silent;
    let lease = MetadataLease::default();
    let mut poll = |now_ms, applied| {
        seen.now_ms = now_ms;
        seen.index.store(applied, Ordering::Relaxed);
        let (round, _) = lease.start_poll(&seen);
        for (node, index, leads) in [(3, 8, false), (2, 7, true)] {
            lease.record_response(&seen, round, NodeId(node), PollResponse { index, leads });
        }
        lease.is_valid(now_ms)
    };
    let valid = [poll(9_950, 7), poll(10_000, 7), poll(10_050, 8)];
    assert_eq!(valid, [false, false, true]);
}

/// The majority side of a partition keeps its leases, but may not know of the last commit.
#[test]
fn node_in_a_minority_waits_for_peers_that_timed_out() {
    use PeerState::{Silent, Unknown, Up};
    for (second, rest) in [(Up, Silent), (Silent, Silent), (Up, Unknown)] {
        let mut seen = Seen::new(5, second);
        let mut history = AppliedHistory::default();
        seen.index.store(8, Ordering::Relaxed);
        for (node, index) in [(2, 8), (3, 8), (4, 7), (5, 7)] {
            seen.proposals.peer_applied(NodeId(node), index);
        }
        seen.rest = rest;
        for _ in 0..3 {
            seen.now_ms += LEASE_MS + 1;
            history.advance(&seen);
            assert!(seen.proposals.is_propagated(7) && !seen.proposals.is_propagated(8));
        }
        // Nodes 4 and 5 return. They may have renewed node 3's lease just before they restarted.
        (seen.second, seen.rest) = (Silent, Up);
        seen.proposals.peer_applied(NodeId(4), 9);
        seen.proposals.peer_applied(NodeId(5), 9);
        history.advance(&seen);
        assert!(seen.proposals.is_propagated(8) && !seen.proposals.is_propagated(9));
        seen.now_ms += LEASE_MS + 1;
        history.advance(&seen);
        assert!(seen.proposals.is_propagated(9));
    }
}
