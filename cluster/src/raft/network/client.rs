//! The Raft RPC client: single requests, append streams and chunked snapshots.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, unfold};
use futures_util::{Stream, StreamExt};
use leveret_bytes::MemberId;

use openraft::OptionalSend;
use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tokio::time::{Instant, timeout};

use crate::ids::StreamId;
use crate::peers::{Answer, Link, RequestError};
use crate::raft::codec::{Malformed, Reader, take_vote};
use crate::raft::rpc::{self, kind};
use crate::raft::runtime::NodeRuntime;
use crate::raft::snapshot::{CHUNK_BYTES_MAX, SnapshotChunks, SnapshotHandle};
use crate::raft::types::{Snapshot, Vote, node_of};
use crate::timeouts::{HEARTBEAT_TIMEOUT, VOTE_TIMEOUT};
use crate::wire::hello::Purpose;
use crate::wire::sender::Lane;

use super::pipeline::Pipeline;
use super::window::{ByteWindow, Sent};
use super::{AppendResult, C, GroupNetwork, RpcError, WINDOW_CHUNKS, blocking};

/// How long an append to a disconnected member waits before it fails.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(100);
/// The smallest window of a snapshot, in chunks.
const WINDOW_CHUNKS_MIN: usize = 8;

/// The RPC client for one member of one group.
pub struct Client {
    pub(super) network: GroupNetwork,
    pub(super) target: MemberId,
    /// Appends are single requests in the urgent lane.
    pub(super) heartbeat: bool,
    /// The number of streams that timed out since the last prompt reply.
    pub(super) given_up: AtomicU32,
}

impl Client {
    fn link(&self, purpose: Purpose) -> Result<Link, RequestError> {
        self.network
            .shared
            .peers
            .link(node_of(self.target), purpose)
            .ok_or(RequestError::NotConnected)
    }

    pub(super) fn round_trip(&self) -> Duration {
        let mut timings = self.network.shared.peers.timings();
        timings
            .nodes
            .remove(&node_of(self.target))
            .unwrap_or_default()
            .round_trip
    }

    pub(super) fn error(&self, action: RPCTypes, error: RequestError) -> RpcError {
        let config = &self.network.shared.config;
        match error {
            RequestError::Broken | RequestError::Frame(_) => NetworkError::new(&error).into(),
            RequestError::TimedOut => Timeout {
                action,
                id: self.network.me,
                target: self.target,
                timeout: match action {
                    RPCTypes::AppendEntries => config.append,
                    RPCTypes::InstallSnapshot => config.chunk,
                    _ => config.short,
                },
            }
            .into(),
            // `Unreachable` makes openraft back off before it retries.
            RequestError::NotConnected | RequestError::Full | RequestError::Failed(_) => {
                Unreachable::new(&error).into()
            }
        }
    }

    /// One urgent request.
    async fn ask<T>(
        &self,
        (kind, action): (u8, RPCTypes),
        body: impl Into<crate::wire::frame::Body>,
        decode: impl FnOnce(&Bytes) -> Result<T, Malformed>,
    ) -> Result<T, RpcError> {
        let asked = async {
            let link = self.link(Purpose::Raft)?;
            let timeout = match kind {
                kind::VOTE => VOTE_TIMEOUT,
                _ if self.heartbeat => HEARTBEAT_TIMEOUT,
                _ => self.network.shared.config.short,
            };
            link.request(Lane::Urgent, kind, self.network.group, body, timeout)
                .await
        };
        let frame = asked.await.map_err(|error| self.error(action, error))?;
        decode(&frame.body).map_err(|error| NetworkError::new(&error).into())
    }

