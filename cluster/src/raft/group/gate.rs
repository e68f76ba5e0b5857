//! Applies the node's [`Standing`] to one group: which requests it takes, and whether it starts
//! elections.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::stream::{self, BoxStream, StreamExt};
use leveret_bytes::{GroupId, MemberId};
use openraft::errors::Fatal;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::rt::AsyncRuntime;

use super::fork::ForkGuard;
use super::{Appended, Asked, RaftGroup};
use crate::raft::invariants;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{LeaderId, LogId, Term, Types, Vote};
use crate::repair::Standing;

/// The restrictions of one member. A group without a [`Standing`] has none.
#[derive(Clone)]
pub(super) struct Gate {
    key: (GroupId, MemberId),
    standing: Option<Arc<Standing>>,
    fork: Arc<ForkGuard>,
}

/// The reply to a request that the gate does not admit. The sender retries as after a timeout.
pub(super) fn refused<R: AsyncRuntime, T: 'static, E: From<Fatal<Types<R>>> + 'static>()
-> Asked<T, E> {
    Box::pin(async { Err(Fatal::Stopped.into()) })
}

type Requests<R> = BoxStream<'static, AppendEntriesRequest<Types<R>>>;

impl Gate {
    /// Ends a stream of appends before the first that is not admitted. The second stream has the
    /// reply to that one, and must be polled after the replies to the others.
    pub(super) fn filter<R: AsyncRuntime>(
        self,
        requests: Requests<R>,
    ) -> (Requests<R>, Appended<R>) {
        let is_refused = Arc::new(AtomicBool::new(false));
        let was_refused = Arc::clone(&is_refused);
        let admitted = requests.take_while(move |request| {
            let follows = self.takes_append(request);
            is_refused.store(!follows, Ordering::Release);
            ready(follows)
        });
        let refusal = stream::once(ready(())).filter_map(move |()| {
            ready(
                was_refused
                    .load(Ordering::Acquire)
                    .then_some(Err(Fatal::Stopped)),
            )
        });
        (admitted.boxed(), refusal.boxed())
    }

    /// Whether the member takes an append or a heartbeat.
    pub(super) fn takes_append<R: AsyncRuntime>(
        &self,
        request: &AppendEntriesRequest<Types<R>>,
    ) -> bool {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let ids = request.prev_log_id.into_iter().chain(entries);
        invariants::consecutive(request.prev_log_id, &request.entries).is_ok()
            && self.follows(&request.vote)
            && self.fork.admits(request.vote, ids)
    }

    /// Whether the member installs a snapshot that ends at `last`.
    pub(super) fn takes_snapshot(&self, vote: Vote, last: Option<LogId>) -> bool {
        self.follows(&vote) && self.fork.admits(vote, last.into_iter())
    }

    /// Whether the member follows the leader with this vote.
    pub(super) fn follows(&self, vote: &Vote) -> bool {
        self.admits(vote, None)
    }

    /// Whether the member considers a candidate whose log ends at `last`.
    pub(super) fn considers(&self, vote: &Vote, last: Option<LogId>) -> bool {
        self.admits(vote, Some(last))
    }

    fn admits(&self, vote: &Vote, last: Option<Option<LogId>>) -> bool {
        let (standing, sender) = (self.standing.as_ref(), vote.leader_id.voted_for);
        standing.is_none_or(|standing| standing.admits(self.key, sender, last))
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Subjects this member to the node's standing. From now on, readers of an unreadable log entry
    /// call `wake` and wait for [`crate::repair::Unread`]. Call before the group gets any request.
    pub fn guard(&self, standing: &Arc<Standing>, wake: impl Fn() + Send + Sync + 'static) {
        let _ = self.standing.set(Arc::clone(standing));
        self.log.fetched().enable(Box::new(wake));
        self.allow_elections(self.may_campaign());
    }

    pub(super) fn gate(&self) -> Gate {
        Gate {
            key: (self.config.group, self.config.member),
            standing: self.standing.get().cloned(),
            fork: Arc::clone(&self.fork),
        }
    }

    /// Whether this member may lack entries or a vote that it acknowledged.
    pub fn is_recovering(&self) -> bool {
        let key = (self.config.group, self.config.member);
        self.standing.get().is_some_and(|s| s.is_restricted(key))
    }

    /// [`Standing::would_restart_recovering`] for this member's node.
    pub fn would_restart_recovering(&self) -> bool {
        let standing = self.standing.get();
        standing.is_some_and(|s| s.would_restart_recovering())
    }

    /// Whether this member may start an election.
    pub(crate) fn may_campaign(&self) -> bool {
        let (key, standing) = ((self.group(), self.member()), self.standing.get());
        standing.is_none_or(|standing| standing.may_campaign(key, &self.membership()))
    }

    /// Durably raises this member's term to that of a peer's vote, so that it neither votes again
    /// in that term nor follows an earlier leader. Returns whether that is done.
    pub(crate) async fn adopt_vote(&self, vote: Vote) -> bool {
        let term = vote.leader_id.term;
        let own_term = || {
            let own = self.log.with_index(|log| log.vote());
            own.map_or(Term(0), |own| own.leader_id.term)
        };
        if vote.committed && vote.leader_id.voted_for != self.config.member {
            // An empty append stores the vote, and renews the lease that the member may have
            // granted to that leader.
            let empty = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            return self.raft.append_entries(empty).await.is_ok() && own_term() >= term;
        }
        if own_term() < term {
            if self.admit_vote(term, false).is_err() {
                return false;
            }
            // No member has the id 0, so this vote is for nobody.
            let nobody = Vote {
                leader_id: LeaderId {
                    term,
                    voted_for: MemberId(0),
                },
                committed: false,
            };
            let request = VoteRequest::new(nobody, self.log.with_index(|log| log.last()));
            let reply = self.raft.vote(request).await;
            return reply.is_ok_and(|reply| reply.vote_granted);
        }
        true
    }
}
