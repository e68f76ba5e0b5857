//! One follower, with the test as its leader: the defects of openraft that the group guards against.

use futures_util::{FutureExt, StreamExt};
use leveret_cluster::raft::group::Inbound;
use leveret_cluster::raft::types::{Body, Entry, LogId, SnapshotMeta, Types, Vote, log_id};
use leveret_storage::Wait;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, VoteRequest};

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
    assert_eq!(last, Some(log_id(1, 1)));
    cluster
}

fn group(cluster: &Cluster) -> &Group {
    &cluster.node(1).groups[0].0
}

/// The vote of the leader: node 2, in term 1.
fn leader() -> Vote {
    Vote::new_committed(1, member_id(2, 0))
}

fn append(prev: Option<u64>, indexes: std::ops::Range<u64>, commit: Option<LogId>) -> Request {
    let entry = |index| Entry::new(log_id(1, index), Body::Blank);
    AppendEntriesRequest {
        vote: leader(),
        prev_log_id: prev.map(|index| log_id(1, index)),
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
    let last = Some(log_id(1, 3));
    requests.send(append(Some(2), 3..4, last)).unwrap();
    while committed(cluster).await != last {
        tokio::task::yield_now().await;
    }
    resume
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_of_a_later_term_on_an_old_stream_commits_nothing() {
    let cluster = follower().await;
    send(&cluster, append(Some(1), 2..3, Some(log_id(3, 13)))).await;
    assert_eq!(committed(&cluster).await, None);
    send(&cluster, append(Some(2), 3..4, Some(log_id(1, 2)))).await;
    assert_eq!(committed(&cluster).await, Some(log_id(1, 2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_keeps_the_lease_of_its_leader() {
    let mut cluster = follower().await;
    let disk = cluster.kill(1).await;
    cluster.start(1, disk).await;
    let request = VoteRequest::new(Vote::new(2, member_id(3, 0)), Some(log_id(1, 1)));
    let response = group(&cluster).vote(request).await.expect("a reply");
    assert!(!response.vote_granted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_is_answered_while_the_disk_stalls() {
    let cluster = follower().await;
    let _stall = stall_with_unflushed_entry(&cluster).await;
    let reply = group(&cluster).heartbeat(append(Some(1), 0..0, None));
    let reply = tokio::time::timeout(PATIENCE, reply).await;
    let reply = reply.expect("a reply").expect("the group runs");
    assert_eq!(reply.expect("accepted"), Some(log_id(1, 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_snapshot_is_acknowledged_after_the_flush() {
    let cluster = follower().await;
    let stall = stall_with_unflushed_entry(&cluster).await;
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, 3)),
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
