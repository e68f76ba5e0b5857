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

mod codec;
pub mod packed;
mod sharing;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;
pub use leveret_queue::SessionId;
use leveret_queue::{DeadReason, Message, QueueId, Seq, Standing, Start};

use leveret_queue::Settle;

pub use self::sharing::ReceivedBodies;
pub(crate) use self::sharing::share_read;

/// Identifies a consumer within its session.
pub type ConsumerKey = u64;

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

impl SettleSeqs {
    /// Ends the settles of a batch of acks whose commit nobody waits for. It names no queue and no
    /// message, so a leader of an earlier release ignores it.
    pub(crate) const UNAWAITED: SettleSeqs = SettleSeqs {
        queue: 0,
        consumer: None,
        how: Settle::Ack,
        items: Vec::new(),
    };

    /// Ends the settles of a transaction, which apply only if no queue refuses a publish of their
    /// batch. A leader of an earlier release ignores it, and applies them in any case.
    pub(crate) const UNLESS_REFUSED: SettleSeqs = SettleSeqs {
        queue: 0,
        consumer: None,
        how: Settle::Drop,
        items: Vec::new(),
    };

    /// Says that a consumer's deliveries from number `first` on never reached its client. It is
    /// sent in [`ToLeader::Read`] and names no message, so a leader of an earlier release ignores it.
    pub(crate) fn unsent(queue: QueueId, key: ConsumerKey, first: u64) -> SettleSeqs {
        SettleSeqs {
            queue,
            consumer: Some(key),
            how: Settle::Requeue,
            items: vec![(first, 0, 0)],
        }
    }

    /// Says that a consumer leaves in order. It precedes [`SettleSeqs::unsent`], and a leader of an
    /// earlier release takes it for one without deliveries.
    pub(crate) fn detached(queue: QueueId, key: ConsumerKey) -> SettleSeqs {
        SettleSeqs {
            how: Settle::Drop,
            ..SettleSeqs::unsent(queue, key, u64::MAX)
        }
    }

    /// Says that a consumer has exceeded `timeout_ms`, or with `None` that it is no longer late. It
    /// is sent in [`ToLeader::Read`] and names no message, so a leader of an earlier release ignores it.
    pub(crate) fn late(queue: QueueId, key: ConsumerKey, timeout_ms: Option<u64>) -> SettleSeqs {
        SettleSeqs {
            queue,
            consumer: Some(key),
            how: Settle::Ack,
            items: vec![(timeout_ms.map_or(0, |ms| ms.max(1)), 1, 0)],
        }
    }

    /// The `timeout_ms` of [`SettleSeqs::late`], or 0 for `None`, if this is one.
    pub(crate) fn exceeded_ms(&self) -> Option<u64> {
        match self.items[..] {
            [(timeout_ms, 1, 0)] => Some(timeout_ms),
            _ => None,
        }
    }

    /// The `first` of [`SettleSeqs::unsent`], if this is one.
    pub(crate) fn first_unsent(&self) -> Option<u64> {
        match self.items[..] {
            [(first, 0, 0)] => Some(first),
            _ => None,
        }
    }
}

/// A consumer's annotations for one message. From cluster version 7 on, they may take the place of
/// the entry in a [`ToLeader::Batch`].
pub(crate) struct Annotations<'a> {
    pub queue: QueueId,
    pub seq: Seq,
    pub encoded: &'a [u8],
}

impl<'a> Annotations<'a> {
    /// The first byte, where an entry has its version.
    const MARK: u8 = 0x80;

    pub fn encode(&self) -> Bytes {
        let (queue, seq) = (self.queue.to_le_bytes(), self.seq.to_le_bytes());
        [&[Self::MARK][..], &queue, &seq, self.encoded]
            .concat()
            .into()
    }

    pub fn decode(entry: &'a [u8]) -> Option<Annotations<'a>> {
        let (queue, rest) = entry.strip_prefix(&[Self::MARK])?.split_first_chunk()?;
        let (seq, encoded) = rest.split_first_chunk()?;
        Some(Annotations {
            queue: u64::from_le_bytes(*queue),
            seq: u64::from_le_bytes(*seq),
            encoded,
        })
    }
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

/// A message delivered to a session.
#[derive(Debug, Clone)]
pub struct Item {
    /// The delivery number, or 0 if the message needs no acknowledgement.
    pub number: u64,
    /// The message's sequence number in its queue.
    pub seq: Seq,
    /// The message may have been delivered before.
    pub redelivered: bool,
    /// How often the message was requeued, if the queue counts that.
    pub delivery_count: Option<u32>,
    /// The message's routing data, properties and body.
    pub message: Message,
}

impl PartialEq for Item {
    fn eq(&self, other: &Item) -> bool {
        let fixed = |i: &Item| (i.number, i.seq, i.redelivered, i.delivery_count);
        fixed(self) == fixed(other) && self.message.op_bytes() == other.message.op_bytes()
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

/// A decoding error, with the byte offset at which it occurred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed session message at byte {0}")]
pub struct Malformed(pub usize);
