//! Guards against defects of openraft 0.10.0-alpha.37. openraft 0.10.2 fixes them all, so this
//! module can go when the pin moves. `docs/internals/raft.md` describes their effects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::Raft;
use openraft::errors::{Fatal, Unreachable};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult, VoteRequest};
use openraft::rt::{AsyncRuntime, Instant};

use crate::raft::log_storage::RaftLog;
use crate::raft::state_machine::{Machine, StateMachine};
use crate::raft::types::{LogId, MemberId, Term, Types, Vote};

type Handle<R, M> = Raft<Types<R>, StateMachine<R, M>>;
type Request<R> = AppendEntriesRequest<Types<R>>;
type Reply<R> = Result<StreamAppendResult<Types<R>>, Fatal<Types<R>>>;

/// Interval at which a heartbeat without a reply is checked for having renewed the lease.
const HEARTBEAT_POLL: Duration = Duration::from_millis(20);

/// Removes a commit index that belongs to a later term than the request (openraft issue 2245).
///
/// A node that was deposed and elected again can send its new commit index on a stream of its old
/// term. A follower of that term would commit entries that were replaced meanwhile. A leader
/// announces only commits of its own term, so the term identifies every such request.
pub(super) fn without_later_commit<R: AsyncRuntime>(mut request: Request<R>) -> Request<R> {
    let term = request.vote.leader_id.term;
    request.leader_commit = request
        .leader_commit
        .filter(|commit| commit.leader_id.term <= term);
    request
}

/// Starts a full lease for the leader that `member` followed before its restart.
///
/// That leader may still deliver on the strength of a reply from the previous process. openraft
/// does not store the lease, so the member could elect another leader at once.
pub(super) async fn renew_lease<R: AsyncRuntime, M: Machine>(
    raft: &Handle<R, M>,
    member: MemberId,
) -> Result<(), Fatal<Types<R>>> {
    let vote = raft.with_raft_state(|state| *state.vote_ref()).await?;
    if vote.committed && vote.leader_id.voted_for != member {
        await_flush(raft, vote).await?;
    }
    Ok(())
}

