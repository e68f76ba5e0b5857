//! Pipelined appends to one member, with up to 64 requests in flight.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use leveret_bytes::GroupId;

use openraft::errors::NetworkError;
use openraft::network::RPCTypes;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::METADATA_GROUP;
use crate::ids::StreamId;
use crate::peers::{Answer, Link, RequestError};
use crate::raft::rpc::{self, kind};
use crate::raft::runtime::NodeRuntime;
use crate::raft::types::{LogId, Term, node_of};
use crate::wire::frame::Frame;
use crate::wire::sender::Lane;

use super::client::Client;
use super::commits::CommitPacer;
use crate::ticks::on_even_tick;

use super::quorum::{GATHER, Quorum};
use super::window::{ByteWindow, Sent};
use super::{AppendResult, C, RpcError, WINDOW_REQUESTS};

/// How long a request with only a commit index waits for entries that make it needless.
const COMMIT_HOLD: Duration = Duration::from_millis(50);
/// For this long after it sent the last entry of the log, a stream asks openraft for requests only
/// when the log grows. A commit then does not wake it.
const COMMIT_IGNORED: Duration = Duration::from_millis(100);
/// The initial timeout of an append in the metadata group.
const METADATA_APPEND_TIMEOUT: Duration = Duration::from_millis(500);
/// The lowest supported link throughput. It extends the timeout for large appends.
const SLOWEST_BYTES_PER_SECOND: usize = 1 << 20;
/// The bytes in flight that a stream may have at any rate and round trip.
const WINDOW_BYTES_MIN: usize = 16 << 20;
/// An append above either limit indicates a lagging member or heavy load. The member is then marked
/// late, and its next append is not delayed.
const GATHER_ENTRIES: usize = 64;
const GATHER_BYTES: usize = 128 << 10;
/// A group is sparse while its entries are at least this far apart on average.
const SPARSE_GAP: Duration = Duration::from_millis(4);
/// A busier group sends a spare member about this many entries at a time.
const ROUND_ENTRIES: u32 = 25;
/// The bytes that count as another entry in the average gap.
const SPARSE_BYTES: usize = 4 << 10;

/// An append in flight.
struct Owed {
    answer: Answer,
    sent: Sent,
}

/// A stream of appends to one member, which yields the replies in order.
pub(super) struct Pipeline<'c, S> {
    client: &'c Client,
    link: Link,
    stream: StreamId,
    /// Requests from openraft; `None` once they have ended.
    input: Option<S>,
    /// The next request to send. It waits here while the lane is full.
    staged: Option<AppendEntriesRequest<C>>,
    /// A commit-only request, and the time to send it unless another request replaces it.
    held: Option<(AppendEntriesRequest<C>, Instant)>,
    /// The id of the last entry sent; `None` before the first request.
    sent: Option<Option<LogId>>,
    window: VecDeque<Owed>,
    window_bytes: ByteWindow<'c>,
    /// When an answer last came, or something was sent with nothing in flight.
    progress: Instant,
    /// The time after which a reply is late; `None` if one already is.
    late_after: Option<Duration>,
    /// The time that slow disks and links add to the timeout; read when the timeout expires.
    allowance: Duration,
    /// The leader's term, set by each request.
    term: Term,
    /// The end of the batching delay, if the member is spare.
    gathers: Instant,
    /// The time to which a group with few entries extends that delay.
    round: Option<Instant>,
    /// The other streams know that this one delays its entries.
    is_gathering: bool,
    /// When entries were last sent.
    appended: Instant,
    /// The member's matched log id in the last reply given to openraft.
    has: Option<LogId>,
    commits: CommitPacer,
    /// The end of [`COMMIT_IGNORED`].
    ignores_commits: Instant,
    /// The one timer for all deadlines; see [`Pipeline::wake_by`].
    timer: Pin<Box<Sleep>>,
    /// The last entries followed the previous ones before a reply could be late.
    is_dense: bool,
}

