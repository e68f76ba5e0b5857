//! One follower, and a leader whose voters have lost entries that the follower has applied.

use futures_util::StreamExt;
use leveret_cluster::raft::group::Inbound;
use leveret_cluster::raft::types::{Body, Entry, Vote, log_id};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;

use super::*;

/// Sends and commits a whole log, given by its entries' terms. Returns whether it was accepted.
async fn replicate(group: &Group, term: Term, terms: &[u64]) -> bool {
    let ids = (0..)
        .zip(terms)
        .map(|(index, term)| log_id(Term(*term), index));
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(term, member_id(NodeId(2), 0)),
        prev_log_id: None,
        leader_commit: ids.clone().last(),
        entries: ids.map(|id| Entry::new(id, Body::Blank)).collect(),
    };
    let mut replies = group.append(futures_util::stream::iter([request]).boxed());
    matches!(replies.next().await, Some(Ok(Ok(_))))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_lacks_applied_entries_is_refused_and_stops_nothing() {
    let mut cluster = Cluster::new(&[DURABLE], Timing::default());
    cluster.start(1, SimDisk::new()).await;
    let group = &cluster.node(1).groups[0].0;
    assert!(replicate(group, Term(2), &[1, 2, 2]).await);
    while group.figures().applied_index < 2 {
        tokio::task::yield_now().await;
    }
    // A deposed leader may have other entries.
    assert!(!replicate(group, Term(1), &[1, 1]).await);
    assert_eq!(group.forked_requests(), 0);

    assert!(!replicate(group, Term(5), &[1, 5]).await);
    assert!(!replicate(group, Term(5), &[]).await);
    assert!(replicate(group, Term(2), &[1, 2, 2, 2]).await);
    assert_eq!(group.forked_requests(), 2);
}
