//! The messages that a session sends to its leader.

use bytes::Bytes;
use leveret_bytes::QueueId;
use leveret_queue::transaction::TransactionId;
use leveret_queue::{
    DeadReason, Membership, Seq, Settle, SettledRange, Standing, Start, StreamQuery,
};
use smallvec::SmallVec;

#[cfg(doc)]
use super::FromLeader;
use super::{ConsumerKey, StepAction, TransactionStep};

/// Acks, rejects or requeues messages of one queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settlement {
    /// The queue that the messages are in.
    pub queue: QueueId,
    /// The consumer that holds the messages, or `None` if the session has released it.
    pub consumer: Option<ConsumerKey>,
    /// Whether to ack, drop or requeue the messages.
    pub how: Settle,
    /// The messages.
    pub ranges: SmallVec<SettledRange, 1>,
}

/// How the leader treats the settles of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettleMode {
    /// The leader applies the settles, and commits them soon.
    Prompt,
    /// The settles are acks whose commit nobody waits for, so the leader may postpone it.
    Unawaited,
}

/// The part of a batch that follows its settles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BatchContent {
    /// The batch has only settles.
    Empty,
    /// Published messages, as a queue entry without sequence numbers.
    Publishes(Bytes),
    /// A consumer's annotations.
    Annotations(Box<Annotations>),
    /// A step of a transaction. The batch's settles belong to it.
    Step(Box<TransactionStep>),
}

impl BatchContent {
    /// The size of the publishes or annotations.
    pub(crate) fn encoded_len(&self) -> usize {
        match self {
            BatchContent::Empty => 0,
            BatchContent::Publishes(entry) => entry.len(),
            BatchContent::Step(step) => step.bytes(),
            BatchContent::Annotations(added) => {
                size_of::<u8>() + size_of::<(QueueId, Seq)>() + added.encoded.len()
            }
        }
    }

    /// The queue of a content that concerns one queue, and follows it to another group.
    pub(crate) fn only_queue(&self) -> Option<QueueId> {
        match self {
            BatchContent::Annotations(added) => Some(added.queue),
            BatchContent::Step(step) => match step.action {
                StepAction::Decide { queue, .. } => Some(queue),
                _ => None,
            },
            BatchContent::Empty | BatchContent::Publishes(_) => None,
        }
    }

    /// The entry of the published messages, if there are any.
    #[inline]
    pub(crate) fn publishes(&self) -> Option<&Bytes> {
        match self {
            BatchContent::Publishes(entry) => Some(entry),
            BatchContent::Step(step) => step.entry(),
            BatchContent::Empty | BatchContent::Annotations(_) => None,
        }
    }
}

/// A consumer's annotations for one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Annotations {
    /// The message's queue.
    pub queue: QueueId,
    /// The message's sequence number.
    pub seq: Seq,
    /// The annotations, as [`leveret_queue::Machine::annotate`] takes them.
    pub encoded: Bytes,
}

/// A fact about a consumer that only its node can observe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsumerEvent {
    /// The consumer's last deliveries never reached its client.
    Unsent {
        /// The number of the first such delivery.
        first: u64,
    },
    /// The consumer leaves in order, so its unacked deliveries have not failed. This precedes
    /// [`ConsumerEvent::Unsent`].
    Detached,
    /// The consumer has exceeded its timeout, and yields to the others.
    Late {
        /// The timeout, at least 1.
        timeout_ms: u64,
    },
    /// The client of a late consumer has responded.
    Responded,
    /// The client holds deliveries that the consumer lost in earlier reattaches. The leader counts
    /// those of the current reattach itself.
    Lost {
        /// Their number.
        count: u32,
    },
    /// The client has settled lost deliveries, which frees their prefetch slots.
    LostSettled {
        /// Their number.
        count: u32,
    },
}

/// The bytes of deliveries that the leader may send to a consumer that has just attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialCredit {
    /// The consumer has this many bytes to itself, which must be less than 2 GiB.
    Bytes(u32),
    /// The consumer shares the credit pool of its connection.
    Pooled {
        /// The pool's number in its session. Only the lower 30 bits are encoded.
        pool: u32,
        /// The consumer starts without credit instead of with all of it.
        is_stalled: bool,
    },
}

