//! A queue's effective settings, merged from its arguments and policies.

use super::{Key, Name, QueueInfo};

/// The handling of a publish when the queue is at its limit (`x-overflow`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Overflow {
    /// The oldest message is dropped.
    #[default]
    DropHead,
    /// The publish is refused.
    RejectPublish,
    /// The publish is refused and dead-lettered.
    RejectPublishDlx,
}

impl Overflow {
    /// The value of the argument.
    pub const fn as_str(self) -> &'static str {
        match self {
            Overflow::DropHead => "drop-head",
            Overflow::RejectPublish => "reject-publish",
            Overflow::RejectPublishDlx => "reject-publish-dlx",
        }
    }

    /// The value of this name, if there is one.
    pub fn from_name(name: &str) -> Option<Overflow> {
        [
            Overflow::DropHead,
            Overflow::RejectPublish,
            Overflow::RejectPublishDlx,
        ]
        .into_iter()
        .find(|value| value.as_str() == name)
    }
}

/// The handling of a dead letter that is rejected or unroutable (`x-dead-letter-strategy`). Neither
/// strategy loses a dead letter in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DeadLetterStrategy {
    /// The dead letter is dropped.
    AtMostOnce,
    /// The dead letter is kept and retried.
    AtLeastOnce,
}

impl DeadLetterStrategy {
    /// The value of the argument.
    pub const fn as_str(self) -> &'static str {
        match self {
            DeadLetterStrategy::AtMostOnce => "at-most-once",
            DeadLetterStrategy::AtLeastOnce => "at-least-once",
        }
    }

    /// The value of this name, if there is one.
    pub fn from_name(name: &str) -> Option<DeadLetterStrategy> {
        [
            DeadLetterStrategy::AtMostOnce,
            DeadLetterStrategy::AtLeastOnce,
        ]
        .into_iter()
        .find(|value| value.as_str() == name)
    }
}

/// The replication that the policy keys `ha-mode` and `ha-params` request. Every mode marks a queue
/// as mirrored. The cluster's placement decides the actual replicas.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HaMode {
    /// On every node.
    All,
    /// On this many nodes.
    Exactly(u32),
    /// On the named nodes.
    Nodes(Vec<Name>),
}

/// A queue's settings, merged from its arguments, policy and operator policy. `None` means unset,
/// and thus no limit.
///
/// The merge follows RabbitMQ. For a numeric limit the smallest value wins, so the operator policy
/// caps the other two. Otherwise the argument overrides the policies, except for `max-age`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct EffectiveQueueSettings {
    /// `message-ttl`: milliseconds a message may wait.
    pub message_ttl_ms: Option<u64>,
    /// `max-age`: milliseconds that a stream keeps a message.
    pub max_age_ms: Option<u64>,
    /// `expires`: milliseconds the queue may be unused. Never 0.
    pub expires_ms: Option<u64>,
    /// `max-length`: the maximum number of ready messages.
    pub max_length: Option<u64>,
    /// `max-length-bytes`: the maximum total body size of the ready messages.
    pub max_length_bytes: Option<u64>,
    /// `overflow`.
    pub overflow: Overflow,
    /// `dead-letter-exchange`, in the queue's vhost. An empty name means the default exchange. The
    /// exchange need not exist.
    pub dead_letter_exchange: Option<Name>,
    /// `dead-letter-routing-key`. If unset, a message keeps its own routing keys.
    pub dead_letter_routing_key: Option<Key>,
    /// `dead-letter-strategy`. If unset, a durable queue keeps its dead letters.
    pub dead_letter_strategy: Option<DeadLetterStrategy>,
    /// `max-priority`: the highest distinct priority, 1 to 255.
    pub max_priority: Option<u8>,
    /// `delivery-limit`: how often a message may be requeued before it is dead-lettered.
    pub delivery_limit: Option<u64>,
    /// No argument or policy has asked for `delivery_limit`.
    pub has_default_delivery_limit: bool,
    /// `single-active-consumer`.
    pub single_active_consumer: bool,
    /// `consumer-timeout`: milliseconds a delivery may stay unacknowledged.
    pub consumer_timeout_ms: Option<u64>,
    /// `queue-mode: lazy`. Informational only, because every queue behaves as a lazy one.
    pub lazy: bool,
    /// `ha-mode` with `ha-params`, which only policies can set.
    pub ha_mode: Option<HaMode>,
}

impl EffectiveQueueSettings {
    /// Whether the owner has asked to hold publishers back instead of ever dropping a dead letter.
    pub fn prefers_backpressure(&self) -> bool {
        self.dead_letter_strategy == Some(DeadLetterStrategy::AtLeastOnce)
            && self.overflow == Overflow::RejectPublish
    }
}

impl QueueInfo {
    /// Whether dead letters stay until every target has accepted them.
    pub fn keeps_dead_letters(&self) -> bool {
        match self.settings.dead_letter_strategy {
            Some(strategy) => strategy == DeadLetterStrategy::AtLeastOnce,
            None => self.durable && !self.is_exclusive(),
        }
    }

    /// Whether a message over the delivery limit stays even without a dead-letter exchange.
    pub fn keeps_exhausted(&self) -> bool {
        self.settings.has_default_delivery_limit
            && self.settings.dead_letter_strategy != Some(DeadLetterStrategy::AtMostOnce)
    }
}
