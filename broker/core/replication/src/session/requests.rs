//! Requests about one queue, which the leader answers. A new leader is asked again.

use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_queue::ConsumerSlot;

use super::GroupSession;
use crate::protocol::ToLeader;
use crate::reply::Reply;

impl GroupSession {
    /// `basic.get`. The passive consumer `holder` holds the message until it is settled.
    pub fn fetch(&self, queue: QueueId, holder: Option<ConsumerSlot>, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Get {
            request,
            queue,
            holder: holder.map(ConsumerSlot::key),
        });
    }

    /// Asks how many messages a consumer could get. Any reply but counts means none.
    pub fn backlog(&self, queue: QueueId, slot: ConsumerSlot, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Backlog {
            request,
            queue,
            key: slot.key(),
        });
    }

    /// `queue.purge`. The reply carries the number of messages removed.
    pub fn purge(&self, queue: QueueId, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Purge { request, queue });
    }

    /// Asks for a queue's message and consumer counts. `touch` restarts its `x-expires` timer, as a
    /// declare does.
    pub fn counts(&self, queue: QueueId, touch: bool, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Counts {
            request,
            queue,
            touch,
        });
    }

    /// Conditional `queue.delete`, decided by the leader. The reply is that of a purge once the
    /// queue is deleted, or the queue's counts if a condition fails.
    pub fn delete(&self, queue: QueueId, if_empty: bool, if_unused: bool, reply: &Arc<impl Reply>) {
        self.request(reply, |request| ToLeader::Delete {
            request,
            queue,
            if_empty,
            if_unused,
        });
    }

    pub(crate) fn request(&self, reply: &Arc<impl Reply>, msg: impl Fn(u64) -> ToLeader) {
        let mut inner = self.inner.lock();
        let queue = inner
            .has_departures
            .then(|| crate::leader::uses_queue(&msg(0)))
            .flatten();
        if let Some(next) = queue.and_then(|queue| self.successor(&inner, queue)) {
            drop(inner);
            return next.request(reply, msg);
        }
        inner.request(reply.clone(), msg);
        self.pump(inner);
    }
}
