//! The protocol between a session and the leader of its queue group.
//!
//! A session sends [`ToLeader`] messages to one leader at a time, and the leader sends
//! [`FromLeader`] messages back. Both directions preserve order. Within one node the values are
//! passed as they are. Between nodes they are encoded little-endian, and the decoder checks every
//! count against the remaining input.
//!
//! A message in a queue has a *sequence number*, which is the same on all replicas. A delivery has
//! a *delivery number*, which the leader counts per consumer and which restarts at 1 on every
//! reattach.

use bytes::Bytes;
pub use leveret_queue::SessionId;
use leveret_queue::{DeadReason, QueueId, Seq, Settle, Standing, Start};

use crate::protocol;
pub use crate::protocol::{ConsumerKey, Item, Malformed, ReceivedBodies, packed};

/// Acks, rejects or requeues messages of one queue by sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettleSeqs {
    /// The queue that the messages are in.
    pub queue: QueueId,
    /// The consumer that holds the messages, or `None` if the session has released it.
    pub consumer: Option<ConsumerKey>,
    /// Whether to ack, drop or requeue the messages.
    pub how: Settle,
    /// Ranges of (first delivery number, first sequence number, count). Both numbers are
    /// consecutive within a range. The delivery number of a reject has [`leveret_queue::FAILED`],
    /// and that of a mover's ack has [`leveret_queue::account::MOVED`].
    pub items: Vec<(u64, Seq, u32)>,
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
    /// Initial credit: the bytes of deliveries that the leader may send. From cluster version 6
    /// on, a value with the highest bit set names the credit pool of the connection instead.
    pub credit: u32,
    /// The offset at which a stream consumer starts or resumes; `None` for other queue types.
    pub start: Option<Start>,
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
/// Variants with a `request` field expect a reply that carries the same id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToLeader {
    /// Reattach: the first message that a session sends to a leader.
    ///
    /// The uncommitted batches `next..=last` follow it, and then `asked` pending requests.
    Claim {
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
        settles: Vec<SettleSeqs>,
        /// The published messages, as a queue entry without sequence numbers. Empty if there are
        /// none.
        entry: Bytes,
    },
    /// Attaches a new consumer. The reply is [`FromLeader::Attached`] or [`FromLeader::Ended`].
    Attach {
        /// The request id.
        request: u64,
        /// The consumer's parameters.
        attach: Attach,
    },
    /// `basic.cancel`. The consumer keeps its unacked messages. The reply is [`FromLeader::Ended`].
    Cancel {
        /// The request id, or 0 if the channel is closing and [`ToLeader::Release`] follows.
        request: u64,
        /// The consumer to cancel.
        key: ConsumerKey,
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
        /// The number of slots. 0 means that none is free; another grant follows when one is.
        places: u32,
    },
    /// Puts an existing consumer under its channel's shared prefetch window.
    Share {
        /// The consumer concerned.
        key: ConsumerKey,
    },
    /// `basic.get`. The reply is [`FromLeader::Got`].
    ///
    /// From cluster version 6 on, a holder that is not passive asks for its backlog instead, and
    /// the reply is [`FromLeader::Counts`].
    Get {
        /// The request id.
        request: u64,
        /// The queue to fetch from.
        queue: QueueId,
        /// The passive consumer that is to hold the message; `None` if nothing will acknowledge it.
        holder: Option<ConsumerKey>,
    },
    /// `queue.purge`. The reply is [`FromLeader::Purged`].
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
    /// Conditional `queue.delete`. The reply is [`FromLeader::Purged`] once the queue is deleted,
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
    Read {
        /// The consumer and the acked messages.
        settle: SettleSeqs,
    },
}

impl ToLeader {
    /// Appends the encoded message to `out`. A batch's entry is returned instead of copied, and the
    /// caller must send it directly after `out`.
    #[must_use]
    pub fn encode(&self, out: &mut Vec<u8>) -> Option<Bytes> {
        protocol::ToLeader::from(self.clone()).encode(out)
    }

    /// Decodes the output of [`ToLeader::encode`].
    ///
    /// # Errors
    /// Returns an error if the kind is unknown, a field is invalid or the lengths do not add up.
    pub fn decode(bytes: &Bytes) -> Result<ToLeader, Malformed> {
        protocol::ToLeader::decode(bytes).map(Into::into)
    }

    /// Replaces the request id. Does nothing if the message is not a request.
    pub fn set_request_id(&mut self, number: u64) {
        match self {
            ToLeader::Attach { request, .. }
            | ToLeader::Cancel { request, .. }
            | ToLeader::Get { request, .. }
            | ToLeader::Purge { request, .. }
            | ToLeader::Counts { request, .. }
            | ToLeader::Delete { request, .. } => *request = number,
            ToLeader::Claim { .. }
            | ToLeader::Batch { .. }
            | ToLeader::Release { .. }
            | ToLeader::Credit { .. }
            | ToLeader::Grant { .. }
            | ToLeader::Share { .. }
            | ToLeader::DeadLettered { .. }
            | ToLeader::Read { .. } => {}
        }
    }
}

