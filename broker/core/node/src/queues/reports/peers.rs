//! Sends and answers the queries about queues. Everything here blocks.

use std::time::Duration;

use bytes::Bytes;
use leveret_topology::QueueInfo;

use super::codec::Answer;
use crate::QueueReports;
use crate::replicas::rpc::{PeerRequest, QueueQuery};

/// Timeout for a leader's answer to a query about one queue.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a query waits for a new leader, before the queue is shown as down.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

impl QueueReports {
    /// Answers a peer. Returns `None` if this node cannot report on the query's queue.
    pub(crate) fn answer(&self, query: QueueQuery) -> Option<Vec<u8>> {
        Some(match query {
            QueueQuery::Views => self.views().encode(),
            QueueQuery::View { group, queue } => self
                .queues
                .replicated_group(group)?
                .replica()
                .view(queue)?
                .encode(),
            QueueQuery::Length { group, queue } => self.length(group, queue)?.encode(),
            QueueQuery::Retries => self.retry_reports().encode(),
            QueueQuery::Stuck => self.stuck_reports().encode(),
            QueueQuery::OldestAges { only } => self.oldest_ages(only).encode(),
            QueueQuery::KeyListing { queue, limit } => {
                let listing = self.own_key_listing(queue, limit);
                listing.as_ref().map_or_else(Vec::new, Answer::encode)
            }
            QueueQuery::KeyProblems { held_ms } => self.own_key_problems(held_ms).encode(),
            QueueQuery::ReplicaLengths => self.replica_lengths().encode(),
        })
    }

    /// The decodable answers of the peers, of which a standalone node has none.
    pub(super) fn ask_peers<A: Answer>(&self, query: QueueQuery) -> Vec<A> {
        let Some(cluster) = self.queues.cluster() else {
            return Vec::new();
        };
        let answers = cluster.rpc.ask_all(&PeerRequest::Queues(query));
        let decode = |(_, answer): (u64, Bytes)| A::decode(&answer);
        answers.into_iter().filter_map(decode).collect()
    }

    /// Adds the items of the peers' answers to this node's `own` answer.
    pub(super) fn gather<A, Item>(&self, query: QueueQuery, mut own: A) -> A
    where
        A: Answer + IntoIterator<Item = Item> + Extend<Item>,
    {
        own.extend(self.ask_peers::<A>(query).into_iter().flatten());
        own
    }

    /// The answer of one peer, if it gives one within `timeout`.
    pub(super) fn ask_peer<A: Answer>(
        &self,
        peer: u64,
        query: QueueQuery,
        timeout: Duration,
    ) -> Option<A> {
        let rpc = &self.queues.cluster()?.rpc;
        A::decode(&rpc.ask(peer, &PeerRequest::Queues(query), timeout)?)
    }

    /// The answer of a queue's leader, which `own` gives if that is this node.
    pub(super) fn ask_leader<A: Answer>(
        &self,
        queue: &QueueInfo,
        query: QueueQuery,
        own: impl Fn() -> Option<A>,
    ) -> Option<A> {
        self.queues
            .ask_leader(queue, ELECTION_TIMEOUT, |peer| match peer {
                Some(peer) => self.ask_peer(peer, query, LEADER_TIMEOUT),
                None => own(),
            })
    }
}
