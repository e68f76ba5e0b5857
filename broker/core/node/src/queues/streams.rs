//! Requests to a stream's leader, local or replicated, and the operators' blocking form of them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, Location};
use leveret_cluster::Notify;
use leveret_queue::{
    COUNTED_OFFSETS_MAX, ConsumerSpec, MemberLink, REFERENCE_BYTES_MAX, Run, Seq, StreamAnswer,
    StreamQuery, StreamStats, StreamTracking,
};
use leveret_replication::Reply;
use leveret_topology::QueueInfo;

use super::handle::GroupHandle;
use super::requests::REQUEST_TIMEOUT;
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::{Base, Queues, Subscription};

/// How often a blocking request checks for its answer.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The digest by which a stream knows a consumer group.
pub(crate) fn group_digest(name: &str) -> [u64; 2] {
    super::dedup::digest(b'G', name.as_bytes()).0
}

/// Sends a query to a stream. `reply` gets the answer.
pub(crate) fn query(
    queues: &Queues,
    stream: &QueueInfo,
    query: &StreamQuery,
    reply: &Arc<PendingReply>,
) {
    let (id, now_ms) = (stream.id, queues.base.now_ms());
    match queues.group_handle(stream.group) {
        Some(GroupHandle::Replicated(group)) => group.session().query_stream(id, query, reply),
        Some(GroupHandle::Local(_, group)) => {
            let (answer, follow_up) = group.with(|machine, store, effects| {
                machine.query_stream(id, query, now_ms, store, effects)
            });
            queues.run_follow_up(follow_up, now_ms);
            if query.awaits_commit() {
                DurableAnswer::send(&queues.base, answer, reply)
            } else {
                reply.complete_query(answer)
            }
        }
        None => reply.complete_query(StreamAnswer::NoStream),
    }
}

/// The number of a stream's newest message, if this node has a replica.
pub(crate) fn last_seq(queues: &Queues, stream: &QueueInfo) -> Option<u64> {
    let id = stream.id;
    match queues.group_handle(queues.group_of(id, stream.group))? {
        GroupHandle::Replicated(group) => group.replica().last_seq(id),
        GroupHandle::Local(_, group) => group.with_machine(|machine| machine.last_seq(id)),
    }
}

/// Like [`super::subscription::attach`], for a member of a consumer group.
pub(crate) fn attach_member(
    queues: &Queues,
    stream: &QueueInfo,
    spec: ConsumerSpec,
    member: Arc<dyn MemberLink>,
    reply: &Arc<PendingReply>,
) -> Option<Answer> {
    let (id, now_ms) = (stream.id, queues.base.now_ms());
    let slot = match queues.group_handle(stream.group) {
        Some(GroupHandle::Replicated(group)) => {
            group.track_orphan(reply);
            group.session().attach_member(id, spec, member, reply);
            return None;
        }
        Some(GroupHandle::Local(_, group)) => group.with_machine(|machine| {
            if !machine.admits_member(id, &member.membership()) {
                return None;
            }
            let slot = machine.consume(id, spec, now_ms);
            slot.inspect(|slot| machine.join_group(id, *slot, member))
        }),
        None => None,
    };
    Some(Answer::Attached(slot))
}

/// A stream's group, and the run in this node's journal that has its committed message `seq`.
/// A paused stream has none.
pub(crate) fn local_run(queues: &Queues, stream: &QueueInfo, seq: Seq) -> Option<(GroupId, Run)> {
    if queues.base.topology().queue_by_id(stream.id)?.is_paused() {
        return None;
    }
    let (id, group_id) = (stream.id, queues.group_of(stream.id, stream.group));
    let run = match queues.group_handle(group_id)? {
        GroupHandle::Replicated(group) => group.replica().run_after(id, seq),
        GroupHandle::Local(_, group) => group.with_machine(|machine| machine.readable_run(id, seq)),
    }?;
    ((run.first..run.end()).contains(&seq) && run.location.is_journaled())
        .then_some((group_id, run))
}

/// Whether the leader cannot have replaced a reader's member of its consumer group unnoticed.
pub(crate) fn has_lease(queues: &Queues, reader: &Subscription, now_ms: u64) -> bool {
    match queues.group_handle(queues.group_of_consumer(&reader.queue, reader.slot)) {
        Some(GroupHandle::Replicated(group)) => group.session().has_lease(now_ms),
        _ => true,
    }
}

