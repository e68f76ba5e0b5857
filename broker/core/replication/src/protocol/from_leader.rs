//! The messages that a leader sends to its sessions.

use std::num::NonZeroU64;

use leveret_queue::transaction::Failure;
use leveret_queue::{Membership, Message, Seq, Standing, StreamAnswer};

use super::ConsumerKey;
#[cfg(doc)]
use super::{Claim, ToLeader};

/// The publishes of one batch that a queue refused (`reject-publish`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedPublishes {
    /// The batch's number.
    pub batch: u64,
    /// The indexes of the publishes among the batch's ops.
    pub ops: Vec<u32>,
    /// The leader does not know the batch's outcome, so the queues may have these messages.
    pub is_outcome_unknown: bool,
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

impl RefusedPublishes {
    /// The indexes, followed by [`OUTCOME_UNKNOWN`](super::OUTCOME_UNKNOWN) if that holds.
    pub(crate) fn encode_ops(&self) -> impl Iterator<Item = u32> {
        let unknown = self.is_outcome_unknown.then_some(super::OUTCOME_UNKNOWN);
        self.ops.iter().copied().chain(unknown)
    }
}

/// A message from the leader to a session.
///
/// The variant of a reply names its content, and its `request` says which request it answers.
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
        /// The batches with refused publishes.
        refused: Vec<RefusedPublishes>,
    },
    /// A reattached consumer has lost some of its unacked messages, for example to another
    /// consumer.
    Renumbered {
        /// The reattached consumer.
        key: ConsumerKey,
        /// The new delivery number of each message in [`Claim::held`], in the same order; `None`
        /// for a message that the consumer has lost.
        numbers: Vec<Option<NonZeroU64>>,
    },
    /// Reply to [`ToLeader::Attach`].
    Attached {
        /// The request id.
        request: u64,
        /// Whether the consumer is attached. `false` means a conflict with an exclusive consumer.
        is_accepted: bool,
        /// The offset at which a stream consumer starts; `None` for other queue types.
        stream_start: Option<Seq>,
    },
    /// Updates a consumer's single-active-consumer state.
    Standing {
        /// The consumer concerned.
        key: ConsumerKey,
        /// The state to pass to the next leader; `None` if the queue does not use single active
        /// consumer.
        standing: Option<Standing>,
    },
    /// Asks for [`ToLeader::Grant`]: the queue has messages for a consumer that has no prefetch
    /// slot.
    SlotsWanted {
        /// The consumer that needs slots.
        key: ConsumerKey,
    },
    /// Returns granted prefetch slots that the leader could not use.
    SlotsUnused {
        /// The consumer that the slots were granted to.
        key: ConsumerKey,
        /// The number of slots returned.
        slots: u32,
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
    /// The consumer of a [`ToLeader::Cancel`] or [`ToLeader::Attach`] gets no further deliveries.
    /// After an attach, the reason is that the queue is deleted.
    Ended {
        /// The request id.
        request: u64,
    },
    /// Acknowledges [`ToLeader::StopDeliveries`]. The session does not wait for it.
    DeliveriesStopped,
    /// The message for a [`ToLeader::Get`].
    Got {
        /// The request id.
        request: u64,
        /// The message.
        item: Item,
        /// The number of ready messages left.
        remaining: u64,
    },
    /// The leader has no message for a request. It sends this only while its leader lease is valid.
    Empty {
        /// The request id.
        request: u64,
    },
    /// Reply to [`ToLeader::Purge`], or to a [`ToLeader::Delete`] that succeeded.
    Removed {
        /// The request id.
        request: u64,
        /// The number of messages removed.
        messages: u64,
    },
    /// Reply to [`ToLeader::Counts`], to [`ToLeader::Backlog`], or to a [`ToLeader::Delete`] whose
    /// condition failed.
    Counts {
        /// The request id.
        request: u64,
        /// The number of ready messages.
        ready: u64,
        /// The number of consumers.
        consumers: u32,
    },
    /// Reply to [`ToLeader::StreamQuery`].
    StreamAnswer {
        /// The request id.
        request: u64,
        /// The answer.
        answer: StreamAnswer,
    },
    /// Reply to [`ToLeader::Outcome`]. A step that has succeeded gets it once the group's outbox
    /// has no item of its transaction.
    Outcome {
        /// The request id.
        request: u64,
        /// The step's outcome.
        outcome: Result<(), Failure>,
    },
    /// Changes a consumer's place in its consumer group.
    Membership {
        /// The consumer concerned.
        key: ConsumerKey,
        /// The state to act on, and to pass to the next leader.
        membership: Membership,
    },
    /// The node does not lead in this term and era, or has dropped the session. The session must
    /// look up the leader and reattach.
    NotLeading,
}
