//! Appends on their way to one member, up to 64 and 16 MiB of them unanswered.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};

use openraft::errors::NetworkError;
use openraft::network::RPCTypes;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use crate::METADATA_GROUP;
use crate::peers::{Answer, Link, RequestError};
use crate::raft::rpc::{self, kind};
use crate::raft::runtime::NodeRuntime;
use crate::raft::types::{LogId, Term};
use crate::wire::frame::Frame;
use crate::wire::sender::Lane;

use super::client::Client;
use super::commits::CommitPacer;
use crate::silence::OWED_MAX;

use super::quorum::GATHER;
use super::{AppendResult, C, RpcError, WINDOW_REQUESTS};

/// How long a request with only a commit index waits for entries that make it needless.
const COMMIT_HOLD: Duration = Duration::from_millis(5);
/// For this long after it sent the last entry of the log, a stream asks openraft for requests only
/// when the log grows. A commit then does not wake it.
const COMMIT_IGNORED: Duration = Duration::from_millis(5);
/// How long a member has at first to answer an append of the metadata.
const METADATA_PATIENCE: Duration = Duration::from_millis(500);
/// Bytes a second that a way to a member must do, or nothing large would ever be through it.
const SLOWEST_BYTES_PER_SECOND: usize = 1 << 20;
/// Their bytes; one more may go.
const WINDOW_BYTES: usize = 16 << 20;
/// A member whose append has more entries than this, or more bytes, is behind, or there is much to do: then nothing gathers for anybody.
const GATHER_ENTRIES: usize = 64;
const GATHER_BYTES: usize = 128 << 10;

/// An append without an answer.
struct Owed {
    answer: Answer,
    bytes: usize,
    sent: Instant,
    /// The entry with which it ends.
    last: Option<LogId>,
    /// openraft is not told that it succeeded; see [`Pipeline::take`].
    is_superseded: bool,
}

