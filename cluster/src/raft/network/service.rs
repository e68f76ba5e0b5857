//! The Raft RPC server: votes, ordered append streams and snapshots.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::unfold;
use leveret_bytes::{MemberId, NodeId};

use openraft::raft::AppendEntriesRequest;
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::METADATA_GROUP;
use crate::peers::{Answers, Handler, Inbound};
use crate::raft::codec::put_vote;
use crate::raft::group;
use crate::raft::rpc::{self, kind};
use crate::raft::runtime::NodeRuntime;
use crate::raft::snapshot::SnapshotSink;
use crate::raft::types::{SnapshotMeta, Vote};
use crate::timeouts::VOTE_TIMEOUT;
use crate::wire::frame::{Frame, Header};
use crate::wire::hello::Purpose;
use crate::wire::sender::Lane;

use super::{C, WINDOW_CHUNKS, WINDOW_REQUESTS, blocking, leases};

/// Maximum concurrent incoming snapshots, counted separately for queue groups and the metadata.
const TRANSFERS_MAX: usize = 2;
/// The delay before a chunk is rejected for lack of disk space, since the sender retries at once.
const DISK_FULL_DELAY: Duration = Duration::from_secs(10);
/// Maximum pending single requests across all groups. Further ones are rejected.
pub(super) const ANSWERING_MAX: usize = 1024;
/// The timeout for handling a single request; its sender has long given up by then. A group does
/// not reply while its disk stalls or has no space for a snapshot's checkpoint, and its leader
/// sends five requests a second.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// One of this node's groups.
type Group = Arc<dyn group::Inbound<NodeRuntime>>;

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Dispatches `raft` and `stream` connections to the local groups; see [`crate::peers::Handlers`].
pub struct RaftService {
    groups: RwLock<FxHashMap<u16, Group>>,
    transfers: Arc<Semaphore>,
    /// Separate slots for metadata snapshots, because metadata changes on all nodes wait for them.
    metadata: Arc<Semaphore>,
    next_transfer: AtomicU64,
    answering: Arc<Semaphore>,
    status: OnceLock<StatusHandler>,
}

/// Answers a [`kind::STATUS`] request from the node with the given id. Must not block.
pub type StatusHandler = Box<dyn Fn(NodeId, &[u8]) -> Result<Vec<u8>, String> + Send + Sync>;

impl Default for RaftService {
    fn default() -> Self {
        RaftService {
            groups: RwLock::default(),
            transfers: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            metadata: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            next_transfer: AtomicU64::new(1),
            answering: Arc::new(Semaphore::new(ANSWERING_MAX)),
            status: OnceLock::new(),
        }
    }
}

impl RaftService {
    /// Creates a service without groups.
    pub fn new() -> RaftService {
        RaftService::default()
    }

    /// Registers a group, replacing any with the same id.
    pub fn add(&self, group: Group) {
        // Group ids are below `GROUPS_END`, so they fit.
        if let Ok(number) = u16::try_from(group.group().0) {
            self.groups.write().insert(number, group);
        }
    }

    /// Sets the handler of status requests. Only the first call counts.
    pub fn on_status(&self, handler: StatusHandler) {
        let _ = self.status.set(handler);
    }

    fn answer_status(&self, peer: NodeId, answers: &Answers, frame: &Frame) -> Result<(), String> {
        let handler = self.status.get().ok_or("this node is still starting")?;
        let answer = handler(peer, &frame.body)?;
        // The peer asks again if the answer is dropped.
        let _ = answers.answer(Lane::Urgent, &frame.header, answer);
        Ok(())
    }

    /// Answers a peer's [lease offers](super::LeaseOffers). Malformed ones get an empty reply,
    /// which refuses all.
    pub fn extend_leases(&self, offers: &[u8]) -> Vec<u8> {
        let reply = leases::answer(offers, |number, target, offer| {
            let group = self.group(number, target);
            group.is_ok_and(|group| group.extend_lease(offer))
        });
        reply.unwrap_or_default()
    }

    /// Unregisters a group.
    pub fn remove(&self, group: u16) {
        self.groups.write().remove(&group);
    }

    fn group(&self, number: u16, target: MemberId) -> Result<Group, String> {
        let groups = self.groups.read();
        let group = groups
            .get(&number)
            .ok_or_else(|| format!("group {number} is not here (yet)"))?;
        if group.member() != target {
            let here = group.member();
            return Err(format!(
                "member {here} of group {number} is here, not {target}"
            ));
        }
        Ok(Arc::clone(group))
    }

    async fn serve_raft(self: Arc<Self>, mut inbound: Inbound) {
        let mut streams: FxHashMap<u16, Streaming> = FxHashMap::default();
        let answers = inbound.answers().clone();
        let peer = inbound.peer().name.clone();
        loop {
            let frame = match inbound.next().await {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(error) => {
                    tracing::debug!(%peer, %error, "Raft connection from a peer ended");
                    return;
                }
            };
            let header = frame.header;
            let taken = match header.kind {
                kind::APPEND => self.stream(&mut streams, &answers, &frame),
                kind::STATUS => self.answer_status(inbound.peer().node, &answers, &frame),
                _ => self.single(&answers, &frame),
            };
            if let Err(reason) = taken {
                // The peer retries if the reply is dropped.
                let _ = answers.fail(Lane::Urgent, &header, &reason);
            }
        }
    }

