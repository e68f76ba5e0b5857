//! Idle groups, whose leases the nodes extend. The tests drive the clock.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use leveret_bytes::NodeId;
use leveret_cluster::peers::{Handler, Inbound};
use leveret_cluster::raft::group::{Inbound as _, LeaseOffer};
use leveret_cluster::ticks::next_beat;
use leveret_cluster::timeouts::LEADER_LEASE;
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use openraft::raft::VoteRequest;
use openraft::rt::WatchReceiver;

use super::*;

/// Carries the lease offers, as a node's beat does, while `is_on`.
pub async fn send_offers(peers: Peers, network: Network, is_on: Arc<AtomicBool>) {
    loop {
        tokio::time::sleep_until(next_beat()).await;
        let offers = network.beat();
        if !is_on.load(Relaxed) {
            continue;
        }
        for (node, offers) in offers {
            let link = peers.link(node, Purpose::Session);
            let body = offers.body().to_vec();
            let reply = async { link?.begin(Lane::Urgent, 1, 0, body).ok()?.await.ok() };
            tokio::spawn(async {
                let reply = reply.await.map(|it| it.body);
                offers.answered(&reply.unwrap_or_default())
            });
        }
    }
}

pub struct AnswerOffers(pub Arc<RaftService>);

impl Handler for AnswerOffers {
    fn serve(
        self: Arc<Self>,
        mut inbound: Inbound,
    ) -> futures_util::future::BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = inbound.next().await {
                let reply = self.0.extend_leases(&frame.body);
                let _ = inbound.answers().answer(Lane::Urgent, &frame.header, reply);
            }
        })
    }
}

/// Three nodes whose clock advances only in [`pass`].
struct Idle {
    cluster: Cluster,
    leader: Group,
    term: Term,
    clock: Clock,
}

/// Advances the clock, and lets the nodes exchange their frames after each step.
async fn pass(ms: u64) {
    for _ in 0..ms / 10 {
        tokio::time::advance(Duration::from_millis(10)).await;
        for _ in 0..30 {
            tokio::task::yield_now().await;
        }
    }
}

impl Idle {
    /// Returns once openraft's own leases would have expired in a quiet group.
    async fn start() -> Idle {
        let clock = Clock::start();
        let (cluster, _) = Cluster::of(3).await;
        let (leader, term) = cluster.led(1).await;
        propose(&leader, term, b"first").await;
        until("all have flushed", || {
            leader.figures().lags.iter().all(|(_, lag)| *lag == 0)
        })
        .await;
        clock.hold();
        for node in &cluster.nodes {
            node.sends_offers.store(true, Relaxed);
        }
        pass(4000).await;
        Idle {
            cluster,
            leader,
            term,
            clock,
        }
    }

    fn members(&self) -> impl Iterator<Item = &Group> {
        self.cluster.nodes.iter().map(|node| &node.groups[1].0)
    }

    fn follower(&self) -> &Group {
        self.members()
            .find(|it| it.member() != self.leader.member())
            .unwrap()
    }

    fn offer(&self) -> LeaseOffer {
        let (vote, last) = self
            .leader
            .log()
            .with_index(|log| log.vote().zip(log.last()))
            .unwrap();
        LeaseOffer { vote, last }
    }

    fn candidacy(&self) -> VoteRequest<TokioTypes> {
        VoteRequest::new(
            Vote::new(Term(self.term.0 + 1), member_id(NodeId(4), 0)),
            Some(self.offer().last),
        )
    }

    async fn sends_heartbeats(&self) -> bool {
        let metrics = self.leader.raft().data_metrics();
        let before = metrics.borrow_watched().last_quorum_acked;
        pass(1000).await;
        before != metrics.borrow_watched().last_quorum_acked
    }

    async fn grants_pre_vote(&self, member: &Group) -> bool {
        let (reply, ()) = tokio::join!(member.pre_vote(self.candidacy()), pass(50));
        reply.unwrap().vote_granted
    }

    async fn disconnect(&self, member: &Group) {
        let peers = self.cluster.nodes[node_of(member.member()).0 as usize - 1]
            .peers
            .clone();
        tokio::spawn(async move { peers.stop().await });
        pass(10).await;
    }
}

#[tokio::test]
async fn quiet_group_keeps_its_lease_without_heartbeats_and_commits_in_order() {
    let mut idle = Idle::start().await;
    assert!(!idle.sends_heartbeats().await);
    assert!(idle.leader.quorum_age().unwrap() < LEADER_LEASE);
    for member in idle.members() {
        assert!(member.is_quiet());
        assert!(!idle.grants_pre_vote(member).await);
        assert!(!member.vote(idle.candidacy()).await.unwrap().vote_granted);
    }
    idle.clock.resume();
    let second = begin(&idle.leader, idle.term, b"second").await;
    propose(&idle.leader, idle.term, b"third").await;
    assert!(second.await.unwrap());
    assert_eq!(
        idle.cluster.agreed(1, 3).await,
        ["first", "second", "third"]
    );
}

#[tokio::test]
async fn leader_lease_ends_before_a_quiet_follower_votes() {
    let mut idle = Idle::start().await;
    idle.disconnect(&idle.leader).await;
    pass(500).await;
    assert!(idle.leader.quorum_age().unwrap() >= LEADER_LEASE);
    assert!(!idle.grants_pre_vote(idle.follower()).await);
    pass(270).await;
    assert!(
        !idle.follower().extend_lease(idle.offer()),
        "an expired lease was extended"
    );
    assert!(idle.grants_pre_vote(idle.follower()).await);
    idle.clock.resume();
    let leads = |it: &Group| matches!(it.role(), Role::Leading { term, .. } if term > idle.term);
    until("the timers elect a leader", || idle.members().any(leads)).await;
}

#[tokio::test]
async fn follower_refuses_an_offer_for_another_log_or_during_a_vote() {
    let idle = Idle::start().await;
    let mut longer = idle.offer();
    longer.last.index += 1;
    assert!(!idle.follower().extend_lease(longer));
    assert!(idle.follower().extend_lease(idle.offer()));
    let mut transfer = idle.candidacy();
    transfer.leadership_transfer_from = Some(idle.offer().vote);
    let _not_yet_handled = idle.follower().vote(transfer);
    assert!(!idle.follower().extend_lease(idle.offer()));
}

#[tokio::test]
async fn membership_change_wakes_a_quiet_leader() {
    let mut idle = Idle::start().await;
    idle.clock.resume();
    soon(idle.leader.add_learner(member_id(NodeId(4), 0)))
        .await
        .unwrap();
}

#[tokio::test]
async fn lost_member_wakes_a_quiet_leader() {
    let idle = Idle::start().await;
    idle.disconnect(idle.follower()).await;
    assert!(idle.sends_heartbeats().await);
}

#[tokio::test]
async fn leader_with_a_valid_lease_is_confirmed_only_by_a_majority() {
    let idle = Idle::start().await;
    let confirm = async |term| {
        let confirmed = idle.leader.confirm_leadership(term);
        tokio::join!(confirmed, pass(1000)).0
    };
    assert!(confirm(idle.term).await);
    assert!(idle.members().all(|member| member.is_quiet()));
    assert!(!confirm(Term(idle.term.0 - 1)).await);
    idle.disconnect(&idle.leader).await;
    assert!(idle.leader.quorum_age().unwrap() < LEADER_LEASE);
    assert!(!confirm(idle.term).await);
}