/// Reports that a reader needs no delivery of these messages. The report may be lost or repeated.
pub(crate) fn skip_replayed(queues: &Queues, reader: &Subscription, seqs: Range<Seq>, now_ms: u64) {
    match queues.group_handle(reader.queue.group) {
        Some(GroupHandle::Replicated(group)) => group.session().skip_replayed(reader.slot, seqs),
        Some(GroupHandle::Local(_, group)) => {
            let ((), follow_up) = group.with(|machine, store, effects| {
                machine.skip_replayed(reader.queue.id, reader.slot, seqs, now_ms, store, effects);
            });
            queues.run_follow_up(follow_up, now_ms);
        }
        None => {}
    }
}

/// Reports that a deactivating member of a consumer group has stopped reading.
pub(crate) fn end_deactivation(queues: &Queues, member: &Subscription, now_ms: u64) {
    match queues.group_handle(member.queue.group) {
        Some(GroupHandle::Replicated(group)) => group.session().end_deactivation(member.slot),
        Some(GroupHandle::Local(_, group)) => {
            let ((), follow_up) = group.with(|machine, store, effects| {
                machine.end_deactivation(member.queue.id, member.slot, now_ms, store, effects);
            });
            queues.run_follow_up(follow_up, now_ms);
        }
        None => {}
    }
}

/// An answer of a standalone node that waits for the journal. A publisher would otherwise skip the
/// ids of messages that a crash then loses.
struct DurableAnswer {
    base: std::sync::Weak<Base>,
    /// The journal's end after the query.
    end: Location,
    answer: StreamAnswer,
    reply: Arc<PendingReply>,
}

impl DurableAnswer {
    fn send(base: &Arc<Base>, answer: StreamAnswer, reply: &Arc<PendingReply>) {
        let end = base.store().journal().end();
        if base.durable() >= end {
            return reply.complete_query(answer);
        }
        let waiting = Arc::new(DurableAnswer {
            base: Arc::downgrade(base),
            end,
            answer,
            reply: Arc::clone(reply),
        });
        base.store().journal().request_sync();
        base.wait_durable(Location(end.0 - 1), waiting.clone());
        waiting.notify();
    }
}

impl Notify for DurableAnswer {
    fn notify(&self) {
        // A journal that has failed notifies too.
        if self
            .base
            .upgrade()
            .is_some_and(|base| base.durable() >= self.end)
        {
            self.reply.complete_query(self.answer.clone());
        }
    }
}

/// The reason why a request of [`StreamAdmin`] has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The queue is deleted, or is not a stream.
    #[error("the stream does not exist")]
    NotFound,
    /// The request has timed out. A change may still take effect.
    #[error("the stream's leader did not answer in time")]
    Unavailable,
    /// The reference is too long.
    #[error("a reference may have at most 255 bytes")]
    InvalidReference,
    /// The stream has no space for a new reference.
    #[error("the stream has too many stored offsets or publisher sequences for a new name")]
    TooManyReferences,
}

/// An operator's requests to one stream. They block, so runtime threads must not call them. A change
/// returns when it is committed.
#[derive(Clone, Copy)]
pub struct StreamAdmin<'a> {
    queues: &'a Queues,
    stream: &'a QueueInfo,
}

impl std::fmt::Debug for StreamAdmin<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StreamAdmin({})", self.stream.name)
    }
}

impl<'a> StreamAdmin<'a> {
    /// Addresses a stream through this node.
    pub fn new(queues: &'a Queues, stream: &'a QueueInfo) -> Self {
        StreamAdmin { queues, stream }
    }

    /// The offsets of several streams, in the same order. All leaders are asked at once. A stream
    /// whose leader has not answered within `timeout` has `None`.
    pub fn stats_of(
        queues: &Queues,
        streams: &[Arc<QueueInfo>],
        timeout: Duration,
    ) -> Vec<Option<StreamStats>> {
        let deadline = leveret_host::now() + timeout;
        let replies = Vec::from_iter(
            streams
                .iter()
                .map(|stream| StreamAdmin::new(queues, stream).send(&StreamQuery::Stats)),
        );
        let stats = replies
            .into_iter()
            .map(|reply| match await_answer(&reply, deadline) {
                Ok(StreamAnswer::Stats(stats)) => Some(stats),
                _ => None,
            });
        stats.collect()
    }

