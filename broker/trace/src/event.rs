//! What is seen of a message on its way.

use std::ops::Range;

use leveret_protocol::PropertiesRef;
use leveret_queue::entry::{SETTLED_ACKED, SETTLED_PURGED};
use leveret_queue::{DeadReason, QueueId, Seq};
use serde::{Deserialize, Serialize};

/// Names of queues in an event at most; further ones are counted.
pub const QUEUES_MAX: usize = 32;

/// How a message is found again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, PartialOrd, Ord)]
pub struct Ids {
    /// Its `message_id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_id: Option<String>,
    /// Its `correlation_id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
}

impl Ids {
    /// Those of a message.
    pub fn of(properties: &PropertiesRef<'_>) -> Ids {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ids {
            message_id: properties.message_id().map(text),
            correlation_id: properties.correlation_id().map(text),
        }
    }
}

/// A client's channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// The connection's name, `peer -> local`.
    pub connection: String,
    /// The channel's number.
    pub channel: u16,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum What {
    /// A client published it, and it was routed.
    Published {
        /// Who.
        client: Client,
        /// The exchange.
        exchange: String,
        /// Its routing keys.
        routing_keys: Vec<String>,
        /// Names of queues, [`QUEUES_MAX`] at most.
        queues: Vec<String>,
        /// Further queues.
        more_queues: usize,
        /// Bytes of the body.
        bytes: usize,
        /// In a transaction: it counts once that is committed.
        transaction: bool,
    },
    /// The node has it in the log of its queue's group, committed if that is mirrored.
    Logged {
        /// The group.
        group: u32,
        /// The entry's place in the group's log; of a group that is not mirrored there is none.
        index: Option<u64>,
        /// The queue.
        queue: QueueId,
        /// The message's number there.
        seq: Seq,
    },
    /// A full queue did not take it (overflow with `reject-publish`): its publisher gets a basic.nack, if it has asked for confirms.
    Refused {
        /// The group of the queue.
        group: u32,
        /// The entry's place in the group's log, if that is mirrored.
        index: Option<u64>,
    },
    /// A queue was deleted with what was in it.
    QueueDeleted {
        /// The queue.
        queue: QueueId,
    },
    /// It was sent to a consumer, or was the answer to basic.get.
    Delivered {
        /// To whom.
        client: Client,
        /// The consumer's tag; none for basic.get.
        consumer_tag: Option<String>,
        /// The queue.
        queue: QueueId,
        /// The message's number there.
        seq: Seq,
        /// It may have been delivered before.
        redelivered: bool,
        /// It is done with by that.
        no_ack: bool,
    },
    /// A client settled it, or what held it is gone.
    Settled {
        /// Who.
        client: Client,
        /// `acked`, `rejected`, `requeued` or `returned`.
        how: String,
        /// The queue.
        queue: QueueId,
        /// The message's number there.
        seq: Seq,
    },
    /// It went to a dead-letter exchange.
    DeadLettered {
        /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
        why: String,
        /// The exchange.
        exchange: String,
        /// Names of queues that it went to, [`QUEUES_MAX`] at most; without any it is dropped.
        queues: Vec<String>,
        /// The queue that it left.
        queue: QueueId,
        /// The message's number there.
        seq: Seq,
    },
    /// It came back to its queue, and that is in the log.
    CameBack {
        /// The queue.
        queue: QueueId,
        /// The message's number there.
        seq: Seq,
        /// How often by now.
        times: u32,
        /// The entry's place in the group's log.
        index: Option<u64>,
    },
    /// Messages with these numbers left their queue for good.
    Gone {
        /// The queue.
        queue: QueueId,
        /// The first number.
        first: Seq,
        /// How many.
        count: u32,
        /// `acked`, `rejected`, `expired`, `maxlen`, `delivery_limit` or `purged`.
        why: String,
        /// The entry's place in the group's log, if that is mirrored.
        index: Option<u64>,
    },
}

impl What {
    /// Where the message is, or was, if it is in a queue.
    pub fn place(&self) -> Option<(QueueId, Seq)> {
        match self {
            What::Published { .. } | What::Refused { .. } | What::QueueDeleted { .. } => None,
            What::Logged { queue, seq, .. }
            | What::Delivered { queue, seq, .. }
            | What::Settled { queue, seq, .. }
            | What::DeadLettered { queue, seq, .. }
            | What::CameBack { queue, seq, .. } => Some((*queue, *seq)),
            What::Gone { queue, first, .. } => Some((*queue, *first)),
        }
    }

    /// All places that it is about.
    pub fn places(&self) -> Option<Range<(QueueId, Seq)>> {
        let (queue, first, count) = match self {
            What::Gone {
                queue,
                first,
                count,
                ..
            } => (*queue, *first, u64::from(*count)),
            What::QueueDeleted { queue } => (*queue, 0, Seq::MAX),
            other => {
                let (queue, seq) = other.place()?;
                (queue, seq, 1)
            }
        };
        Some((queue, first)..(queue, first.saturating_add(count)))
    }
}

/// Something that was seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Its number on the node.
    pub number: u64,
    /// When, milliseconds since 1970 by the node's clock.
    pub at_ms: u64,
    /// The message's ids, where the message was at hand.
    #[serde(flatten)]
    pub ids: Ids,
    /// What.
    #[serde(flatten)]
    pub what: What,
}

/// Why a message left a queue, by the byte that entries have for it.
pub fn reason(byte: u8) -> &'static str {
    const REASONS: [DeadReason; 4] = [
        DeadReason::Rejected,
        DeadReason::Expired,
        DeadReason::MaxLen,
        DeadReason::DeliveryLimit,
    ];
    match byte {
        SETTLED_ACKED => "acked",
        SETTLED_PURGED => "purged",
        byte => {
            let found = REASONS.into_iter().find(|reason| *reason as u8 == byte);
            found.map_or("gone", DeadReason::as_str)
        }
    }
}