/// Appends on their way to one member, and the answers in the same order.
pub(super) struct Pipeline<'c, S> {
    client: &'c Client,
    link: Link,
    stream: u64,
    /// Nothing when it has ended.
    input: Option<S>,
    /// Taken from the input; its lane was full.
    staged: Option<AppendEntriesRequest<C>>,
    /// Has only news of what is committed, and goes by then if nothing else does before.
    held: Option<(AppendEntriesRequest<C>, Instant)>,
    /// Id of the last entry that was sent; nothing before anything was.
    sent: Option<Option<LogId>>,
    window: VecDeque<Owed>,
    window_bytes: usize,
    /// When an answer last came, or something was sent with nothing in flight.
    progress: Instant,
    /// After how long an answer is late; nothing: one is.
    late_after: Option<Duration>,
    /// What slow disks and links add to the timeout; read when the timeout expires.
    allowance: Duration,
    /// The leader's, once something was sent.
    term: Term,
    /// Until when entries gather, if the member is spare.
    gathers: Instant,
    /// Up to where the member has the log, as openraft was told with the last answer.
    has: Option<LogId>,
    commits: CommitPacer,
    /// The end of [`COMMIT_IGNORED`].
    ignores_commits: Instant,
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
    pub(super) fn new(client: &'c Client, link: Link, stream: u64, input: S) -> Self {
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
            window_bytes: 0,
            progress: Instant::now(),
            late_after: Some(GATHER),
            allowance: Duration::ZERO,
            term: 0,
            gathers: Instant::now(),
            has: None,
            commits: CommitPacer::new(),
            ignores_commits: Instant::now(),
        }
    }

    pub(super) async fn next(&mut self) -> Option<Result<AppendResult, RpcError>> {
        let client = self.client;
        // openraft has passed on the answer that it got last. What this node's disk has done follows, and both are looked at in one go.
        if let Some(last) = self.has.take() {
            client.network.quorum.has(last);
        }
        let failed = |error| Some(Err(client.error(RPCTypes::AppendEntries, error)));
        let append = client.network.shared.config.append;
        let idle = match u32::from(client.network.group) {
            // All nodes wait for one that lacks metadata, and its disk may be slow: it is asked anew, and what it answers to the old stream counts for nothing.
            // Each time it has longer: it answers when all is synced that it was given by then, and would never be in time while changes come.
            METADATA_GROUP => {
                let times = client.given_up.load(Ordering::Relaxed).min(5);
                append.min(METADATA_PATIENCE * (1 << times))
            }
            _ => append,
        };
        loop {
            // A large entry takes its time on the way.
            let idle =
                idle + Duration::from_secs((self.window_bytes / SLOWEST_BYTES_PER_SECOND) as u64);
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
            let full = self.window.len() >= WINDOW_REQUESTS || self.window_bytes >= WINDOW_BYTES;
            let open = !full && self.staged.is_none() && self.input.is_some();
            let waits = !self.window.is_empty();
            if !waits && !open && self.staged.is_none() {
                return None;
            }
            let quorum = &client.network.quorum;
            let (changed, grown) = (quorum.changed(), quorum.grown());
            let now = Instant::now();
            let gathers = open && self.gathers > now && {
                let group = u32::from(client.network.group);
                quorum.is_spare(group, self.term, client.target)
            };
            let is_current = |sent: LogId| quorum.ends_at(sent.index);
            let rests = open
                && !gathers
                && self.ignores_commits > now
                && self.late_after.is_some()
                && self.sent.flatten().is_some_and(is_current);
            let takes = open && !gathers && !rests;
            let patience = self.late_after.unwrap_or(idle + self.allowance);
            tokio::select! {
                biased;
                answered = front(&mut self.window), if waits => {
                    let owed = self.window.pop_front();
                    self.window_bytes -= owed.as_ref().map_or(0, |owed| owed.bytes);
                    let now = Instant::now();
                    if now - self.progress < METADATA_PATIENCE {
                        client.given_up.store(0, Ordering::Relaxed);
                    }
                    self.late_after = Some(quorum.answered(client.target, now - self.progress));
                    self.progress = now;
                    return match answered.map(|frame| rpc::decode_appended::<NodeRuntime>(&frame.body)) {
                        Ok(Ok(Ok(_))) if owed.is_some_and(|owed| owed.is_superseded) => continue,
                        Ok(Ok(result)) => {
                            self.has = result.as_ref().ok().copied().flatten();
                            Some(Ok(result))
                        }
                        Ok(Err(error)) => Some(Err(NetworkError::new(&error).into())),
                        Err(error) => failed(error),
                    };
                }
                request = next_of(&mut self.input), if takes => match request {
                    Some(request) => self.take(request),
                    None => self.input = None,
                },
                () = until(self.held.as_ref()), if takes && self.held.is_some() => {
                    self.staged = self.held.take().map(|(request, _)| request);
                }
                () = self.link.sender().room(Lane::Bulk), if self.staged.is_some() => {}
                () = grown, if rests => {}
                () = tokio::time::sleep_until(self.ignores_commits), if rests && !waits => {}
                () = changed, if gathers => {}
                () = tokio::time::sleep_until(self.gathers), if gathers => {}
                () = tokio::time::sleep_until(self.progress + patience), if waits => {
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

    /// What is committed goes along with the next entries, if some come soon: a follower needs it for nothing but its own state. Of
    /// the metadata all nodes have to know it at once.
    ///
    /// openraft credits an answer to all requests that end with the same entry, and renews the
    /// leader lease from the time of the last. If this request is [`OWED_MAX`] younger than such an
    /// earlier one, only its own answer may count. It is then sent at once.
    fn take(&mut self, mut request: AppendEntriesRequest<C>) {
        let group = self.client.network.group;
        let mut supersedes = false;
        if request.entries.is_empty() {
            let window = self.window.iter_mut().rev();
            for owed in window.take_while(|owed| owed.last >= request.prev_log_id) {
                owed.is_superseded |= owed.sent.elapsed() >= OWED_MAX;
                supersedes |= owed.is_superseded;
            }
        }
        let news = request.entries.is_empty() && self.sent == Some(request.prev_log_id);
        if news && !supersedes && u32::from(group) != METADATA_GROUP {
            let by = self.held.take().map(|(_, by)| by);
            self.held = Some((request, by.unwrap_or_else(|| Instant::now() + COMMIT_HOLD)));
        } else {
            self.held = None;
            if u32::from(group) != METADATA_GROUP {
                let last = request.entries.last().map(|entry| entry.log_id);
                request.leader_commit = self.commits.announce(request.leader_commit, last);
            }
            self.staged = Some(request);
        }
    }

    fn send(&mut self, request: &AppendEntriesRequest<C>) -> Result<(), RequestError> {
        let parts = rpc::encode_append(self.client.target, self.stream, request);
        let bytes = parts.iter().map(Bytes::len).sum();
        let group = self.client.network.group;
        let answer = self.link.begin(Lane::Bulk, kind::APPEND, group, parts)?;
        let now = Instant::now();
        if self.window.is_empty() {
            self.progress = now;
        }
        self.term = request.vote.leader_id.term;
        if request.entries.len() <= GATHER_ENTRIES && bytes <= GATHER_BYTES {
            self.gathers = now + GATHER;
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
        self.window.push_back(Owed {
            answer,
            bytes,
            sent: now,
            last,
            is_superseded: false,
        });
        self.window_bytes += bytes;
        self.commits.sent(bytes);
        self.sent = Some(last);
        Ok(())
    }
}

async fn front(window: &mut VecDeque<Owed>) -> Result<Frame, RequestError> {
    match window.front_mut() {
        Some(owed) => (&mut owed.answer).await,
        None => std::future::pending().await,
    }
}

async fn until<T>(held: Option<&(T, Instant)>) {
    match held {
        Some((_, by)) => tokio::time::sleep_until(*by).await,
        None => std::future::pending().await,
    }
}

async fn next_of<S: Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    input.as_mut()?.next().await
}
