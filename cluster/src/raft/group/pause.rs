//! Paused replication: the leader sends a *paused* member heartbeats, but no entries or snapshots.
//!
//! To Raft this is a network that loses the member's appends, so no safety rule changes. The member
//! keeps its log and its vote, and the leader purges its own log as it does when a member is down.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{BoxStream, Stream, StreamExt};
use leveret_bytes::MemberId;
use litemap::LiteMap;
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::rt::{AsyncRuntime, Select2};
use parking_lot::Mutex;

use super::{BoxFuture, GroupError, RaftGroup};
use crate::raft::snapshot::{SnapshotChunks, SnapshotHandle, SnapshotSource};
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::{Snapshot, Types, Vote};

/// Interval at which a replication task checks whether its member was paused or resumed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval and number of the checks for a purge, which openraft delays while it sends the entries.
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const PURGE_POLLS: u32 = 50;

/// The paused members of one group.
#[derive(Default)]
pub(super) struct Pauses {
    /// `members` is not empty. Replication reads this for each reply.
    any: AtomicBool,
    /// Each paused member, and the size limit of one snapshot that it may be sent all the same.
    members: Mutex<LiteMap<MemberId, Option<u64>>>,
}

impl Pauses {
    pub(super) fn has(&self, member: MemberId) -> bool {
        self.any.load(Ordering::Acquire) && self.members.lock().contains_key(&member)
    }

    fn withholds_snapshots(&self, member: MemberId) -> bool {
        self.members.lock().get(&member) == Some(&None)
    }