    /// Forwards a streamed append to its group.
    fn stream(
        &self,
        streams: &mut FxHashMap<u16, Streaming>,
        answers: &Answers,
        frame: &Frame,
    ) -> Result<(), String> {
        let (target, number, request) = rpc::decode_append(&frame.body).map_err(text)?;
        let group = self.group(frame.header.group, target)?;
        let current = streams.get(&frame.header.group).map_or(0, |s| s.number);
        if number < current {
            return Err("a newer replication stream has replaced this one".into());
        }
        if number > current {
            let streaming = Streaming::begin(number, &group, answers.clone());
            streams.insert(frame.header.group, streaming);
        }
        if !request.entries.is_empty() && group.expect_entries() {
            answers.sender().expect_more();
        }
        match streams.get(&frame.header.group) {
            Some(streaming) => streaming
                .input
                .try_send((frame.header, request))
                .map_err(|_| "the replication stream has ended".into()),
            None => Err("the group has no open replication stream".into()),
        }
    }

    /// Answers a request in a task of its own.
    fn single(&self, answers: &Answers, frame: &Frame) -> Result<(), String> {
        let permit = Arc::clone(&self.answering).try_acquire_owned();
        let permit = permit.map_err(|_| "too many requests at once")?;
        let (number, body) = (frame.header.group, &frame.body);
        let answer: BoxFuture<'static, Result<Vec<u8>, String>> = match frame.header.kind {
            kind::APPEND_ONE => {
                let (target, _, request) = rpc::decode_append(body).map_err(text)?;
                let reply = self.group(number, target)?.heartbeat(request);
                Box::pin(async { Ok(rpc::encode_appended(&reply.await.map_err(text)?)) })
            }
            kind::VOTE | kind::PRE_VOTE => {
                let (target, request) = rpc::decode_vote(body).map_err(text)?;
                let group = self.group(number, target)?;
                let voted = match frame.header.kind {
                    kind::PRE_VOTE => group.pre_vote(request),
                    _ => group.vote(request),
                };
                Box::pin(async { Ok(rpc::encode_voted(&voted.await.map_err(text)?)) })
            }
            kind::TRANSFER => {
                let (target, request) = rpc::decode_transfer(body).map_err(text)?;
                let done = self.group(number, target)?.transfer_leader(request);
                Box::pin(async { Ok(rpc::encode_transferred(&done.await.map_err(text)?)) })
            }
            unknown => return Err(format!("unknown request {unknown}")),
        };
        let (answers, header) = (answers.clone(), frame.header);
        leveret_host::spawn(async move {
            let _permit = permit;
            let time_limit = match header.kind {
                kind::VOTE => VOTE_TIMEOUT,
                _ => ANSWER_TIMEOUT,
            };
            let Ok(answered) = timeout(time_limit, answer).await else {
                return;
            };
            // The peer retries if the reply is dropped.
            let _ = match answered {
                Ok(body) => answers.answer(Lane::Urgent, &header, body),
                Err(reason) => answers.fail(Lane::Urgent, &header, &reason),
            };
        });
        Ok(())
    }

    async fn serve_stream(self: Arc<Self>, mut inbound: Inbound) {
        let mut transfers: FxHashMap<u64, Receiving> = FxHashMap::default();
        let answers = inbound.answers().clone();
        while let Ok(Some(frame)) = inbound.next().await {
            transfers.retain(|_, receiving| !receiving.parts.is_closed());
            let taken = match frame.header.kind {
                kind::SNAPSHOT => self.receive(&mut transfers, &answers, &frame),
                kind::CHUNK | kind::END => part(&transfers, &frame),
                kind::ABORT => {
                    if let Ok((transfer, _)) = rpc::decode_part(&frame.body) {
                        transfers.remove(&transfer);
                    }
                    continue;
                }
                unknown => Err(format!("unknown request {unknown}")),
            };
            if let Err(reason) = taken {
                // The peer times out if the reply is dropped.
                let _ = answers.fail(Lane::Bulk, &frame.header, &reason);
            }
        }
    }

    /// Handles a snapshot offer.
    fn receive(
        &self,
        transfers: &mut FxHashMap<u64, Receiving>,
        answers: &Answers,
        frame: &Frame,
    ) -> Result<(), String> {
        let (target, vote, meta) = rpc::decode_snapshot(&frame.body).map_err(text)?;
        let group = self.group(frame.header.group, target)?;
        let places = match group.group() {
            METADATA_GROUP => &self.metadata,
            _ => &self.transfers,
        };
        let permit = Arc::clone(places).try_acquire_owned();
        let permit = permit.map_err(|_| "this node receives other snapshots")?;
        let transfer = self.next_transfer.fetch_add(1, Ordering::Relaxed);
        // The extra slot is for the end marker.
        let (parts, input) = mpsc::channel(WINDOW_CHUNKS + 1);
        let receiver = Receiver {
            group,
            vote,
            meta,
            transfer,
            answers: answers.clone(),
            _permit: permit,
        };
        let task = leveret_host::spawn(receiver.run(frame.header, input)).abort_handle();
        transfers.insert(transfer, Receiving { parts, task });
        Ok(())
    }
}