/// A consumer's parameters, as sent to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attach {
    /// The consumer's key in its session.
    pub key: ConsumerKey,
    /// The queue to consume from.
    pub queue: QueueId,
    /// The client does not acknowledge deliveries.
    pub no_ack: bool,
    /// The consumer is exclusive.
    pub exclusive: bool,
    /// The consumer gets no deliveries. It only holds messages fetched with `basic.get`.
    pub passive: bool,
    /// The consumer is cancelled and only holds its unacked messages.
    pub cancelled: bool,
    /// The consumer's `x-priority`.
    pub priority: i32,
    /// Limit on unacked messages; 0 means unlimited.
    pub prefetch: u32,
    /// The channel has a shared prefetch window, so each delivery needs a slot from
    /// [`ToLeader::Grant`].
    pub shared: bool,
    /// The single-active-consumer state that the previous leader reported; `None` for a new
    /// consumer.
    pub before: Option<Standing>,
    /// The consumer's credit.
    pub credit: InitialCredit,
    /// The consumer is a [mover](leveret_queue::Link::is_mover).
    pub is_mover: bool,
    /// The offset at which a stream consumer starts or resumes; `None` for other queue types.
    pub start: Option<Start>,
    /// The consumer's place in a consumer group of a stream.
    pub membership: Option<Membership>,
}

/// An existing consumer that its session reattaches to a new leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The consumer's parameters.
    pub attach: Attach,
    /// Sequence numbers of its unacked messages, in delivery order. They get the delivery numbers
    /// 1, 2, and so on.
    pub held: Vec<Seq>,
}

/// A message from a session to the leader.
///
/// Variants with a `request` field expect a reply that carries the same id. Ids count from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToLeader {
    /// The first message that a session sends to a leader.
    ///
    /// The uncommitted batches `next..=last` follow it, and then `asked` pending requests.
    Reattach {
        /// Number of the first batch that is not known to be committed.
        next: u64,
        /// Number of the last resent batch. Less than `next` if no batch is resent.
        last: u64,
        /// Number of pending requests and reports of late consumers that follow the resent batches.
        asked: u32,
        /// The session's consumers and their unacked messages.
        claims: Vec<Claim>,
    },
    /// Publishes and settles, to be committed and applied exactly once.
    Batch {
        /// The batch's number. A session numbers its batches consecutively from 1.
        number: u64,
        /// Acks, rejects and requeues.
        settles: Vec<Settlement>,
        /// How the leader treats `settles`.
        mode: SettleMode,
        /// The publishes or annotations.
        content: BatchContent,
    },
    /// A copy of the acks in a later batch. It may overtake batches, and may be lost.
    EarlyAcks {
        /// The settles of the later batch.
        acks: Vec<Settlement>,
    },
    /// Attaches a new consumer. The reply is [`FromLeader::Attached`] or [`FromLeader::Ended`].
    Attach {
        /// The request id.
        request: u64,
        /// The consumer's parameters, boxed so that all other messages stay small.
        attach: Box<Attach>,
    },
    /// `basic.cancel`. The consumer keeps its unacked messages. The reply is [`FromLeader::Ended`].
    Cancel {
        /// The request id.
        request: u64,
        /// The consumer to cancel.
        key: ConsumerKey,
    },
    /// Stops deliveries to a consumer whose channel is closing. [`ToLeader::Release`] follows.
    StopDeliveries {
        /// The consumer to stop.
        key: ConsumerKey,
    },
    /// Reports an event of a consumer.
    Report {
        /// The consumer's queue.
        queue: QueueId,
        /// The consumer concerned.
        key: ConsumerKey,
        /// The event.
        event: ConsumerEvent,
    },
    /// Removes a consumer and requeues its unacked messages, as when its channel closes.
    Release {
        /// The consumer to remove.
        key: ConsumerKey,
    },
    /// Allows the leader to send a consumer more bytes of deliveries.
    Credit {
        /// The consumer that gets the credit.
        key: ConsumerKey,
        /// The bytes to add to its credit.
        bytes: u32,
    },
    /// Grants slots of a channel's shared prefetch window. Each slot allows one delivery.
    Grant {
        /// The consumer that gets the slots.
        key: ConsumerKey,
        /// The number of slots, at least 1.
        slots: u32,
    },
    /// Declines [`FromLeader::SlotsWanted`]. A grant follows when a slot is free.
    WindowFull {
        /// The consumer that gets no slot.
        key: ConsumerKey,
    },
    /// Puts an existing consumer under its channel's shared prefetch window.
    ShareWindow {
        /// The consumer concerned.
        key: ConsumerKey,
    },
    /// `basic.get`. The reply is [`FromLeader::Got`] or [`FromLeader::Empty`].
    Get {
        /// The request id.
        request: u64,
        /// The queue to fetch from.
        queue: QueueId,
        /// The passive consumer that is to hold the message; `None` if nothing will acknowledge it.
        holder: Option<ConsumerKey>,
    },
    /// Asks how many messages a consumer could get. The reply is [`FromLeader::Counts`], or
    /// [`FromLeader::Empty`] if the consumer is gone.
    Backlog {
        /// The request id.
        request: u64,
        /// The consumer's queue.
        queue: QueueId,
        /// The consumer concerned.
        key: ConsumerKey,
    },
    /// Version 10's form of both [`ToLeader::Backlog`] and a [`ToLeader::Get`] with a holder.
    /// The leader takes it for a get if the consumer is passive.
    GetOrBacklog {
        /// The request id.
        request: u64,
        /// The consumer's queue.
        queue: QueueId,
        /// The consumer concerned.
        key: ConsumerKey,
    },
    /// Asks the leader to confirm the session's delivery lease. The reply is [`FromLeader::Empty`].
    LeaseProbe {
        /// The request id.
        request: u64,
    },
    /// `queue.purge`. The reply is [`FromLeader::Removed`].
    Purge {
        /// The request id.
        request: u64,
        /// The queue to purge.
        queue: QueueId,
    },
    /// Asks for a queue's message and consumer counts. The reply is [`FromLeader::Counts`].
    Counts {
        /// The request id.
        request: u64,
        /// The queue to count.
        queue: QueueId,
        /// The request comes from `queue.declare`, so it restarts the `x-expires` timer.
        touch: bool,
    },
    /// Conditional `queue.delete`. The reply is [`FromLeader::Removed`] once the queue is deleted,
    /// or [`FromLeader::Counts`] if a condition fails.
    Delete {
        /// The request id.
        request: u64,
        /// The queue to delete.
        queue: QueueId,
        /// Delete only if the queue has no ready messages.
        if_empty: bool,
        /// Delete only if the queue has no consumers.
        if_unused: bool,
    },
    /// Reports that a dead letter is committed in its target queues.
    DeadLettered {
        /// The source queue.
        queue: QueueId,
        /// The message's sequence number in the source queue.
        seq: Seq,
        /// The reason for dead-lettering.
        reason: DeadReason,
    },
    /// Acks stream messages, which frees their prefetch slots. This is not a batch because it need
    /// not survive a failover: the reattach tells the next leader what is unacked.
    SettleStream {
        /// The consumer and the acked messages.
        settle: Settlement,
    },
    /// A request to a stream. The reply is [`FromLeader::StreamAnswer`].
    StreamQuery {
        /// The request id.
        request: u64,
        /// The stream.
        queue: QueueId,
        /// The request.
        query: StreamQuery,
    },
    /// A consumer of a stream has read messages from its own node's replica, and needs no delivery
    /// of them. Only the stream protocol sends this.
    Replayed {
        /// The consumer.
        key: ConsumerKey,
        /// The numbers of the messages.
        seqs: std::ops::Range<leveret_queue::Seq>,
    },
    /// Asks for the outcome of a transaction's step. The reply is [`FromLeader::Outcome`].
    Outcome {
        /// The request id.
        request: u64,
        /// The number of the step's batch.
        batch: u64,
        /// The transaction.
        id: TransactionId,
    },
    /// A deactivating member of a consumer group has stopped reading.
    Deactivated {
        /// The member.
        key: ConsumerKey,
    },
}