    fn take_allowance(&self, member: MemberId) -> Option<u64> {
        self.members.lock().get_mut(&member)?.take()
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Pauses replication to these members, and resumes it to all others. It has an effect whenever
    /// this member leads. The caller must leave a majority unpaused, or the group commits nothing.
    pub fn set_paused(&self, paused: &BTreeSet<MemberId>) {
        let mut members = self.pauses.members.lock();
        members.retain(|member, _| paused.contains(member));
        for member in paused {
            members.entry(*member).or_default();
        }
        self.pauses.any.store(!paused.is_empty(), Ordering::Release);
    }

    /// The members to which replication is paused.
    pub fn paused(&self) -> BTreeSet<MemberId> {
        self.pauses.members.lock().keys().copied().collect()
    }

    /// Lets one snapshot through to a paused member, unless more than `bytes_max` of it would have
    /// to be sent. Raft sends a snapshot only after [`Self::compact_log`].
    pub fn allow_snapshot(&self, member: MemberId, bytes_max: u64) {
        if let Some(allowance) = self.pauses.members.lock().get_mut(&member) {
            *allowance = Some(bytes_max);
        }
    }

    /// Writes a checkpoint and purges all entries that it covers, whatever
    /// [`super::GroupConfig::log_keep_bytes`] is. Waits up to a second for the purge.
    ///
    /// # Errors
    /// The checkpoint could not be written, or the group has stopped.
    pub async fn compact_log(&self) -> Result<(), GroupError> {
        leveret_host::reached("a paused replica compacts its log");
        self.checkpoint().await?;
        for _ in 0..PURGE_POLLS {
            let point = self.purge_keeping(0).await?;
            if self.log.with_index(|index| index.purged()) >= point {
                break;
            }
            R::sleep(PURGE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Compacts the log although replication waits at the unreadable entry `index`. The members
    /// that lack the entry are paused meanwhile, because openraft purges nothing that it is
    /// sending.
    ///
    /// # Errors
    /// As for [`Self::compact_log`].
    pub async fn purge_for_snapshot(&self, index: u64) -> Result<(), GroupError> {
        leveret_host::reached("a leader purges its log to send a snapshot");
        let (figures, paused) = (self.figures(), self.paused());
        let lags = figures.lags.iter();
        let behind = lags.filter(|(_, lag)| figures.last_log_index.saturating_sub(*lag) < index);
        let behind: BTreeSet<MemberId> = behind.map(|(member, _)| *member).collect();
        self.set_paused(&(&paused | &behind));
        let compacted = self.compact_log().await;
        self.set_paused(&(&self.paused() - &(&behind - &paused)));
        compacted
    }
}

/// A network factory whose clients obey [`Pauses`].
pub(super) struct PausingNetwork<R, N> {
    inner: N,
    pauses: Arc<Pauses>,
    runtime: PhantomData<fn() -> R>,
}

impl<R, N> PausingNetwork<R, N> {
    pub(super) fn new(inner: N, pauses: Arc<Pauses>) -> Self {
        let runtime = PhantomData;
        PausingNetwork {
            inner,
            pauses,
            runtime,
        }
    }

    fn client<T>(&self, inner: T, target: MemberId) -> PausingClient<R, T> {
        PausingClient {
            inner,
            target,
            pauses: Arc::clone(&self.pauses),
            runtime: PhantomData,
        }
    }
}

impl<R, N> RaftNetworkFactory<Types<R>> for PausingNetwork<R, N>
where
    R: AsyncRuntime,
    N: RaftNetworkFactory<Types<R>>,
    N::Network: NetSnapshot<Types<R>, SnapshotData = SnapshotHandle>,
{
    type Network = PausingClient<R, N::Network>;

    async fn new_client(&mut self, target: MemberId, node: &()) -> Self::Network {
        let inner = self.inner.new_client(target, node).await;
        self.client(inner, target)
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &()) -> Self::Network {
        let inner = self.inner.new_heartbeat_client(target, node).await;
        let mut client = self.client(inner, target);
        // Heartbeats are never paused.
        client.pauses = Arc::default();
        client
    }

    async fn new_snapshot_client(&mut self, target: MemberId, node: &()) -> Self::Network {
        let inner = self.inner.new_snapshot_client(target, node).await;
        self.client(inner, target)
    }
}

/// The client for one member.
pub(super) struct PausingClient<R, T> {
    inner: T,
    target: MemberId,
    pauses: Arc<Pauses>,
    runtime: PhantomData<fn() -> R>,
}

type Failure<R> = RPCError<Types<R>>;
type Replies<'s, R> = BoxStream<'s, Result<AppendResult<Types<R>>, Failure<R>>>;

fn paused<R: AsyncRuntime>() -> Unreachable<Types<R>> {
    Unreachable::from_string("replication to this member is paused")
}

async fn until<R: AsyncRuntime>(condition: impl Fn() -> bool) {
    while !condition() {
        R::sleep(POLL_INTERVAL).await;
    }
}

impl<R: AsyncRuntime, T: NetStreamAppend<Types<R>>> NetStreamAppend<Types<R>>
    for PausingClient<R, T>
{
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Replies<'s, R>, Failure<R>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types<R>>> + OptionalSend + Unpin + 'static,
    {
        let (inner, pauses, target) = (&mut self.inner, &*self.pauses, self.target);
        Box::pin(async move {
            if pauses.has(target) {
                // The error lets openraft purge its log. It retries at once, hence the delay.
                R::sleep(POLL_INTERVAL).await;
                return Err(paused::<R>().into());
            }
            let replies = inner.stream_append(input, option).await?;
            let replies = replies.map(move |reply| match reply {
                Ok(Ok(_)) if pauses.has(target) => Err(paused::<R>().into()),
                reply => reply,
            });
            Ok(replies.boxed())
        })
    }
}

impl<R, T> NetSnapshot<Types<R>> for PausingClient<R, T>
where
    R: AsyncRuntime,
    T: NetSnapshot<Types<R>, SnapshotData = SnapshotHandle>,
{
    type SnapshotData = SnapshotHandle;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        mut snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types<R>>, StreamingError<Types<R>>> {
        let (inner, pauses, target) = (&mut self.inner, &*self.pauses, self.target);
        if let Some(bytes_max) = pauses.take_allowance(target) {
            if let SnapshotHandle::Outgoing(outgoing) = &mut snapshot.snapshot {
                let source = Arc::clone(&outgoing.source);
                outgoing.source = Arc::new(LimitedSource { source, bytes_max });
            }
            return inner.full_snapshot(vote, snapshot, cancel, option).await;
        }
        if pauses.has(target) {
            // A snapshot pins the log and its messages. openraft takes a new one after the error.
            drop(snapshot);
            let resumed = until::<R>(move || !pauses.withholds_snapshots(target));
            return match R::select2(cancel, resumed).await {
                Select2::First(closed) => Err(closed.into()),
                Select2::Second(()) => Err(paused::<R>().into()),
            };
        }
        let sent = inner.full_snapshot(vote, snapshot, cancel, option);
        match R::select2(sent, until::<R>(move || pauses.has(target))).await {
            Select2::First(result) => result,
            Select2::Second(()) => Err(paused::<R>().into()),
        }
    }
}

impl<R: AsyncRuntime, T: NetVote<Types<R>>> NetVote<Types<R>> for PausingClient<R, T> {
    async fn vote(
        &mut self,
        request: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, Failure<R>> {
        self.inner.vote(request, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types<R>>, Failure<R>> {
        self.inner.pre_vote(request, option).await
    }
}

impl<R: AsyncRuntime, T: NetTransferLeader<Types<R>>> NetTransferLeader<Types<R>>
    for PausingClient<R, T>
{
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types<R>>, Failure<R>> {
        self.inner.transfer_leader(request, option).await
    }
}

impl<R: AsyncRuntime, T: NetBackoff<Types<R>>> NetBackoff<Types<R>> for PausingClient<R, T> {
    fn backoff(&self) -> Option<Backoff> {
        self.inner.backoff()
    }
}

/// A snapshot that is sent whole or not at all: it does not open if the receiver lacks more than
/// `bytes_max` of it.
struct LimitedSource {
    source: Arc<dyn SnapshotSource>,
    bytes_max: u64,
}

impl SnapshotSource for LimitedSource {
    fn open(&self, have: &[u8]) -> io::Result<Box<dyn SnapshotChunks>> {
        let (mut trial, mut bytes) = (self.source.open(have)?, 0);
        while let Some(chunk) = trial.next_chunk()? {
            bytes += chunk.len() as u64;
            if bytes > self.bytes_max {
                return Err(io::Error::other("the snapshot exceeds the member's limit"));
            }
        }
        self.source.open(have)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::snapshot::memory_source;

    #[test]
    fn snapshot_over_the_limit_does_not_open() {
        let limited = |bytes_max| LimitedSource {
            source: memory_source(Bytes::from_static(b"0123456789")),
            bytes_max,
        };
        assert!(limited(9).open(&[]).is_err());
        let mut chunks = limited(10).open(&[]).expect("it fits");
        let first = chunks.next_chunk().expect("readable");
        assert_eq!(first.as_deref(), Some(&b"0123456789"[..]));
    }
}