    /// The number of messages from each of `offsets` on, in the stream that has these `stats`. A
    /// number is `None` if it depends on the stream's gaps, and the leader has not counted it by
    /// `deadline`.
    pub fn messages_from(
        &self,
        stats: &StreamStats,
        offsets: &[u64],
        deadline: std::time::Instant,
    ) -> Vec<Option<u64>> {
        let mut counts = Vec::from_iter(offsets.iter().map(|offset| stats.messages_from(*offset)));
        let unknown = counts.iter_mut().zip(offsets);
        let mut unknown = Vec::from_iter(unknown.filter(|(count, _)| count.is_none()));
        // One query at a time leaves the group's lock to its clients in between.
        for part in unknown.chunks_mut(COUNTED_OFFSETS_MAX) {
            let query = StreamQuery::CountFrom(part.iter().map(|(_, offset)| **offset).collect());
            let answer = await_answer(&self.send(&query), deadline);
            let Ok(StreamAnswer::Counts(counted)) = answer else {
                break;
            };
            for ((count, _), messages) in part.iter_mut().zip(counted) {
                **count = Some(messages);
            }
        }
        counts
    }

    /// The stream's offsets.
    pub fn stats(&self) -> Result<StreamStats, StreamError> {
        match self.ask(&StreamQuery::Stats)? {
            StreamAnswer::Stats(stats) => Ok(stats),
            _ => Err(StreamError::Unavailable),
        }
    }

    /// All stored offsets and publisher sequences, sorted by reference.
    pub fn tracking(&self) -> Result<StreamTracking, StreamError> {
        let StreamAnswer::Tracking(mut all) = self.ask(&StreamQuery::Tracking)? else {
            return Err(StreamError::Unavailable);
        };
        all.offsets.sort_unstable();
        all.sequences.sort_unstable();
        Ok(*all)
    }

    /// Stores an offset.
    pub fn store_offset(&self, reference: &str, offset: u64) -> Result<(), StreamError> {
        self.write(&StreamQuery::StoreOffset(
            checked(reference)?.into(),
            offset,
        ))
    }

    /// Removes a stored offset. Returns whether there was one.
    pub fn delete_offset(&self, reference: &str) -> Result<bool, StreamError> {
        Ok(
            self.ask(&StreamQuery::DeleteOffset(checked(reference)?.into()))?
                != StreamAnswer::Number(None),
        )
    }

    /// Makes the stream drop a publisher's ids up to `id` as duplicates.
    pub fn raise_sequence(&self, reference: &str, id: u64) -> Result<(), StreamError> {
        self.write(&StreamQuery::RaiseSequence(checked(reference)?.into(), id))
    }

    /// Activates the next member of a consumer group without waiting for the previous one's
    /// deactivation. Returns whether the group exists.
    pub fn activate_consumer(&self, group: &str) -> Result<bool, StreamError> {
        Ok(self.ask(&StreamQuery::Activate(group_digest(group)))? == StreamAnswer::Found(true))
    }

    fn write(&self, request: &StreamQuery) -> Result<(), StreamError> {
        match self.ask(request)? {
            StreamAnswer::Found(false) => Err(StreamError::TooManyReferences),
            _ => Ok(()),
        }
    }

    fn send(&self, request: &StreamQuery) -> Arc<PendingReply> {
        let reply = PendingReply::new(Question::Counts, Arc::default());
        query(self.queues, self.stream, request, &reply);
        reply
    }

    fn ask(&self, request: &StreamQuery) -> Result<StreamAnswer, StreamError> {
        await_answer(&self.send(request), leveret_host::now() + REQUEST_TIMEOUT)
    }
}

fn await_answer(
    reply: &PendingReply,
    deadline: std::time::Instant,
) -> Result<StreamAnswer, StreamError> {
    while !reply.is_answered() && leveret_host::now() < deadline {
        leveret_host::thread::sleep(POLL_INTERVAL);
    }
    match reply.stream_answer() {
        Some(StreamAnswer::NoStream) => Err(StreamError::NotFound),
        answer => answer.cloned().ok_or(StreamError::Unavailable),
    }
}

/// Returns a reference unless it is too long.
pub(crate) fn checked(reference: &str) -> Result<&str, StreamError> {
    match reference.len() {
        0..=REFERENCE_BYTES_MAX => Ok(reference),
        _ => Err(StreamError::InvalidReference),
    }
}
