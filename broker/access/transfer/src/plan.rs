//! The options, hooks and errors through which an owner uses a transfer.

use std::time::Duration;

use leveret_amqp_codec::method::BasicPublish;
use leveret_amqp_codec::{FieldTable, Method};
use leveret_client::amqp::{Closed, Delivery};

/// When a message is acknowledged at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// Once the destination has confirmed it: nothing is lost.
    OnConfirm,
    /// Once it was written to the destination's connection.
    OnPublish,
    /// Never: the transfer consumes in no-ack mode.
    NoAck,
}

/// The publish method for a message, and its encoded properties if they changed.
pub type Forward = (BasicPublish, Option<Vec<u8>>);

/// The options of a transfer.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The queue; empty: the one that was declared last.
    pub queue: &'a str,
    /// Arguments of the consumer.
    pub arguments: &'a FieldTable,
    /// When messages are acknowledged.
    pub ack_mode: AckMode,
    /// The limit on messages in flight; 0 sets no prefetch limit at the source.
    pub prefetch: u16,
    /// The number of messages to move; `None` means unlimited.
    pub limit: Option<u64>,
    /// A destination that refuses a message is a failure; else the message is published again.
    pub refusal_fails: bool,
    /// Timeout for an expected delivery; `None` waits forever.
    pub patience: Option<Duration>,
}

/// The reason why a transfer failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The source's channel or connection is closed.
    Source(Closed),
    /// The source cancelled the consumer, because the queue was deleted or lost its leader.
    Cancelled,
    /// The destination's channel or connection is closed.
    Destination(Closed),
    /// The destination returned a message as unroutable.
    Unroutable(String),
    /// The destination refused a message.
    Refused,
    /// No message arrived within [`Plan::patience`].
    Silent,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Failure::Source(closed) => write!(f, "source: {closed}"),
            Failure::Cancelled => f.write_str("source: the consumer was cancelled"),
            Failure::Destination(closed) => write!(f, "destination: {closed}"),
            Failure::Unroutable(text) => write!(f, "destination: a message was returned: {text}"),
            Failure::Refused => f.write_str("destination: a message was refused"),
            Failure::Silent => f.write_str("source: timed out waiting for a message"),
        }
    }
}

/// What a transfer does with a message that the destination routes to no queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unroutable {
    /// It is acknowledged at the source.
    Drop,
    /// It stays at the source, unless the exchange has bindings and none of them matches.
    KeepIfUnbound,
    /// It stays at the source.
    Keep,
}

/// The caller's hooks for routing messages and observing progress.
pub trait Watch {
    /// Where a message goes, and with which properties.
    ///
    /// # Errors
    /// The message cannot be forwarded.
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed>;
    /// Reports more messages that reached the destination and were acked at the source.
    fn moved(&mut self, messages: u64);
    /// Reports that the destination blocked or unblocked the connection.
    fn blocked(&mut self, blocked: bool);
    /// Why messages do not arrive; `None` once they do again.
    fn stalled(&mut self, _reason: Option<&str>) {}
    /// The destination exchange has routed a message to no queue. It also counts as moved.
    fn dropped(&mut self) {}
    /// What happens to a message that reaches no queue. With [`Unroutable::Keep`], the owner must
    /// watch `Transfer::needs_redelivery`.
    fn unroutable(&self) -> Unroutable {
        Unroutable::Drop
    }
    /// A delivery is acknowledged ahead of an older one.
    fn passed(&mut self, _tag: u64) {}
    /// Every delivery up to this tag is acknowledged.
    fn acknowledged(&mut self, _tag: u64) {}
    /// Whether a message is acknowledged at the source without being published.
    fn skips(&mut self, _delivery: &Delivery) -> bool {
        false
    }
    /// Names the consumer of the next delivery, for an owner that starts several.
    fn delivered_to(&mut self, _consumer_tag: &[u8]) {}
    /// Offers a method from the source. A `basic.cancel` ends the transfer unless it is handled.
    fn handles(&mut self, _method: &Method) -> bool {
        false
    }
}
