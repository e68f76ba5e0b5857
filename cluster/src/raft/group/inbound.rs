//! Handles requests from other members.

use std::sync::Arc;

use futures_util::stream::{BoxStream, StreamExt};
use leveret_bytes::{GroupId, MemberId};
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::rt::{AsyncRuntime, WatchReceiver, WatchSender};
use openraft::storage::Snapshot;

use crate::raft::snapshot::{Received, SnapshotHandle, SnapshotSink};
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{SnapshotMeta, Types, Vote};

use super::gate::refused;
use super::{BoxFuture, LeaseOffer, RaftGroup, elections};

/// A pending reply to another member.
pub type Asked<T, E> = BoxFuture<'static, Result<T, E>>;

/// The stream of replies to a leader's appends.
pub type Appended<R> = BoxStream<'static, Result<StreamAppendResult<Types<R>>, Fatal<Types<R>>>>;

/// A group's request handlers, with the state machine's type erased.
///
/// The returned futures and streams do not borrow from the handle.
pub trait Inbound<R: AsyncRuntime>: Send + Sync {
    /// The group's number.
    fn group(&self) -> GroupId;

    /// This node's member id.
    fn member(&self) -> MemberId;

    /// Handles a replication stream and replies in order. Each connection of a leader has one.
    fn append(&self, requests: BoxStream<'static, AppendEntriesRequest<Types<R>>>) -> Appended<R>;

    /// Announces entries that its stream is about to get. Returns whether other groups of the node
    /// get some too, so that their replies can share a write.
    fn expect_entries(&self) -> bool {
        false
    }

    /// The reply to a single append from the leader's heartbeat.
    fn heartbeat(
        &self,
        request: AppendEntriesRequest<Types<R>>,
    ) -> Asked<StreamAppendResult<Types<R>>, Fatal<Types<R>>> {
        let one = futures_util::stream::once(std::future::ready(request));
        let mut replies = self.append(one.boxed());
        Box::pin(async move { replies.next().await.unwrap_or(Err(Fatal::Stopped)) })
    }

    /// Extends the lease of an idle group's leader, and returns whether this member did.
    fn extend_lease(&self, _offer: LeaseOffer) -> bool {
        false
    }

    /// Handles a vote request.
    fn vote(
        &self,
        request: VoteRequest<Types<R>>,
    ) -> Asked<VoteResponse<Types<R>>, RaftError<Types<R>>>;

    /// Handles a pre-vote request, which changes no Raft state.
    fn pre_vote(
        &self,
        request: VoteRequest<Types<R>>,
    ) -> Asked<VoteResponse<Types<R>>, RaftError<Types<R>>>;

    /// Handles a leadership transfer.
    fn transfer_leader(
        &self,
        request: TransferLeaderRequest<Types<R>>,
    ) -> Asked<TransferLeaderResponse<Types<R>>, Fatal<Types<R>>>;

    /// Creates a sink for a snapshot's chunks.
    fn sink(&self) -> Asked<Box<dyn SnapshotSink>, Fatal<Types<R>>>;

    /// Installs a finished sink's result, sent by the leader with `vote`.
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        received: Box<dyn std::any::Any + Send>,
    ) -> Asked<SnapshotResponse<Types<R>>, Fatal<Types<R>>>;
}

impl<R: AsyncRuntime, M: ReplicatedState> Inbound<R> for RaftGroup<R, M> {
    fn group(&self) -> GroupId {
        self.config.group
    }

    fn member(&self) -> MemberId {
        self.config.member
    }

    fn append(&self, requests: BoxStream<'static, AppendEntriesRequest<Types<R>>>) -> Appended<R> {
        let (requests, refusal) = self.gate().filter(requests);
        let replies = self.raft.stream_append(requests);
        let replies = replies.map(|reply| Ok(reply?.map_err(Into::into)));
        replies.chain(refusal).boxed()
    }

    fn heartbeat(
        &self,
        request: AppendEntriesRequest<Types<R>>,
    ) -> Asked<StreamAppendResult<Types<R>>, Fatal<Types<R>>> {
        if !self.gate().takes_append(&request) {
            return refused::<R, _, _>();
        }
        let (raft, elections) = (self.raft.clone(), Arc::clone(&self.elections));
        let (vote, received) = (request.vote, <R::Instant as openraft::Instant>::now());
        let committed = request
            .prev_log_id
            .filter(|id| request.leader_commit == Some(*id));
        Box::pin(async move {
            let reply = raft.append_entries(request).await;
            let reply = reply.map_err(|error| error.into_fatal().unwrap_or(Fatal::Stopped))?;
            if let (Ok(_), Some(last)) = (&reply, committed) {
                elections.quiet.expect(LeaseOffer { vote, last }, received);
            }
            Ok(reply.map_err(Into::into))
        })
    }

    fn expect_entries(&self) -> bool {
        self.log.expect_append()
    }

