//! The consumers of a queue, local or replicated.
//!
//! A consumer's life is `attach`, `start`, `cancel` or `stop_deliveries`, and `release`.
//! Deliveries arrive through the link in its [`ConsumerSpec`]; settlements go through the
//! connection's batch. A function that returns `Option<Answer>` returns `None` if the answer comes
//! later, through `reply`.

use std::sync::Arc;

use leveret_queue::{ConsumerSlot, ConsumerSpec, Limiter};
use leveret_topology::QueueInfo;

use crate::Queues;
use crate::clients::pending_reply::{Answer, PendingReply};

/// An attached consumer. Dropping it does not detach it.
#[derive(Debug, Clone)]
pub struct Subscription {
    /// The queue.
    pub queue: Arc<QueueInfo>,
    /// The consumer's slot in the queue.
    pub slot: ConsumerSlot,
}

/// Attaches a consumer. The answer is `Attached`, or `Ended` if the queue is gone.
///
/// With `cancel_on_failover` the broker cancels the consumer when the queue's leader changes.
pub(crate) fn attach(
    queues: &Queues,
    queue: &QueueInfo,
    spec: ConsumerSpec,
    cancel_on_failover: bool,
    now_ms: u64,
    reply: &Arc<PendingReply>,
) -> Option<Answer> {
    match queues.group_handle(queue.group) {
        Some(group) => group.attach(queue.id, spec, cancel_on_failover, now_ms, reply),
        None => Some(Answer::Attached(None)),
    }
}

/// Starts deliveries, once the protocol is ready to receive them.
pub(crate) fn start(queues: &Queues, consumer: &Subscription, now_ms: u64) {
    if let Some(group) = queues.group_handle(consumer.queue.group) {
        group.deliver(consumer.queue.id, now_ms);
    }
}

/// Stops deliveries because the channel is closing. [`release`] follows.
pub(crate) fn stop_deliveries(queues: &Queues, consumer: &Subscription, now_ms: u64) {
    if let Some(group) = queues.group_handle(consumer.queue.group) {
        group.stop_deliveries(consumer.queue.id, consumer.slot, now_ms);
    }
}

/// Cancels the consumer. The answer is `Ended`, once all its deliveries have reached this node.
pub(crate) fn cancel(
    queues: &Queues,
    consumer: &Subscription,
    now_ms: u64,
    reply: &Arc<PendingReply>,
) -> Option<Answer> {
    match queues.group_handle(consumer.queue.group) {
        Some(group) => group.cancel(consumer.queue.id, consumer.slot, now_ms, reply),
        None => Some(Answer::Ended),
    }
}

/// Detaches the consumer and requeues its unacknowledged messages. Its client has not
/// received those from delivery number `unsent` on.
pub(crate) fn release(queues: &Queues, consumer: &Subscription, unsent: u64, now_ms: u64) {
    if let Some(group) = queues.group_handle(consumer.queue.group) {
        group.mark_unsent(consumer.queue.id, consumer.slot, unsent);
    }
    queues.release(
        consumer.queue.group,
        consumer.queue.id,
        consumer.slot,
        now_ms,
    );
}

/// Subjects the consumer to a prefetch window that it shares with others.
pub(crate) fn set_limiter(queues: &Queues, consumer: &Subscription, limiter: &Arc<Limiter>) {
    if let Some(group) = queues.group_handle(consumer.queue.group) {
        group.set_limiter(consumer.queue.id, consumer.slot, limiter);
    }
}

/// Asks how many messages the consumer could get. Any answer but `Counts` means none.
pub(crate) fn backlog(queues: &Queues, consumer: &Subscription, reply: &Arc<PendingReply>) {
    match queues.group_handle(consumer.queue.group) {
        Some(group) => group.backlog(consumer.queue.id, consumer.slot, reply),
        None => reply.set(Answer::Ended),
    }
}

/// Whether [`get`] needs a passive consumer to hold the message.
///
/// A cluster needs one even with `no_ack`: a message in flight from the leader has not reached
/// the client yet, so this node settles it on arrival.
pub(crate) fn get_needs_holder(queues: &Queues, no_ack: bool) -> bool {
    !no_ack || queues.is_replicated()
}

/// Fetches one message, which `holder` keeps until it is settled. The answer is `Got`, or
/// `Ended` if the queue is gone and the caller must look its name up again.
pub(crate) fn get(
    queues: &Queues,
    queue: &QueueInfo,
    holder: Option<ConsumerSlot>,
    now_ms: u64,
    reply: &Arc<PendingReply>,
) -> Option<Answer> {
    if holder.is_none() && get_needs_holder(queues, true) {
        return Some(Answer::Ended);
    }
    match queues.group_handle(queue.group) {
        Some(group) => group.get(queue.id, holder, now_ms, reply),
        None => Some(Answer::Got(None)),
    }
}