/// Waits until the log has flushed everything that it accepted, by passing it an empty append from
/// the leader with this vote. Like any append, this renews the leader's lease.
///
/// openraft skips a snapshot that the committed log already covers, and acknowledges it while those
/// entries may still be in memory only.
pub(super) async fn await_flush<R: AsyncRuntime, M: Machine>(
    raft: &Handle<R, M>,
    vote: Vote,
) -> Result<(), Fatal<Types<R>>> {
    let empty = AppendEntriesRequest {
        vote,
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    append_one(raft, empty).await.map(drop)
}

/// Prepares for a snapshot that ends at `last`, from the leader with this vote.
///
/// If the log has that entry, this commits it, so openraft skips the snapshot instead of moving its
/// record of submitted entries back. It then waits for openraft's queued commands: while a snapshot
/// waits behind them, openraft would apply entries whose ids it has already purged, and panic.
pub(super) async fn before_snapshot<R: AsyncRuntime, M: Machine>(
    raft: &Handle<R, M>,
    vote: Vote,
    last: Option<LogId>,
) -> Result<(), Fatal<Types<R>>> {
    let commit = AppendEntriesRequest {
        vote,
        prev_log_id: last,
        entries: Vec::new(),
        leader_commit: last,
    };
    let _conflict = append_one(raft, without_later_commit(commit)).await?;
    await_flush(raft, vote).await
}

/// Makes the leader of `term`, whose log ends at `last`, a follower after a failed transfer.
///
/// openraft would neither accept proposals nor start an election again. Only a vote that is marked
/// as a transfer overrides the leader's lease. No member has the id 0, so the vote is for nobody.
pub(super) async fn step_down<R: AsyncRuntime, M: Machine>(
    raft: &Handle<R, M>,
    term: Term,
    last: Option<LogId>,
) {
    let mut request = VoteRequest::new(Vote::new(term + 1, 0), last);
    request.leadership_transfer = true;
    // A refusal means that a later term has begun, and an error that the group has stopped.
    let _ = raft.vote(request).await;
}

/// Counts the heartbeats to which one member replied that it lacks an entry it had acknowledged.
///
/// openraft then resets the member's progress, but a delayed acknowledgement of an earlier request
/// would raise it again, and count for a majority.
#[derive(Default)]
pub(super) struct Reversions(AtomicU64);

impl Reversions {
    pub(super) fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub(super) fn note(&self) {
        self.0.fetch_add(1, Ordering::AcqRel);
    }

    /// Fails if the member has lost entries since [`Self::count`] returned `count`.
    pub(super) fn check<R: AsyncRuntime>(&self, count: u64) -> Result<(), Unreachable<Types<R>>> {
        match self.count() == count {
            true => Ok(()),
            false => Err(Unreachable::from_string("the member has lost entries")),
        }
    }
}

/// Returns the last purged entry of a log.
pub(super) type LastPurged = Arc<dyn Fn() -> Option<LogId> + Send + Sync>;

/// Holds `log` weakly: a stream can outlive the group, and must not keep its store open.
pub(super) fn last_purged(log: &Arc<RaftLog>) -> LastPurged {
    let log = Arc::downgrade(log);
    Arc::new(move || log.upgrade()?.with_index(|index| index.purged()))
}

/// Ends a leader's stream after an empty request whose next entry is purged.
///
/// openraft can purge under a stream that it has given up, and a stream looks for its replacement
/// only at the end of the log. It would repeat that request forever, because a member that has
/// installed a snapshot meanwhile accepts it. The member would get no further entries.
pub(super) fn until_purged<R: AsyncRuntime>(
    mut requests: impl Stream<Item = Request<R>> + Unpin,
    last_purged: LastPurged,
) -> impl Stream<Item = Request<R>> + Unpin {
    let mut is_stuck = false;
    futures_util::stream::poll_fn(move |context| {
        if is_stuck {
            return Poll::Ready(None);
        }
        let request = ready!(requests.poll_next_unpin(context));
        is_stuck = request
            .as_ref()
            .is_some_and(|it| it.entries.is_empty() && it.prev_log_id < last_purged());
        Poll::Ready(request)
    })
}

/// Replies to a heartbeat without waiting for the flush of entries that earlier appends brought.
///
/// A heartbeat names the last entry that this member has acknowledged. If that entry is of the
/// leader's term, both it and the vote are flushed, and the reply has only to confirm the lease.
/// openraft would hold the reply, so a slow disk would cost the leader its lease.
pub(super) async fn heartbeat<R: AsyncRuntime, M: Machine>(
    raft: &Handle<R, M>,
    request: Request<R>,
) -> Reply<R> {
    let (vote, acknowledged) = (request.vote, request.prev_log_id);
    let is_flushed = request.entries.is_empty()
        && acknowledged.is_some_and(|id| id.leader_id.term == vote.leader_id.term);
    let received = R::Instant::now();
    let mut reply = std::pin::pin!(append_one(raft, without_later_commit(request)));
    if !is_flushed {
        return reply.await;
    }
    loop {
        if let Ok(reply) = R::timeout(HEARTBEAT_POLL, &mut reply).await {
            return reply;
        }
        let renewed = raft.with_raft_state(move |state| {
            *state.vote_ref() == vote
                && state.vote_last_modified() >= Some(received)
                && state.log_ids.last().copied() >= acknowledged
        });
        if renewed.await? {
            return Ok(Ok(acknowledged));
        }
    }
}

async fn append_one<R: AsyncRuntime, M: Machine>(
    raft: &Handle<R, M>,
    request: Request<R>,
) -> Reply<R> {
    let one = futures_util::stream::once(std::future::ready(request));
    let mut replies = std::pin::pin!(raft.stream_append(one));
    replies.next().await.unwrap_or(Err(Fatal::Stopped))
}