impl Handler for RaftService {
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
        match inbound.purpose() {
            Purpose::Raft => Box::pin(self.serve_raft(inbound)),
            Purpose::Stream => Box::pin(self.serve_stream(inbound)),
            _ => Box::pin(std::future::ready(())),
        }
    }
}

/// An append stream from one peer to one group. Dropping it closes the input.
struct Streaming {
    number: u64,
    input: mpsc::Sender<(Header, AppendEntriesRequest<C>)>,
}

impl Streaming {
    fn begin(number: u64, group: &Group, answers: Answers) -> Streaming {
        // The sender has fewer in flight, so a full channel is its mistake.
        let (input, receiver) = mpsc::channel(WINDOW_REQUESTS + 1);
        let asked = Arc::new(Mutex::new(VecDeque::<Header>::new()));
        let requests = unfold(
            (receiver, Arc::clone(&asked)),
            |(mut receiver, asked)| async {
                let (header, request) = receiver.recv().await?;
                asked.lock().push_back(header);
                Some((request, (receiver, asked)))
            },
        );
        let mut results = group.append(requests.boxed());
        leveret_host::spawn(async move {
            while let Some(result) = results.next().await {
                let Some(header) = asked.lock().pop_front() else {
                    return;
                };
                let replied = match result {
                    Ok(result) => {
                        answers.answer(Lane::Urgent, &header, rpc::encode_appended(&result))
                    }
                    Err(fatal) => answers.fail(Lane::Urgent, &header, &fatal.to_string()),
                };
                if replied.is_err() {
                    // Replies are ordered, so send none after a dropped one.
                    return;
                }
            }
        });
        Streaming { number, input }
    }
}

/// An incoming snapshot. Dropping it aborts the transfer.
struct Receiving {
    parts: mpsc::Sender<(Header, Option<Bytes>)>,
    task: AbortHandle,
}

impl Drop for Receiving {
    fn drop(&mut self) {
        // An installation that openraft has begun continues.
        self.task.abort();
    }
}

/// Forwards a chunk or the end marker to its transfer.
fn part(transfers: &FxHashMap<u64, Receiving>, frame: &Frame) -> Result<(), String> {
    let (transfer, chunk) = rpc::decode_part(&frame.body).map_err(text)?;
    let receiving = transfers
        .get(&transfer)
        .ok_or("the chunk belongs to no running snapshot transfer")?;
    let chunk = (frame.header.kind == kind::CHUNK).then_some(chunk);
    let part = (frame.header, chunk);
    receiving
        .parts
        .try_send(part)
        .map_err(|_| "the transfer has ended".into())
}

struct Receiver {
    group: Group,
    vote: Vote,
    meta: SnapshotMeta,
    transfer: u64,
    answers: Answers,
    _permit: OwnedSemaphorePermit,
}

impl Receiver {
    async fn run(self, offer: Header, mut input: mpsc::Receiver<(Header, Option<Bytes>)>) {
        let mut sink = match self.group.sink().await {
            Ok(sink) => sink,
            Err(error) => return self.fail(&offer, &error),
        };
        let wanted = rpc::encode_part(self.transfer, sink.have());
        if self.answers.answer(Lane::Bulk, &offer, wanted).is_err() {
            // The sender never learns the transfer id, so it could not abort the transfer.
            return;
        }
        while let Some((header, chunk)) = input.recv().await {
            let Some(chunk) = chunk else {
                return self.install(&header, sink).await;
            };
            let put = blocking(move || {
                sink.chunk(chunk)?;
                Ok(sink)
            });
            sink = match put.await {
                Ok(sink) => sink,
                Err(error) => {
                    if error.kind() == io::ErrorKind::StorageFull {
                        tokio::time::sleep(DISK_FULL_DELAY).await;
                    }
                    return self.fail(&header, &error);
                }
            };
            let _ = self.answers.answer(Lane::Bulk, &header, Bytes::new());
        }
    }

    async fn install(&self, end: &Header, sink: Box<dyn SnapshotSink>) {
        let received = match blocking(move || sink.finish()).await {
            Ok(received) => received,
            Err(error) => return self.fail(end, &error),
        };
        let installed = self.group.install(self.vote, self.meta.clone(), received);
        match installed.await {
            Ok(response) => {
                let mut vote = Vec::new();
                put_vote(&mut vote, &response.vote);
                let _ = self.answers.answer(Lane::Bulk, end, vote);
            }
            Err(error) => self.fail(end, &error),
        }
    }

    fn fail(&self, header: &Header, error: &(dyn std::error::Error + Sync)) {
        tracing::warn!(
            group = header.group,
            %error,
            "cannot receive a snapshot; this replica lags until the leader's retry succeeds. If \
             this repeats, check the disk and the network"
        );
        let _ = self.answers.fail(Lane::Bulk, header, &error.to_string());
    }
}
