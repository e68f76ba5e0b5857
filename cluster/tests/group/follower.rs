//! One follower, with the test as its leader: the orders of requests, flushes and snapshots on
//! which Leveret relies.

use futures_util::{FutureExt, StreamExt};
use leveret_cluster::raft::group::Inbound;
use leveret_cluster::raft::log_storage::LogStorage;
use leveret_cluster::raft::rpc;
use leveret_cluster::raft::types::{Body, Entry, LogId, SnapshotMeta, Types, Vote, log_id};
use leveret_storage::Wait;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::storage::RaftLogStorage;

use super::*;

type Request = AppendEntriesRequest<Types<TokioRuntime>>;

/// Node 1, whose lease outlasts the test.
async fn follower() -> Cluster {
    let timing = Timing {
        election_min_ms: 300_000,
        election_max_ms: 600_000,
        ..Timing::default()
    };
    let mut cluster = Cluster::new(&[DURABLE], timing);
    cluster.start(1, SimDisk::new()).await;
    let last = send(&cluster, append(None, 0..2, None)).await;
    assert_eq!(last, Some(log_id(Term(1), 1)));
    cluster
}

fn group(cluster: &Cluster) -> &Group {
    &cluster.node(1).groups[0].0
}

/// The vote of the leader: node 2, in term 1.
fn leader() -> Vote {
    Vote::new_committed(Term(1), member_id(NodeId(2), 0))
}

fn append(prev: Option<u64>, indexes: std::ops::Range<u64>, commit: Option<LogId>) -> Request {
    let entry = |index| Entry::new(log_id(Term(1), index), Body::Blank);
    AppendEntriesRequest {
        vote: leader(),
        prev_log_id: prev.map(|index| log_id(Term(1), index)),
        entries: indexes.map(entry).collect(),
        leader_commit: commit,
    }
}

async fn send(cluster: &Cluster, request: Request) -> Option<LogId> {
    let mut replies = group(cluster).append(futures_util::stream::iter([request]).boxed());
    let reply = replies.next().await.expect("a reply");
    reply.expect("the group runs").expect("accepted")
}

async fn committed(cluster: &Cluster) -> Option<LogId> {
    let raft = group(cluster).raft();
    let read = raft.with_raft_state(|state| state.local_committed().copied());
    read.await.expect("the group runs")
}