    async fn append_one(&self, request: AppendEntriesRequest<C>) -> Result<AppendResult, RpcError> {
        let body = rpc::encode_append(self.target, 0, &request);
        let about = (kind::APPEND_ONE, RPCTypes::AppendEntries);
        let decode = |body: &Bytes| rpc::decode_appended::<NodeRuntime>(body);
        Ok(self.ask(about, body, decode).await?.map_err(Into::into))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let SnapshotHandle::Outgoing(outgoing) = snapshot.snapshot else {
            return Err(Unreachable::from_string("this snapshot is not one to be sent").into());
        };
        let failed = |error| StreamingError::from(self.error(RPCTypes::InstallSnapshot, error));
        let read = |error: io::Error| StreamingError::from(NetworkError::new(&error));
        let answer = |error: Malformed| StreamingError::from(NetworkError::new(&error));
        let config = &self.network.shared.config;
        let link = self.link(Purpose::Stream).map_err(failed)?;
        let group = self.network.group;
        let offer = rpc::encode_snapshot(self.target, &vote, &snapshot.meta);
        let offered = link.begin(Lane::Bulk, kind::SNAPSHOT, group, offer);
        let taken_up = taken_up(link.clone(), group, offered.map_err(failed)?);
        // A separate task can still abort the transfer if the reply arrives after the caller has
        // stopped waiting.
        let answered = match timeout(config.chunk, leveret_host::spawn(taken_up)).await {
            Ok(answered) => answered.unwrap_or(Err(RequestError::Broken)),
            Err(_) => Err(RequestError::TimedOut),
        };
        let (mut abort, have) = answered.map_err(failed)?.map_err(answer)?;
        let transfer = abort.transfer;
        let source = Arc::clone(&outgoing.source);
        let opened = blocking(move || source.open(&have)).await;
        let mut chunks = opened.map_err(read)?;
        let (shared, mut owed) = (&self.network.shared, VecDeque::new());
        let mut window = shared
            .window_budget
            .window(WINDOW_CHUNKS_MIN * CHUNK_BYTES_MAX);
        loop {
            let (rest, chunk) = next_chunk(chunks).await.map_err(read)?;
            chunks = rest;
            let Some(chunk) = chunk else {
                break;
            };
            self.pace(chunk.len()).await;
            while owed.len() >= WINDOW_CHUNKS || window.is_full() {
                self.taken(&mut owed, &mut window).await.map_err(failed)?;
            }
            let sent = window.sent(chunk.len(), Instant::now());
            let body = rpc::encode_part(transfer, chunk);
            link.sender().room(Lane::Bulk).await;
            let answer = link.begin(Lane::Bulk, kind::CHUNK, group, body);
            owed.push_back((answer.map_err(failed)?, sent));
        }
        while !owed.is_empty() {
            self.taken(&mut owed, &mut window).await.map_err(failed)?;
        }
        let number = transfer.to_le_bytes().to_vec();
        let ended = link.request(Lane::Bulk, kind::END, group, number, config.install);
        let frame = ended.await.map_err(failed)?;
        abort.link = None;
        let vote = take_vote(&mut Reader::new(&frame.body)).map_err(answer)?;
        Ok(SnapshotResponse::new(vote))
    }

    /// Waits for the acknowledgement of the oldest chunk.
    async fn taken(
        &self,
        owed: &mut VecDeque<(Answer, Sent)>,
        window: &mut ByteWindow<'_>,
    ) -> Result<(), RequestError> {
        let Some((answer, sent)) = owed.pop_front() else {
            return Ok(());
        };
        let answered = timeout(self.network.shared.config.chunk, answer).await;
        window.answered(&sent, Instant::now(), || self.round_trip());
        answered.unwrap_or(Err(RequestError::TimedOut)).map(drop)
    }

    /// Waits until `bytes` more may be sent.
    async fn pace(&self, bytes: usize) {
        let rate = self.network.shared.config.snapshot_bytes_per_second.max(1);
        let takes = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let due = {
            let mut next = self.network.shared.next_chunk.lock();
            let due = (*next).max(Instant::now());
            *next = due + takes;
            due
        };
        tokio::time::sleep_until(due).await;
    }
}

/// Aborts an unfinished transfer on the receiver when dropped.
struct AbortOnDrop {
    link: Option<Link>,
    group: u16,
    transfer: u64,
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        if let Some(link) = &self.link {
            let number = self.transfer.to_le_bytes().to_vec();
            // Use the urgent lane, because chunks may fill the bulk lane. A closed connection
            // aborts the transfer too.
            let _ = link.push(Lane::Urgent, kind::ABORT, self.group, number);
        }
    }
}

/// Awaits the reply to a snapshot offer: the transfer id and the data that the receiver has.
async fn taken_up(
    link: Link,
    group: u16,
    offered: Answer,
) -> Result<Result<(AbortOnDrop, Bytes), Malformed>, RequestError> {
    let wanted = offered.await?.body;
    let begun = |(transfer, have)| {
        let link = Some(link);
        let abort = AbortOnDrop {
            link,
            group,
            transfer,
        };
        (abort, have)
    };
    Ok(rpc::decode_part(&wanted).map(begun))
}

