//! Trace events: the steps in a watched message's life. They are serialized between nodes and for
//! the CLI.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::{GroupId, QueueId};
use leveret_queue::entry::{SETTLED_ACKED, SETTLED_PURGED};
use leveret_queue::{DeadReason, Seq};
use serde::{Deserialize, Serialize};

use crate::watch::{Watch, header_text};

/// Limit on queue names in one event. Further queues are only counted.
pub const QUEUES_MAX: usize = 32;
/// The header of W3C Trace Context. Events have it even if no watch names it.
const TRACE_HEADER: &str = "traceparent";

/// The properties by which a watch identifies a message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, PartialOrd, Ord)]
pub struct Ids {
    /// The `message_id` property.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_id: Option<String>,
    /// The `correlation_id` property.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    /// The headers that watches name, and `traceparent`. Other headers may hold secrets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
}

impl Ids {
    /// Reads the ids from a message's properties.
    pub(crate) fn of(raw: &[u8], watches: &[Arc<Watch>]) -> Ids {
        let properties = PropertiesRef::new(raw);
        let names = watches.iter().filter_map(|watch| watch.header_name());
        let header = |name: &str| Some((name.to_owned(), header_text(&properties, name)?));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ids {
            message_id: properties.message_id().map(text),
            correlation_id: properties.correlation_id().map(text),
            headers: names.chain([TRACE_HEADER]).filter_map(header).collect(),
        }
    }
}

/// The client channel involved in an event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    /// The connection's name, `peer -> local`.
    pub connection: String,
    /// The channel number.
    pub channel: u16,
    /// The name of the connection's user.
    pub user: String,
    /// The connection's virtual host.
    pub vhost: String,
}

/// The kind of an event, with its details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum EventKind {
    /// A client published the message, and the broker routed it.
    Published {
        /// The publisher.
        client: Client,
        /// The exchange that it was published to.
        exchange: String,
        /// The routing keys.
        routing_keys: Vec<String>,
        /// Names of the queues that it was routed to, at most [`QUEUES_MAX`].
        queues: Vec<String>,
        /// The number of queues omitted from `queues`.
        more_queues: usize,
        /// The body size in bytes.
        bytes: usize,
        /// The publish is part of a transaction and takes effect when that commits.
        transaction: bool,
    },
    /// The message is in the log of its queue's group on this node, and committed if the group is
    /// replicated.
    Logged {
        /// The queue's group.
        group: GroupId,
        /// The Raft log index; `None` if the group is not replicated.
        index: Option<u64>,
        /// The queue that the message entered.
        queue: QueueId,
        /// The message's sequence number in the queue.
        seq: Seq,
    },
    /// A full queue refused the message (`reject-publish`). A publisher in confirm mode gets a
    /// `basic.nack`.
    Refused {
        /// The queue's group.
        group: GroupId,
        /// The Raft log index; `None` if the group is not replicated.
        index: Option<u64>,
    },
    /// A queue was deleted together with its messages.
    QueueDeleted {
        /// The deleted queue.
        queue: QueueId,
    },
    /// The message was delivered to a consumer or returned by `basic.get`.
    Delivered {
        /// The receiver.
        client: Client,
        /// The consumer tag; `None` for `basic.get`.
        consumer_tag: Option<String>,
        /// The queue that the message came from.
        queue: QueueId,
        /// The message's sequence number in the queue.
        seq: Seq,
        /// The message may have been delivered before.
        redelivered: bool,
        /// The delivery needs no acknowledgement.
        no_ack: bool,
    },
    /// A client settled the message, or the channel that held it closed.
    Settled {
        /// The client that held the message.
        client: Client,
        /// `acked`, `rejected`, `requeued` or `returned`.
        how: String,
        /// The queue that the message came from.
        queue: QueueId,
        /// The message's sequence number in the queue.
        seq: Seq,
    },
    /// The message was dead-lettered.
    DeadLettered {
        /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
        why: String,
        /// The dead-letter exchange.
        exchange: String,
        /// Names of the target queues, at most [`QUEUES_MAX`].
        queues: Vec<String>,
        /// The source queue.
        queue: QueueId,
        /// The message's sequence number in the source queue.
        seq: Seq,
        /// The message stays in its source for now. Otherwise it is dropped if it has no target.
        #[serde(default)]
        stuck: bool,
    },
    /// A range of messages was removed from a queue.
    Gone {
        /// The queue that the messages left.
        queue: QueueId,
        /// The first sequence number.
        first: Seq,
        /// The number of messages.
        count: u32,
        /// `acked`, `rejected`, `expired`, `maxlen`, `delivery_limit` or `purged`.
        why: String,
        /// The Raft log index; `None` if the group is not replicated.
        index: Option<u64>,
    },
    /// An event of another release, which no timeline shows.
    #[serde(other)]
    Unknown,
}

impl EventKind {
    /// Whether a purge removed the messages. Nodes exchange the reason by its name.
    pub(crate) fn is_purge(&self) -> bool {
        matches!(self, EventKind::Gone { why, .. } if why == reason(SETTLED_PURGED))
    }

    /// The (queue, sequence number) of the event's first message, if it has one.
    pub fn place(&self) -> Option<(QueueId, Seq)> {
        match self {
            EventKind::Published { .. }
            | EventKind::Refused { .. }
            | EventKind::QueueDeleted { .. }
            | EventKind::Unknown => None,
            EventKind::Logged { queue, seq, .. }
            | EventKind::Delivered { queue, seq, .. }
            | EventKind::Settled { queue, seq, .. }
            | EventKind::DeadLettered { queue, seq, .. } => Some((*queue, *seq)),
            EventKind::Gone { queue, first, .. } => Some((*queue, *first)),
        }
    }

    /// The range of (queue, sequence number) pairs that the event covers.
    pub(crate) fn places(&self) -> Option<Range<(QueueId, Seq)>> {
        let (queue, first, count) = match self {
            EventKind::Gone {
                queue,
                first,
                count,
                ..
            } => (*queue, *first, u64::from(*count)),
            EventKind::QueueDeleted { queue } => (*queue, 0, Seq::MAX),
            other => {
                let (queue, seq) = other.place()?;
                (queue, seq, 1)
            }
        };
        Some((queue, first)..(queue, first.saturating_add(count)))
    }
}

/// One event recorded by a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The event's number on its node, ascending from 1.
    pub number: u64,
    /// The time by the node's clock, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The message's ids. Empty if the event identifies messages only by sequence number.
    #[serde(flatten)]
    pub ids: Ids,
    /// The kind of event and its details.
    #[serde(flatten)]
    pub what: EventKind,
}

/// Names the reason byte of a settle op.
pub(crate) fn reason(byte: u8) -> &'static str {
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