    fn extend_lease(&self, offer: LeaseOffer) -> bool {
        self.accept_offer(offer)
    }

    fn vote(
        &self,
        mut request: VoteRequest<Types<R>>,
    ) -> Asked<VoteResponse<Types<R>>, RaftError<Types<R>>> {
        if !self.gate().considers(&request.vote, request.last_log_id) {
            return refused::<R, _, _>();
        }
        // A request from the network names only the term of the transferring leader.
        let own = self.log.with_index(|log| log.vote());
        request.leadership_transfer_from = request.leadership_transfer_from.and_then(|from| {
            own.filter(|own| own.committed && own.leader_id.term == from.leader_id.term)
        });
        self.elections.note_candidate(request.vote.leader_id);
        let term = request.vote.leader_id.term;
        if let Err(leader) = self.admit_vote(term, request.leadership_transfer_from.is_some()) {
            let last = self.log.with_index(|log| log.last());
            return Box::pin(async move { Ok(VoteResponse::new(leader, last, false)) });
        }
        let raft = self.raft.clone();
        Box::pin(async move { raft.vote(request).await })
    }

    fn pre_vote(
        &self,
        request: VoteRequest<Types<R>>,
    ) -> Asked<VoteResponse<Types<R>>, RaftError<Types<R>>> {
        if !self.gate().considers(&request.vote, request.last_log_id) {
            return refused::<R, _, _>();
        }
        let (raft, ahead) = (self.raft.clone(), Arc::clone(&self.ahead));
        let mut gone = self.gone.lock().subscribe();
        let time_limit = self.config.timing.candidate_tick();
        let (known, candidate) = (Arc::clone(&self.elections), request.vote.leader_id);
        Box::pin(async move {
            let theirs = request.last_log_id;
            let mut answer = raft.pre_vote(request.clone()).await?;
            answer.vote_granted &= !known.is_lease_extended();
            if !answer.vote_granted && answer.vote.committed {
                // The candidate may have detected the leader's exit just before this member does.
                let leader = Some(answer.vote);
                let noticed = gone.wait_until(move |gone| *gone == leader);
                if let Ok(Ok(_)) = R::timeout(time_limit, noticed).await {
                    answer = raft.pre_vote(request).await?;
                    answer.vote_granted &= !known.is_lease_extended();
                }
            }
            if !answer.vote_granted && answer.last_log_id > theirs {
                ahead.lock().send_if_modified(|count| {
                    *count += 1;
                    true
                });
            }
            if answer.vote_granted {
                answer.vote_granted = elections::admits(&known, &raft, candidate).await?;
            }
            Ok(answer)
        })
    }

    fn transfer_leader(
        &self,
        request: TransferLeaderRequest<Types<R>>,
    ) -> Asked<TransferLeaderResponse<Types<R>>, Fatal<Types<R>>> {
        let is_target = *request.to_node_id() == self.config.member;
        if !self.gate().follows(request.from_leader()) || is_target && !self.may_campaign() {
            return refused::<R, _, _>();
        }
        self.elections.leadership_ended(*request.from_leader());
        // After a restart, openraft counts no entry as flushed until a heartbeat names it, and a
        // leader sends none during a transfer. The request proves as much as a heartbeat does.
        let (vote, last) = (*request.from_leader(), request.last_log_id().copied());
        let has_log = self.log.with_index(|log| (log.vote(), log.last())) == (Some(vote), last);
        let heartbeat = (is_target && has_log).then(|| AppendEntriesRequest {
            vote,
            prev_log_id: last,
            entries: Vec::new(),
            leader_commit: None,
        });
        let raft = self.raft.clone();
        Box::pin(async move {
            let flushed = raft.watch_log_progress().get();
            if let Some(heartbeat) = heartbeat
                && flushed.is_none_or(|flushed| flushed.last_log_id.is_none())
            {
                // If it is refused, so is the transfer.
                let _ = raft.append_entries(heartbeat).await;
            }
            raft.handle_transfer_leader(request).await
        })
    }

    fn sink(&self) -> Asked<Box<dyn SnapshotSink>, Fatal<Types<R>>> {
        let applied = self.log.applied_index();
        *self.offered_at.lock() = Some(applied);
        let raft = self.raft.clone();
        Box::pin(async move {
            raft.with_state_machine(|machine| {
                let sink = machine.machine().sink();
                Box::pin(async move { sink })
            })
            .await
        })
    }

    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        received: Box<dyn std::any::Any + Send>,
    ) -> Asked<SnapshotResponse<Types<R>>, Fatal<Types<R>>> {
        if !self.gate().takes_snapshot(vote, meta.last_log_id) {
            return refused::<R, _, _>();
        }
        let raft = self.raft.clone();
        let snapshot = SnapshotHandle::Received(Received::new(received));
        let snapshot = Snapshot { meta, snapshot };
        Box::pin(async move { raft.install_full_snapshot(vote, snapshot).await })
    }
}