/// Blocks the journal's writer until the result is dropped, and leaves entry 3 committed but not
/// flushed.
async fn stall_with_unflushed_entry(cluster: &Cluster) -> std::sync::mpsc::Sender<()> {
    let store = &cluster.node(1).store;
    let (stalled, mut has_stalled) = mpsc::unbounded_channel();
    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let stall = Box::new(move |_: std::io::Result<()>| {
        let _ = stalled.send(());
        let _ = resumed.recv();
    });
    store
        .flushes()
        .push(store.journal().end(), Wait::Durable, stall);
    let (requests, mut input) = mpsc::unbounded_channel();
    let input = futures_util::stream::poll_fn(move |context| input.poll_recv(context));
    let replies = group(cluster).append(input.boxed());
    tokio::spawn(replies.for_each(|_| async {}));
    requests.send(append(Some(1), 2..3, None)).unwrap();
    has_stalled.recv().await.expect("the writer stalls");
    let last = Some(log_id(Term(1), 3));
    requests.send(append(Some(2), 3..4, last)).unwrap();
    while committed(cluster).await != last {
        tokio::task::yield_now().await;
    }
    resume
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_invariant_stops_the_group_before_its_log_changes() {
    let mut cluster = follower().await;
    // Imitates a bug: the log has a vote that openraft does not know of.
    let stored = Vote::new(Term(3), member_id(NodeId(3), 0));
    let mut storage = LogStorage::<TokioRuntime>::new(group(&cluster).log().clone());
    storage.save_vote(&stored).await.expect("a later vote");
    drop(storage);
    let in_term = |term| Request {
        vote: Vote::new_committed(term, member_id(NodeId(2), 0)),
        ..append(Some(1), 2..3, None)
    };

    let replies = group(&cluster).append(futures_util::stream::iter([in_term(Term(2))]).boxed());
    let replies: Vec<_> = replies.collect().await;
    assert!(replies.iter().all(Result::is_err));
    let failure = group(&cluster).failure().expect("a message");
    let expected = format!(
        "broken invariant in group {DURABLE}: the vote {} replaces {stored}.",
        in_term(Term(2)).vote
    );
    assert!(failure.starts_with(&expected), "{failure}");
    let call = group(&cluster).raft().with_raft_state(|_| ());
    assert!(call.await.is_err(), "the group has stopped");

    let disk = cluster.kill(1).await;
    cluster.start(1, disk).await;
    let found = group(&cluster)
        .log()
        .with_index(|it| (it.vote(), it.last()));
    assert_eq!(found, (Some(stored), Some(log_id(Term(1), 1))));
    assert_eq!(
        send(&cluster, in_term(Term(4))).await,
        Some(log_id(Term(1), 2))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_keeps_the_lease_of_its_leader() {
    let mut cluster = follower().await;
    let disk = cluster.kill(1).await;
    cluster.start(1, disk).await;
    let request = VoteRequest::new(
        Vote::new(Term(2), member_id(NodeId(3), 0)),
        Some(log_id(Term(1), 1)),
    );
    let response = group(&cluster).vote(request).await.expect("a reply");
    assert!(!response.vote_granted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_is_answered_while_the_disk_stalls() {
    let cluster = follower().await;
    let _stall = stall_with_unflushed_entry(&cluster).await;
    let reply = group(&cluster).heartbeat(append(Some(1), 0..0, None));
    let reply = tokio::time::timeout(WAIT_TIMEOUT, reply).await;
    let reply = reply.expect("a reply").expect("the group runs");
    assert_eq!(reply.expect("accepted"), Some(log_id(Term(1), 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_snapshot_is_acknowledged_after_the_flush() {
    let cluster = follower().await;
    let stall = stall_with_unflushed_entry(&cluster).await;
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(Term(1), 3)),
        ..SnapshotMeta::default()
    };
    let mut reply = group(&cluster).install(leader(), meta, Box::new(Bytes::new()));
    // Each round trip through the group's task lets the installation advance by a step.
    for _ in 0..20 {
        assert!((&mut reply).now_or_never().is_none());
        committed(&cluster).await;
    }
    drop(stall);
    assert_eq!(reply.await.expect("a reply").vote, leader());
}

fn snapshot_at(term: Term, index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(term, index)),
        ..SnapshotMeta::default()
    }
}

async fn until_applied(cluster: &Cluster, id: LogId) {
    let wait = group(cluster).raft().wait(Some(WAIT_TIMEOUT));
    let applied = wait.metrics(|metrics| metrics.last_applied == Some(id), "applied");
    applied.await.expect("the group runs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_that_ends_within_the_log_does_not_hold_back_later_entries() {
    let cluster = follower().await;
    send(&cluster, append(Some(1), 2..8, None)).await;
    let reply = group(&cluster).install(leader(), snapshot_at(Term(1), 4), Box::new(Bytes::new()));
    reply.await.expect("the group runs");
    send(&cluster, append(Some(7), 0..0, Some(log_id(Term(1), 7)))).await;
    until_applied(&cluster, log_id(Term(1), 7)).await;
}

/// Appends of two leaders and a second snapshot queue up behind a slow installation.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn entries_that_a_queued_snapshot_covers_are_not_applied_ahead_of_it() {
    let cluster = follower().await;
    let machine = cluster.node(1).groups[0].1.clone();
    let barrier = Arc::new(std::sync::Barrier::new(2));
    let holder = Arc::clone(&barrier);
    std::thread::spawn(move || {
        let _locked = machine.0.lock();
        holder.wait();
        holder.wait();
    });
    barrier.wait();
    let install = |vote, meta| group(&cluster).install(vote, meta, Box::new(Bytes::new()));
    let mut first = install(leader(), snapshot_at(Term(1), 10));
    while committed(&cluster).await != Some(log_id(Term(1), 10)) {
        assert!((&mut first).now_or_never().is_none());
    }
    drop(first);
    let vote = Vote::new_committed(Term(2), member_id(NodeId(3), 0));
    let probe = |prev| Request {
        vote,
        ..append(Some(prev), 0..0, None)
    };
    for request in [append(Some(10), 11..14, None), probe(12), probe(13)] {
        let queued = tokio::task::unconstrained(group(&cluster).raft().append_entries(request));
        assert!(queued.now_or_never().is_none());
        committed(&cluster).await;
    }
    let mut second = install(vote, snapshot_at(Term(2), 20));
    for _ in 0..20 {
        assert!((&mut second).now_or_never().is_none());
        committed(&cluster).await;
    }
    barrier.wait();
    assert_eq!(second.await.expect("the group runs").vote, vote);
    until_applied(&cluster, log_id(Term(2), 20)).await;
}

/// The leader of term 1 chose this candidate, but node 3 has won term 2 since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_transfer_vote_does_not_depose_a_later_leader() {
    let cluster = follower().await;
    let vote = Vote::new_committed(Term(2), member_id(NodeId(3), 0));
    let mut heartbeat = append(Some(1), 0..0, None);
    heartbeat.vote = vote;
    send(&cluster, heartbeat).await;
    let mut request = VoteRequest::new(
        Vote::new(Term(2), member_id(NodeId(4), 0)),
        Some(log_id(Term(1), 1)),
    );
    request.leadership_transfer_from = Some(leader());
    let response = group(&cluster).vote(request).await.expect("a reply");
    assert_eq!((response.vote_granted, response.vote), (false, vote));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_vote_from_the_network_overrides_the_lease() {
    let cluster = follower().await;
    let mut request = VoteRequest::new(
        Vote::new(Term(2), member_id(NodeId(4), 0)),
        Some(log_id(Term(1), 1)),
    );
    request.leadership_transfer_from = Some(leader());
    let bytes = rpc::encode_vote::<TokioRuntime>(member_id(NodeId(1), 0), &request);
    let (_, request) = rpc::decode_vote(&bytes).expect("a request");
    let response = group(&cluster).vote(request).await.expect("a reply");
    assert!(response.vote_granted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_accepts_a_transfer_before_its_first_heartbeat() {
    let mut cluster = follower().await;
    let disk = cluster.kill(1).await;
    cluster.start(1, disk).await;
    let request =
        TransferLeaderRequest::new(leader(), member_id(NodeId(1), 0), Some(log_id(Term(1), 1)));
    let mut reply = Inbound::transfer_leader(&**group(&cluster), request);
    let reply = until("a reply", || (&mut reply).now_or_never()).await;
    reply.expect("the group runs").expect("accepted");
}

/// Only the old leader can win, as when the remaining follower has a shorter log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_commits_again_after_a_transfer_to_an_unreachable_member() {
    let cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "a").await;
    let (old, term) = cluster.led(0).await;
    let [target, other] = [0, 1].map(|step| (node_of(old.member()).0 + step) % 3 + 1);
    let other = &cluster.node(other).groups[0].0;
    other.raft().runtime_config().elect(false);
    cluster.router.cut(member_id(NodeId(target), 0), true);
    old.transfer_leader(member_id(NodeId(target), 0))
        .await
        .unwrap();
    let has_lease = old.quorum_age().is_some();
    assert!(!has_lease || cluster.leader(0).is_some_and(|l| l.1 > term));
    until("a later term", || cluster.leader(0).filter(|l| l.1 > term)).await;
    cluster.propose(0, "b").await;
}
