//! The interface through which a protocol consumes from a queue, local or replicated.
//!
//! A consumer's life is `attach`, `start`, `cancel` or `pause`, and `release`. Deliveries arrive
//! through the link in its [`ConsumerSpec`]; settlements go through the connection's publisher. A
//! method that returns `Option<Answer>` returns `None` if the answer comes later, through `reply`.

use std::sync::Arc;

use leveret_queue::{ConsumerSlot, ConsumerSpec, Limiter};
use leveret_topology::QueueInfo;

use crate::Node;
use crate::pending_reply::{Answer, PendingReply};

/// An attached consumer. Dropping it does not detach it: see [`Subscription::release`].
#[derive(Debug, Clone)]
pub struct Subscription {
    /// The queue.
    pub queue: Arc<QueueInfo>,
    /// The consumer's slot in the queue.
    pub slot: ConsumerSlot,
}

impl Subscription {
    /// Attaches a consumer. The answer is `Attached`, or `Ended` if the queue is gone.
    ///
    /// With `cancel_on_failover` the broker cancels the consumer when the queue's leader changes.
    pub fn attach(
        node: &Node,
        queue: &QueueInfo,
        spec: ConsumerSpec,
        cancel_on_failover: bool,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match node.group_handle(queue.group) {
            Some(group) => group.attach(queue.id.0, spec, cancel_on_failover, now_ms, reply),
            None => Some(Answer::Attached(None)),
        }
    }

    /// Starts deliveries, once the protocol is ready to receive them.
    pub fn start(&self, node: &Node, now_ms: u64) {
        if let Some(group) = node.group_handle(self.queue.group) {
            group.deliver(self.queue.id.0, now_ms);
        }
    }

    /// Stops deliveries because the channel is closing. [`Subscription::release`] follows.
    pub fn pause(&self, node: &Node, now_ms: u64) {
        if let Some(group) = node.group_handle(self.queue.group) {
            group.pause(self.queue.id.0, self.slot, now_ms);
        }
    }

    /// Cancels the consumer. The answer is `Ended`, once all its deliveries have reached this node.
    pub fn cancel(&self, node: &Node, now_ms: u64, reply: &Arc<PendingReply>) -> Option<Answer> {
        match node.group_handle(self.queue.group) {
            Some(group) => group.cancel(self.queue.id.0, self.slot, now_ms, reply),
            None => Some(Answer::Ended),
        }
    }

    /// Detaches the consumer and requeues its unacknowledged messages.
    pub fn release(&self, node: &Node, now_ms: u64) {
        node.release(self.queue.group, self.queue.id.0, self.slot, now_ms);
    }

    /// Subjects the consumer to a prefetch window that it shares with others.
    pub fn set_limiter(&self, node: &Node, limiter: &Arc<Limiter>) {
        if let Some(group) = node.group_handle(self.queue.group) {
            group.set_limiter(self.queue.id.0, self.slot, limiter);
        }
    }

    /// Whether [`Subscription::get`] needs a passive consumer to hold the message.
    ///
    /// A cluster needs one even with `no_ack`: a message in flight from the leader has not reached
    /// the client yet, so this node settles it on arrival.
    pub fn get_needs_holder(node: &Node, no_ack: bool) -> bool {
        !no_ack || node.cluster().is_some()
    }

    /// Fetches one message, which `holder` keeps until it is settled. The answer is `Got`, or
    /// `Ended` if the queue is gone and the caller must look its name up again.
    pub fn get(
        node: &Node,
        queue: &QueueInfo,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if holder.is_none() && Self::get_needs_holder(node, true) {
            return Some(Answer::Ended);
        }
        match node.group_handle(queue.group) {
            Some(group) => group.get(queue.id.0, holder, now_ms, reply),
            None => Some(Answer::Got(None)),
        }
    }
}