/// A message from the leader to a session.
#[derive(Debug, Clone, PartialEq)]
pub enum FromLeader {
    /// The batches `first..=last` are committed and applied.
    ///
    /// This implies nothing about earlier batches: the message that reported them, and their
    /// refused publishes, may have been lost.
    Committed {
        /// Number of the first batch.
        first: u64,
        /// Number of the last batch.
        last: u64,
        /// Publishes that a queue refused (`reject-publish`), as (batch number, op indexes).
        refused: Vec<(u64, Vec<u32>)>,
    },
    /// A reattached consumer has lost some of its unacked messages, for example to another
    /// consumer.
    Claimed {
        /// The reattached consumer.
        key: ConsumerKey,
        /// The new delivery number of each message in [`Claim::held`], in the same order; 0 for a
        /// message that the consumer has lost.
        numbers: Vec<u64>,
    },
    /// Reply to [`ToLeader::Attach`].
    Attached {
        /// The request id.
        request: u64,
        /// Whether the consumer is attached. `false` means a conflict with an exclusive consumer.
        done: bool,
        /// The offset at which a stream consumer starts; `None` for other queue types.
        next: Option<Seq>,
    },
    /// Updates a consumer's single-active-consumer state.
    Stands {
        /// The consumer concerned.
        key: ConsumerKey,
        /// The state to pass to the next leader; `None` if the queue does not use single active
        /// consumer.
        standing: Option<Standing>,
    },
    /// Asks for [`ToLeader::Grant`]: the queue has messages for a consumer that has no prefetch
    /// slot.
    Wanted {
        /// The consumer that needs slots.
        key: ConsumerKey,
    },
    /// Returns granted prefetch slots that the leader could not use.
    Unused {
        /// The consumer that the slots were granted to.
        key: ConsumerKey,
        /// The number of slots returned.
        places: u32,
    },
    /// Deliveries from one queue, in queue order.
    Deliver {
        /// Each delivery with its consumer.
        items: Vec<(ConsumerKey, Item)>,
    },
    /// The leader has cancelled a consumer: its queue is deleted, or it could not be reattached.
    Cancelled {
        /// The cancelled consumer.
        key: ConsumerKey,
    },
    /// Reply to [`ToLeader::Cancel`], after which the consumer gets no deliveries. Also the reply
    /// to [`ToLeader::Attach`] if the queue is deleted.
    Ended {
        /// The request id.
        request: u64,
    },
    /// Reply to [`ToLeader::Get`].
    Got {
        /// The request id.
        request: u64,
        /// The message and the number of ready messages left; `None` if the queue is empty.
        got: Option<(Item, u64)>,
    },
    /// Reply to [`ToLeader::Purge`], or to a [`ToLeader::Delete`] that succeeded.
    Purged {
        /// The request id.
        request: u64,
        /// The number of messages removed.
        messages: u64,
    },
    /// Reply to [`ToLeader::Counts`], or to a [`ToLeader::Delete`] whose condition failed.
    Counts {
        /// The request id.
        request: u64,
        /// The number of ready messages.
        ready: u64,
        /// The number of consumers.
        consumers: u32,
    },
    /// The node does not lead in this term and era, or has dropped the session. The session must
    /// look up the leader and reattach.
    NotLeading,
}

impl FromLeader {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.to_working().encode(out);
    }

    /// Returns `head` followed by the bytes of [`FromLeader::encode`], in parts. Large delivered
    /// messages are parts of their own, and are not copied.
    pub fn encode_parts(&self, head: Vec<u8>) -> Vec<Bytes> {
        self.to_working().encode_parts(head)
    }

    /// Decodes the output of [`FromLeader::encode`].
    ///
    /// # Errors
    /// Returns an error if the kind is unknown, a field is invalid or the lengths do not add up.
    pub fn decode(bytes: &Bytes) -> Result<FromLeader, Malformed> {
        protocol::FromLeader::decode(bytes).map(Into::into)
    }

    fn to_working(&self) -> protocol::FromLeader {
        self.clone().into()
    }
}

impl ReceivedBodies {
    /// Decodes like [`FromLeader::decode`], and shares large messages with earlier deliveries.
    ///
    /// # Errors
    /// As [`FromLeader::decode`].
    pub fn decode(&self, frame: Bytes) -> Result<FromLeader, Malformed> {
        protocol::FromLeader::decode_sharing(frame, self).map(Into::into)
    }
}

impl packed::Packing {
    /// Whether packing can save bytes of `reply`, or of a later one. It reads only headers.
    pub fn pays_for(self, reply: &FromLeader) -> bool {
        reply.to_working().is_worth_packing(self)
    }
}

impl packed::Packer {
    /// Encodes a reply for which [`packed::Packing::pays_for`] holds.
    pub fn pack(&mut self, reply: &FromLeader, packing: packed::Packing) -> packed::Packed {
        reply.to_working().pack(self, packing)
    }
}

impl packed::Unpacked {
    /// The leader's reply, or `None` if a message is missing.
    pub fn finish(self) -> Option<FromLeader> {
        protocol::FromLeader::from_unpacked(self).map(Into::into)
    }
}
