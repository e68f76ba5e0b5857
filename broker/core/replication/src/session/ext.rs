//! The operations of a session that only Leveret's own crates call.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use leveret_cluster::GroupId;
use leveret_queue::internal::{MemberLink, StreamQuery};
use leveret_queue::{ConsumerSlot, ConsumerSpec, QueueId, Seq, Start};
use parking_lot::Mutex;

use super::transport::SessionTransport;
use super::{Leader, Session, flow, lease};
use crate::protocol::{ConsumerEvent, FromLeader, SessionId, ToLeader};
use crate::reply::{Recipient, Reply, StreamReply};

/// Further operations of a [`Session`].
pub trait SessionExt {
    /// Creates a session that has no leader yet.
    fn with_transport(id: SessionId, group: GroupId, transport: Arc<dyn SessionTransport>) -> Self;

    /// Handles a message from a leader. Ignores it unless `from` is the current leader.
    fn handle_message(&self, from: Leader, msg: FromLeader);

    /// `basic.get`. The passive consumer `holder` holds the message until it is settled.
    fn fetch(&self, queue: QueueId, holder: Option<ConsumerSlot>, reply: &Arc<impl Reply>);

    /// Asks how many messages a consumer could get. Any reply but counts means none.
    fn backlog(&self, queue: QueueId, slot: ConsumerSlot, reply: &Arc<impl Reply>);

    /// Tells the leader, and each later one, that a consumer has exceeded `timeout_ms`, or with
    /// `None` that its client has responded.
    fn set_late(&self, slot: ConsumerSlot, timeout_ms: Option<u64>);

    /// Sends a request to a stream. It follows the session's earlier batches.
    fn query_stream(&self, queue: QueueId, query: &StreamQuery, reply: &Arc<impl StreamReply>);

    /// Like [`Session::attach`], for a member of a stream's consumer group.
    fn attach_member(
        &self,
        queue: QueueId,
        spec: ConsumerSpec,
        member: Arc<dyn MemberLink>,
        reply: &Arc<impl Reply>,
    );

    /// Tells the leader that a consumer has read these messages from this node's replica.
    fn skip_replayed(&self, slot: ConsumerSlot, seqs: Range<Seq>);

    /// Tells the leader that a deactivating member of a consumer group has stopped reading.
    fn end_deactivation(&self, slot: ConsumerSlot);
}

impl SessionExt for Session {
    fn with_transport(id: SessionId, group: GroupId, transport: Arc<dyn SessionTransport>) -> Self {
        Session {
            id,
            group,
            inner: Mutex::default(),
            committed: AtomicU64::new(0),
            window: AtomicUsize::new(flow::WINDOW_INITIAL),
            validity: lease::Validity::default(),
            paused: Mutex::default(),
            forwarding: transport.forwarding(),
            transport,
        }
    }

    #[inline]
    fn handle_message(&self, from: Leader, msg: FromLeader) {
        self.dispatch(from, msg);
    }

    fn fetch(&self, queue: QueueId, holder: Option<ConsumerSlot>, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Get {
            request,
            queue,
            holder: holder.map(ConsumerSlot::key),
        });
    }

    fn backlog(&self, queue: QueueId, slot: ConsumerSlot, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Backlog {
            request,
            queue,
            key: slot.key(),
        });
    }

    fn query_stream(&self, queue: QueueId, query: &StreamQuery, reply: &Arc<impl StreamReply>) {
        let reply = Recipient::Stream(reply.clone());
        self.request(reply, |request| ToLeader::StreamQuery {
            request,
            queue,
            query: query.clone(),
        });
    }

    fn attach_member(
        &self,
        queue: QueueId,
        spec: ConsumerSpec,
        member: Arc<dyn MemberLink>,
        reply: &Arc<impl Reply>,
    ) {
        self.attach_as(queue, spec, Some(member), false, reply);
    }

    fn skip_replayed(&self, slot: ConsumerSlot, seqs: Range<Seq>) {
        let key = slot.key();
        self.with_holder(key, |session, mut inner| {
            if let Some(consumer) = inner.consumer(key)
                && matches!(consumer.spec.start, Some(Start::After(last)) if seqs.contains(&last))
            {
                consumer.advance_stream(seqs.end - 1);
            }
            inner.send(ToLeader::Replayed { key, seqs });
            session.pump(inner);
        });
    }

    fn end_deactivation(&self, slot: ConsumerSlot) {
        self.with_holder(slot.key(), |session, mut inner| {
            inner.send(ToLeader::Deactivated { key: slot.key() });
            session.pump(inner);
        });
    }

    fn set_late(&self, slot: ConsumerSlot, timeout_ms: Option<u64>) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            if let Some(consumer) = inner.consumer(key) {
                consumer.exceeded_ms = timeout_ms.map(|ms| ms.max(1));
                let event = match consumer.exceeded_ms {
                    Some(timeout_ms) => ConsumerEvent::Late { timeout_ms },
                    None => ConsumerEvent::Responded,
                };
                let queue = consumer.queue;
                inner.send(ToLeader::Report { queue, key, event });
            }
            session.pump(inner);
        });
    }
}
