//! The session's calls for clients of the stream protocol.

use std::ops::Range;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_queue::{ConsumerSlot, ConsumerSpec, MemberLink, Seq, Start, StreamQuery};

use super::GroupSession;
use crate::protocol::ToLeader;
use crate::reply::Reply;

impl GroupSession {
    /// Sends a request to a stream. It follows the session's earlier batches.
    pub fn query_stream(&self, queue: QueueId, query: &StreamQuery, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::StreamQuery {
            request,
            queue,
            query: query.clone(),
        });
    }

    /// Like [`GroupSession::attach`], for a member of a stream's consumer group.
    pub fn attach_member(
        &self,
        queue: QueueId,
        spec: ConsumerSpec,
        member: Arc<dyn MemberLink>,
        reply: &Arc<impl Reply>,
    ) {
        self.attach_as(queue, spec, Some(member), false, reply);
    }

    /// Tells the leader that a consumer has read these messages from this node's replica.
    pub fn skip_replayed(&self, slot: ConsumerSlot, seqs: Range<Seq>) {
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

    /// Tells the leader that a deactivating member of a consumer group has stopped reading.
    pub fn end_deactivation(&self, slot: ConsumerSlot) {
        self.with_holder(slot.key(), |session, mut inner| {
            inner.send(ToLeader::Deactivated { key: slot.key() });
            session.pump(inner);
        });
    }
}