impl ToLeader {
    /// Replaces the request id. Does nothing if the message is not a request.
    pub(crate) fn set_request_id(&mut self, number: u64) {
        match self {
            ToLeader::Attach { request, .. }
            | ToLeader::Cancel { request, .. }
            | ToLeader::Get { request, .. }
            | ToLeader::Backlog { request, .. }
            | ToLeader::GetOrBacklog { request, .. }
            | ToLeader::LeaseProbe { request }
            | ToLeader::Purge { request, .. }
            | ToLeader::Counts { request, .. }
            | ToLeader::StreamQuery { request, .. }
            | ToLeader::Outcome { request, .. }
            | ToLeader::Delete { request, .. } => *request = number,
            ToLeader::Reattach { .. }
            | ToLeader::Batch { .. }
            | ToLeader::EarlyAcks { .. }
            | ToLeader::StopDeliveries { .. }
            | ToLeader::Report { .. }
            | ToLeader::WindowFull { .. }
            | ToLeader::Release { .. }
            | ToLeader::Replayed { .. }
            | ToLeader::Deactivated { .. }
            | ToLeader::Credit { .. }
            | ToLeader::Grant { .. }
            | ToLeader::ShareWindow { .. }
            | ToLeader::DeadLettered { .. }
            | ToLeader::SettleStream { .. } => {}
        }
    }
}