impl<S> Drop for Pipeline<'_, S> {
    fn drop(&mut self) {
        let quorum = &self.client.network.quorum;
        if let Some(last) = self.has {
            quorum.has(last);
        }
        quorum.end(self.client.target, self.stream);
    }
}

impl<'c, S: Stream<Item = AppendEntriesRequest<C>> + Unpin> Pipeline<'c, S> {
    pub(super) fn new(client: &'c Client, link: Link, stream: StreamId, input: S) -> Self {
        client.network.quorum.begin(client.target, stream);
        Pipeline {
            client,
            link,
            stream,
            input: Some(input),
            staged: None,
            held: None,
            sent: None,
            window: VecDeque::new(),
            window_bytes: client.network.shared.window_budget.window(WINDOW_BYTES_MIN),
            progress: Instant::now(),
            late_after: Some(GATHER),
            allowance: Duration::ZERO,
            term: Term(0),
            gathers: Instant::now(),
            round: None,
            is_gathering: false,
            appended: Instant::now(),
            has: None,
            commits: CommitPacer::new(),
            ignores_commits: Instant::now(),
            timer: Box::pin(sleep_until(Instant::now())),
            is_dense: false,
        }
    }

    pub(super) async fn next(&mut self) -> Option<Result<AppendResult, RpcError>> {
        let client = self.client;
        // openraft has forwarded the previous reply. Release the local flush notification now, so
        // that the core handles both in one pass.
        if let Some(last) = self.has.take() {
            client.network.quorum.has(last);
        }
        let failed = |error| Some(Err(client.error(RPCTypes::AppendEntries, error)));
        let append = client.network.shared.config.append;
        let idle = match GroupId(client.network.group.into()) {
            // All nodes wait for a member that lacks metadata, so retry early on a new stream,
            // which discards replies to the old one. Double the timeout each time: a member replies
            // only after syncing all it has received, so a slow disk would never meet a fixed
            // timeout while changes continue.
            METADATA_GROUP => {
                let times = client.given_up.load(Ordering::Relaxed).min(5);
                append.min(METADATA_APPEND_TIMEOUT * (1 << times))
            }
            _ => append,
        };
        loop {
            // Allow for the transfer time of large entries.
            let idle = idle
                + Duration::from_secs(
                    (self.window_bytes.in_flight() / SLOWEST_BYTES_PER_SECOND) as u64,
                );
            if let Some(request) = self.staged.take() {
                match self.send(&request) {
                    Ok(()) => {}
                    Err(RequestError::Full) => self.staged = Some(request),
                    Err(error) => return failed(error),
                }
            }
            if self.input.is_none() && self.staged.is_none() {
                self.staged = self.held.take().map(|(request, _)| request);
                if self.staged.is_some() {
                    continue;
                }
            }
            let full = self.window.len() >= WINDOW_REQUESTS || self.window_bytes.is_full();
            let open = !full && self.staged.is_none() && self.input.is_some();
            let waits = !self.window.is_empty();
            let quorum = &client.network.quorum;
            let term_changed = quorum.term_changed();
            let is_busy = waits || self.staged.is_some();
            if !is_busy && !open || is_busy && quorum.has_passed(self.term) {
                return None;
            }
            // A prompt reply or its timer ends the wait in any case.
            let is_stuck = self.staged.is_some() || waits && self.late_after.is_none();
            let (changed, grown) = (quorum.changed(), quorum.grown());
            let now = Instant::now();
            let flush_changed = quorum.flush_changed();
            let batch_due = self.batch_due();
            let gathers = open && batch_due > now && {
                let group = GroupId(client.network.group.into());
                quorum.is_spare(group, self.term, client.target)
            };
            let awaits_round = gathers && self.round.is_some();
            if !std::mem::replace(&mut self.is_gathering, gathers) && gathers {
                // The member that has replaced this one in the majority may be waiting too. No
                // entry would then commit until one of the two delays ends.
                quorum.review_spares();
            }
            let is_current = |sent: LogId| quorum.ends_at(sent.index);
            let rests = open
                && !gathers
                && self.ignores_commits > now
                && self.late_after.is_some()
                && self.sent.flatten().is_some_and(is_current);
            let takes = open && !gathers && !rests;
            let time_limit = self.late_after.unwrap_or(idle + self.allowance);
            let held_until = self.held.as_ref().filter(|_| takes).map(|(_, by)| *by);
            let late_at = waits.then(|| self.progress + time_limit);
            let deadlines = [
                held_until,
                late_at,
                (rests && !waits).then_some(self.ignores_commits),
                gathers.then_some(batch_due),
            ];
            let deadline = deadlines.into_iter().flatten().min();
            if let Some(deadline) = deadline {
                self.wake_by(deadline, self.is_dense && !waits);
            }
            tokio::select! {
                biased;
                answered = front(&mut self.window), if waits => {
                    let now = Instant::now();
                    if let Some(owed) = self.window.pop_front() {
                        self.window_bytes.answered(&owed.sent, now, || client.round_trip());
                    }
                    if now - self.progress < METADATA_APPEND_TIMEOUT {
                        client.given_up.store(0, Ordering::Relaxed);
                    }
                    let has_clients = client.network.shared.has_clients(node_of(client.target), now);
                    let took = now - self.progress;
                    self.late_after = Some(quorum.answered(client.target, took, has_clients));
                    self.progress = now;
                    return match answered.map(|frame| rpc::decode_appended::<NodeRuntime>(&frame.body)) {
                        Ok(Ok(result)) => {
                            self.has = result.as_ref().ok().copied().flatten();
                            Some(Ok(result.map_err(Into::into)))
                        }
                        Ok(Err(error)) => Some(Err(NetworkError::new(&error).into())),
                        Err(error) => failed(error),
                    };
                }
                request = next_of(&mut self.input, quorum), if takes => match request {
                    Some(request) => self.take(request),
                    None => self.input = None,
                },
                () = self.link.sender().room(Lane::Bulk), if self.staged.is_some() => {}
                () = term_changed, if is_stuck => {}
                () = grown, if rests => {}
                () = changed, if gathers => {}
                () = flush_changed, if awaits_round => {}
                () = &mut self.timer, if deadline.is_some() => {
                    let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= self.timer.deadline());
                    if is_due(held_until) {
                        self.staged = self.held.take().map(|(request, _)| request);
                    }
                    if !is_due(late_at) {
                        continue;
                    }
                    if self.late_after.take().is_none() {
                        self.allowance = client.network.shared.peers.timings().allowance();
                        if self.progress.elapsed() < idle + self.allowance {
                            continue;
                        }
                        client.given_up.fetch_add(1, Ordering::Relaxed);
                        return failed(RequestError::TimedOut);
                    }
                    quorum.late(client.target);
                }
            }
        }
    }

    /// Makes the timer expire by `deadline`, or with `may_be_early` at an earlier time that it has.
    ///
    /// tokio postpones a timer without a lock, but an earlier time costs a system call. Between dense
    /// entries, the timer therefore keeps the time of the last reply's deadline, which the next
    /// entry postpones.
    fn wake_by(&mut self, deadline: Instant, may_be_early: bool) {
        if !may_be_early || self.timer.is_elapsed() || deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
    }

    /// When a spare member gets its next batch. It does not wait for the round while the leader's
    /// own disk holds up a commit.
    fn batch_due(&self) -> Instant {
        let Some(round) = self.round else {
            return self.gathers;
        };
        let unflushed = self.client.network.quorum.unflushed_since();
        unflushed.map_or(round, |since| self.gathers.max(since + GATHER).min(round))
    }

    /// Stages a request. A commit index is piggybacked on the next entries if they come soon, since
    /// a follower needs it only for its own state. Metadata commits are sent at once, because all
    /// nodes must learn of them.
    fn take(&mut self, mut request: AppendEntriesRequest<C>) {
        self.term = request.vote.leader_id.term;
        let group = self.client.network.group;
        let news = request.entries.is_empty() && self.sent == Some(request.prev_log_id);
        if news && GroupId(group.into()) != METADATA_GROUP {
            let by = self.held.take().map(|(_, by)| by);
            self.held = Some((request, by.unwrap_or_else(|| Instant::now() + COMMIT_HOLD)));
        } else {
            self.held = None;
            if GroupId(group.into()) != METADATA_GROUP {
                let last = request.entries.last().map(|entry| entry.log_id);
                request.leader_commit = self.commits.announce(request.leader_commit, last);
            }
            self.staged = Some(request);
        }
    }

    fn send(&mut self, request: &AppendEntriesRequest<C>) -> Result<(), RequestError> {
        let parts = rpc::encode_append(self.client.target, self.stream.0, request);
        let bytes = parts.iter().map(Bytes::len).sum();
        let group = self.client.network.group;
        // The spare copies of sparse groups are due at the same time.
        let is_round = self.round.is_some() && request.entries.len() > 1;
        if is_round || self.client.network.shared.driver.expects_more() {
            self.link.sender().expect_more();
        }
        let answer = self.link.begin(Lane::Bulk, kind::APPEND, group, parts)?;
        let now = Instant::now();
        if self.window.is_empty() {
            self.progress = now;
        }
        self.round = None;
        if request.entries.len() <= GATHER_ENTRIES && bytes <= GATHER_BYTES {
            self.gathers = now + GATHER;
            if !request.entries.is_empty() {
                let entries = (request.entries.len() + bytes / SPARSE_BYTES) as u32;
                let gap = now - std::mem::replace(&mut self.appended, now);
                self.round = next_round(now, gap / entries);
                self.is_dense = self.late_after.is_some_and(|late_after| gap < late_after);
            }
        } else {
            let quorum = &self.client.network.quorum;
            quorum.late(self.client.target);
        }
        let last = request.entries.last().map(|entry| entry.log_id);
        // The first request may be a probe, after which openraft ends the stream.
        if last.is_some() && self.sent.is_some() {
            self.ignores_commits = now + COMMIT_IGNORED;
        }
        let last = last.or(request.prev_log_id);
        let sent = self.window_bytes.sent(bytes, now);
        self.window.push_back(Owed { answer, sent });
        self.commits.sent(bytes);
        self.sent = Some(last);
        Ok(())
    }
}

/// When a spare member gets the entries that arrive `gap` apart from `now` on, if that is later than
/// [`GATHER`]. The sparse groups of a node all use the same time.
fn next_round(now: Instant, gap: Duration) -> Option<Instant> {
    if gap >= SPARSE_GAP {
        return Some(on_even_tick(now + GATHER));
    }
    let interval = gap * ROUND_ENTRIES;
    (interval > GATHER).then(|| now + interval)
}

async fn front(window: &mut VecDeque<Owed>) -> Result<Frame, RequestError> {
    match window.front_mut() {
        Some(owed) => (&mut owed.answer).await,
        None => std::future::pending().await,
    }
}

async fn next_of<S: Stream + Unpin>(input: &mut Option<S>, quorum: &Quorum) -> Option<S::Item> {
    let input = input.as_mut()?;
    poll_fn(|cx| {
        let stalled_reads = quorum.stalled_reads();
        match input.poll_next_unpin(cx) {
            // openraft cannot truncate or purge the log during a read. Dropping the input ends the
            // read, and openraft opens another stream if it still needs the entry.
            Poll::Pending if quorum.stalled_reads() != stalled_reads => Poll::Ready(None),
            polled => polled,
        }
    })
    .await
}