async fn next_chunk(
    mut chunks: Box<dyn SnapshotChunks>,
) -> io::Result<(Box<dyn SnapshotChunks>, Option<Bytes>)> {
    blocking(move || {
        let chunk = chunks.next_chunk()?;
        Ok((chunks, chunk))
    })
    .await
}

impl RaftNetworkV2<C> for Client {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult, RpcError> {
        self.append_one(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.heartbeat {
                let client = &*self;
                let answers = input.then(move |request| client.append_one(request));
                return Ok(answers.boxed());
            }
            if self.link(Purpose::Raft).is_err() {
                // openraft would retry at once, about twenty times, before backing off.
                tokio::time::sleep(UNREACHABLE_PAUSE).await;
            }
            let link = self
                .link(Purpose::Raft)
                .map_err(|error| self.error(RPCTypes::AppendEntries, error))?;
            let number = 1 + self.network.shared.streams.fetch_add(1, Ordering::Relaxed);
            let pipeline = Pipeline::new(self, link, StreamId(number), input);
            let answers = unfold(Some(pipeline), |pipeline| async move {
                let mut pipeline = pipeline?;
                let item = pipeline.next().await?;
                let goes_on = matches!(item, Ok(Ok(_)));
                Some((item, goes_on.then_some(pipeline)))
            });
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RpcError> {
        let body = rpc::encode_vote(self.target, &request);
        let about = (kind::VOTE, RPCTypes::Vote);
        self.ask(about, body, |body| rpc::decode_voted(body)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RpcError> {
        let body = rpc::encode_vote(self.target, &request);
        let about = (kind::PRE_VOTE, RPCTypes::Vote);
        self.ask(about, body, |body| rpc::decode_voted(body)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let sent = async {
            if self.link(Purpose::Stream).is_ok() {
                return self.send_snapshot(vote, snapshot).await;
            }
            // openraft copies the group's whole state for each attempt, so delay the failure until
            // the node reconnects.
            drop(snapshot);
            while self.link(Purpose::Stream).is_err() {
                tokio::time::sleep(UNREACHABLE_PAUSE).await;
            }
            let away = self.error(RPCTypes::InstallSnapshot, RequestError::NotConnected);
            Err(StreamingError::from(away))
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = sent => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RpcError> {
        // Every voter gets this request, so none stays spare and the successor gets all entries.
        self.network.quorum.late(self.target);
        let body = rpc::encode_transfer(self.target, &request);
        let about = (kind::TRANSFER, RPCTypes::TransferLeader);
        self.ask(about, body, |body| rpc::decode_transferred(body))
            .await
    }

    fn backoff(&self) -> Option<Backoff> {
        // A reconnect does not interrupt the backoff, so keep it short.
        let waits = std::iter::successors(Some(10u64), |wait| Some((wait * 2).min(200)));
        Some(Backoff::new(waits.map(Duration::from_millis)))
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use leveret_bytes::{GroupId, NodeId};
    use openraft::errors::{Fatal, RaftError};
    use tokio::net::TcpListener;
    use tokio::sync::Semaphore;

    use super::super::service::{ANSWER_TIMEOUT, ANSWERING_MAX};
    use super::super::{Network, NetworkConfig, RaftService};
    use super::*;
    use crate::METADATA_GROUP;
    use crate::name::NodeAddress;
    use crate::peers::{Handlers, Me, Peer, Peers, PeersConfig};
    use crate::raft::group::{Appended, Asked, Inbound};
    use crate::raft::snapshot::{MemorySink, Outgoing, Sending, SnapshotSink, memory_source};
    use crate::raft::types::{SnapshotMeta, StoredMembership, Term, member_id};
    use crate::wire::hello::Cookie;

    /// A member that counts appends and snapshot offers, and replies only when permitted.
    struct Slow {
        group: GroupId,
        asked: Arc<Semaphore>,
        may_answer: Arc<Semaphore>,
    }

    impl Inbound<NodeRuntime> for Slow {
        fn group(&self) -> GroupId {
            self.group
        }

        fn member(&self) -> MemberId {
            member_id(NodeId(2), 0)
        }

        fn append(
            &self,
            requests: BoxStream<'static, AppendEntriesRequest<C>>,
        ) -> Appended<NodeRuntime> {
            let (asked, may_answer) = (Arc::clone(&self.asked), Arc::clone(&self.may_answer));
            let answers = requests.map(move |request| {
                asked.add_permits(1);
                let may_answer = Arc::clone(&may_answer);
                async move {
                    let _may = may_answer.acquire().await;
                    let last = request.entries.last().map(|entry| entry.log_id);
                    Ok(Ok(last.or(request.prev_log_id)))
                }
            });
            answers.buffered(64).boxed()
        }

        fn vote(&self, _: VoteRequest<C>) -> Asked<VoteResponse<C>, RaftError<C>> {
            Box::pin(pending())
        }

        fn pre_vote(&self, _: VoteRequest<C>) -> Asked<VoteResponse<C>, RaftError<C>> {
            Box::pin(pending())
        }

        fn transfer_leader(
            &self,
            _: TransferLeaderRequest<C>,
        ) -> Asked<TransferLeaderResponse<C>, Fatal<C>> {
            Box::pin(pending())
        }

        fn sink(&self) -> Asked<Box<dyn SnapshotSink>, Fatal<C>> {
            self.asked.add_permits(1);
            let may_answer = Arc::clone(&self.may_answer);
            Box::pin(async move {
                let _may = may_answer.acquire().await;
                Ok(Box::new(MemorySink::default()) as Box<dyn SnapshotSink>)
            })
        }

        fn install(
            &self,
            vote: Vote,
            _: SnapshotMeta,
            _: Box<dyn std::any::Any + Send>,
        ) -> Asked<SnapshotResponse<C>, Fatal<C>> {
            Box::pin(ready(Ok(SnapshotResponse::new(vote))))
        }
    }

    /// Two nodes; the second one has this service.
    async fn two(service: Arc<RaftService>) -> Vec<Peers> {
        let mut nodes = Vec::new();
        for node in [1, 2].map(NodeId) {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let port = listener.local_addr().expect("an address").port();
            let address = format!("n{node}@127.0.0.1:{port}");
            let address = NodeAddress::parse(&address, port).expect("an address");
            let me = Me {
                cluster: [1; 16],
                node,
                disk_id: node.0,
                boot: node.0,
                name: address.name.clone(),
            };
            let handlers = Handlers {
                raft: service.clone(),
                stream: service.clone(),
                ..Handlers::default()
            };
            let peers = Peers::new(PeersConfig::new(me, Cookie::new("a secret")), handlers);
            peers.listen(listener);
            let peer = Peer {
                node,
                disk_id: None,
                address,
            };
            nodes.push((peers, peer));
        }
        let all: Vec<Peer> = nodes.iter().map(|(_, peer)| peer.clone()).collect();
        let nodes: Vec<Peers> = nodes.into_iter().map(|(peers, _)| peers).collect();
        for peers in &nodes {
            peers.set_peers(all.clone());
        }
        nodes
    }

    fn snapshot() -> Snapshot {
        Snapshot {
            meta: SnapshotMeta {
                last_log_id: None,
                last_membership: StoredMembership::default(),
            },
            snapshot: SnapshotHandle::Outgoing(Outgoing {
                source: memory_source(Bytes::from_static(b"a state")),
                _sending: Arc::new(Sending::default()).hold(1),
            }),
        }
    }

    #[tokio::test]
    async fn snapshot_cancelled_during_offer_frees_its_slot() {
        let (asked, may_answer) = (Arc::new(Semaphore::new(0)), Arc::new(Semaphore::new(0)));
        let service = Arc::new(RaftService::new());
        service.add(Arc::new(Slow {
            group: METADATA_GROUP,
            asked: Arc::clone(&asked),
            may_answer: Arc::clone(&may_answer),
        }));
        let nodes = two(service).await;
        let one = nodes[0].clone();
        while one.link(NodeId(2), Purpose::Stream).is_none() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let network = Network::new(one, NetworkConfig::default());
        let mut client = network
            .group(GroupId(0), member_id(NodeId(1), 0))
            .client(member_id(NodeId(2), 0), false);
        let (vote, option) = (
            Vote::new_committed(Term(3), MemberId(1)),
            RPCOption::new(Duration::ZERO),
        );
        for _ in 0..2 {
            let asked = Arc::clone(&asked);
            let closed = async move {
                asked.acquire().await.expect("open").forget();
                ReplicationClosed::new("another node leads")
            };
            let sent = client.full_snapshot(vote, snapshot(), closed, option.clone());
            assert!(matches!(sent.await, Err(StreamingError::Closed(_))));
        }
        may_answer.add_permits(1);
        let sent = async {
            while let Err(error) = client
                .full_snapshot(vote, snapshot(), pending(), option.clone())
                .await
            {
                println!("{error}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let sent = timeout(Duration::from_secs(10), sent).await;
        assert!(sent.is_ok(), "the places are taken");
        for peers in nodes {
            peers.stop().await;
        }
    }

    /// openraft builds another snapshot as soon as one fails.
    #[tokio::test]
    async fn snapshot_to_disconnected_node_fails_only_after_reconnect() {
        let nodes = two(Arc::new(RaftService::new())).await;
        let is_there = || nodes[0].link(NodeId(2), Purpose::Stream).is_some();
        // The runtime has no other thread, so nobody has dialled yet.
        assert!(!is_there());
        let network = Network::new(nodes[0].clone(), NetworkConfig::default());
        let mut client = network
            .group(GroupId(0), member_id(NodeId(1), 0))
            .client(member_id(NodeId(2), 0), false);
        let (vote, option) = (
            Vote::new_committed(Term(3), MemberId(1)),
            RPCOption::new(Duration::ZERO),
        );
        let sent = client.full_snapshot(vote, snapshot(), pending(), option);
        assert!(sent.await.is_err());
        assert!(is_there(), "it was not waited for");
        for peers in nodes {
            peers.stop().await;
        }
    }

    /// Regression: after some minutes with a full disk, a node stopped voting in every group.
    #[tokio::test]
    async fn stalled_group_releases_request_slots() {
        let service = Arc::new(RaftService::new());
        service.add(Arc::new(Slow {
            group: GroupId(256),
            asked: Arc::new(Semaphore::new(0)),
            may_answer: Arc::new(Semaphore::new(0)),
        }));
        let nodes = two(service).await;
        while nodes[0].link(NodeId(2), Purpose::Raft).is_none() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let link = nodes[0]
            .link(NodeId(2), Purpose::Raft)
            .expect("a connection");
        let vote = VoteRequest::<C>::new(Vote::new(Term(3), MemberId(1)), None);
        let vote = rpc::encode_vote(member_id(NodeId(2), 0), &vote);
        for _ in 0..ANSWERING_MAX {
            let asked = link.begin(Lane::Urgent, kind::PRE_VOTE, 256, vote.clone());
            drop(asked.expect("room"));
        }
        let refusal = async || {
            let asked = link.begin(Lane::Urgent, 99, 256, Bytes::new());
            let answer = asked.expect("room").await;
            answer.expect_err("no such request").to_string()
        };
        assert_eq!(refusal().await, "too many requests at once");
        tokio::time::pause();
        tokio::time::advance(ANSWER_TIMEOUT).await;
        tokio::time::resume();
        let answered = async { while refusal().await != "unknown request 99" {} };
        let answered = timeout(Duration::from_secs(10), answered).await;
        assert!(answered.is_ok(), "the places are taken");
        for peers in nodes {
            peers.stop().await;
        }
    }

    #[tokio::test]
    async fn queue_snapshots_do_not_block_metadata_snapshot() {
        let asked = Arc::new(Semaphore::new(0));
        let service = Arc::new(RaftService::new());
        for (group, answers) in [(METADATA_GROUP, 1), (GroupId(256), 0), (GroupId(257), 0)] {
            service.add(Arc::new(Slow {
                group,
                asked: Arc::clone(&asked),
                may_answer: Arc::new(Semaphore::new(answers)),
            }));
        }
        let nodes = two(service).await;
        let one = nodes[0].clone();
        while one.link(NodeId(2), Purpose::Stream).is_none() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let network = Network::new(one, NetworkConfig::default());
        let send = async |group| {
            let mut client = network
                .group(group, member_id(NodeId(1), 0))
                .client(member_id(NodeId(2), 0), false);
            let (vote, option) = (
                Vote::new_committed(Term(3), MemberId(1)),
                RPCOption::new(Duration::ZERO),
            );
            client
                .full_snapshot(vote, snapshot(), pending(), option)
                .await
        };
        let metadata = async {
            let _both = asked.acquire_many(2).await;
            send(METADATA_GROUP).await
        };
        let sent = tokio::select! {
            sent = metadata => sent,
            _ = send(GroupId(256)) => panic!("nobody has answered"),
            _ = send(GroupId(257)) => panic!("nobody has answered"),
        };
        assert!(sent.is_ok(), "the metadata were refused");
        for peers in nodes {
            peers.stop().await;
        }
    }
}
