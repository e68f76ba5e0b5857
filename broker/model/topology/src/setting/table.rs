//! The rows. Their comments are the column "effect" of `docs/reference/arguments.md`.
//!
//! The order is that of RabbitMQ's checks: a refusal names the first invalid or changed argument.
//! Replicas of all releases must agree on the outcome of a command, so a change of a row's checks
//! needs a cluster feature.

use leveret_bytes::ClusterFeature::{
    Deduplication, DelayedRetries, MessageKeys, RabbitMq4PolicyKeys,
};

use super::Merge::{Argument, Policy, Smaller, Unused};
use super::Operator::{Higher, LargerParams, Lower, LowerRate, Replaces, StrongerMode};
use super::Queues::{Classic, Stream, StrictClassic, StrictQuorum};
use super::Redeclare::{Always, BothClassic, BothQuorum, IfGiven, Never, OneStream};
use super::Tag::{Lossy, NotCopied, NotSuggested, Remarked, Stomp, StreamCreate};
use super::Type::{Age, Boolean, MessageKey, Other, Range, Rate, Signed, Text, Words};
use super::Types::{All, NoStreams, Streams};
use super::{Merge, Setting, Subject, Type, argument, both, exchange, key};
use crate::model::DeadLetterStrategy::{AtLeastOnce, AtMostOnce};
use crate::model::Overflow::{DropHead, RejectPublish, RejectPublishDlx};

/// The largest time-to-live in milliseconds: ten years, as in RabbitMQ.
const EXPIRY_MS_MAX: u64 = 315_360_000_000;
const NATURAL: Type = Range(0, u64::MAX);
const POSITIVE: Type = Range(1, u64::MAX);
const OVERFLOWS: Type = Words(&[
    DropHead.as_str(),
    RejectPublish.as_str(),
    RejectPublishDlx.as_str(),
]);
const STRATEGIES: Type = Words(&[AtMostOnce.as_str(), AtLeastOnce.as_str()]);
const LEADER_LOCATORS: Type = Words(&["client-local", "balanced", "random", "least-leaders"]);
const MASTER_LOCATORS: Type = Words(&[
    "min-masters",
    "client-local",
    "random",
    "balanced",
    "least-leaders",
]);
const PROMOTIONS: Type = Words(&["always", "when-synced"]);
const ABOVE_ZERO: &str = "an integer greater than 0";

const fn dispatch(name: &'static str, value: Type, merge: Merge) -> Setting {
    let row = both(name, value, NoStreams, merge, IfGiven).of(Subject::Dispatch);
    row.unchecked().skips(&[Stream]).since(MessageKeys)
}

const fn retry(name: &'static str, value: Type, merge: Merge) -> Setting {
    let row = both(name, value, All, merge, Never).of(Subject::Retry);
    row.unchecked().since(DelayedRetries)
}

const fn mirroring(name: &'static str, value: Type) -> Setting {
    let row = key(name, value).of(Subject::Mirroring);
    row.skips(&[Stream, StrictQuorum])
}

const fn deduplication(row: Setting) -> Setting {
    let row = row.of(Subject::Deduplication);
    row.since(Deduplication).tags(&[NotSuggested])
}

macro_rules! table {
    ($($(#[doc = $doc:literal])+ $name:ident = $row:expr;)*) => {
        $($(#[doc = $doc])+ pub const $name: &Setting = &$row;)*

        pub(crate) static ALL: &[&Setting] = &[$($name),*];

        #[cfg(test)]
        pub(super) const EFFECTS: &[&str] = &[$(concat!($($doc),+)),*];
    };
}

// both(argument, type, queue types, merge rule, redeclare)
// argument(argument, type, queue types, redeclare)
// key(policy key, type)
// exchange(argument of an exchange and policy key, type, merge rule)
table! {
    /// The [queue's type](../clients/queues.md#queue-types).
    QUEUE_TYPE = argument("x-queue-type", Words(&["classic", "quorum", "stream"]), All, OneStream)
        .tags(&[Stomp]);
    /// The queue is [deleted](../clients/ttl.md) after this many milliseconds without use.
    EXPIRES = both("x-expires", Range(1, EXPIRY_MS_MAX), NoStreams, Smaller, Always)
        .key_type(POSITIVE).noun("queue expiry").operator(Lower).skips(&[Stream])
        .tags(&[Stomp, Lossy]);
    /// Messages [expire](../clients/ttl.md) after this many milliseconds.
    MESSAGE_TTL = both("x-message-ttl", Range(0, EXPIRY_MS_MAX), NoStreams, Smaller, Always)
        .key_type(NATURAL).noun("message TTL").operator(Lower).skips(&[Stream]).tags(&[Stomp]);
    /// The exchange for [dead letters](../clients/dead-letters.md).
    DEAD_LETTER_EXCHANGE = both("x-dead-letter-exchange", Text, NoStreams, Argument, Always)
        .noun("dead letter exchange name").skips(&[Stream]).tags(&[Stomp, NotCopied, Lossy]);
    /// The routing key of dead letters. The argument needs `x-dead-letter-exchange`.
    DEAD_LETTER_ROUTING_KEY = both("x-dead-letter-routing-key", Text, NoStreams, Argument, Always)
        .noun("dead letter routing key").skips(&[Stream]).tags(&[Stomp, NotCopied]);
    /// Whether a dead letter is [kept until a target takes it](../clients/dead-letters.md).
    DEAD_LETTER_STRATEGY =
        both("x-dead-letter-strategy", STRATEGIES, NoStreams, Argument, BothQuorum)
        .term("invalid_dlx_strategy").noun("dead letter strategy").skips(&[Stream, StrictClassic])
        .tags(&[NotCopied]);
    /// Limits the [length](../clients/length-limits.md), in messages.
    MAX_LENGTH = both("x-max-length", NATURAL, NoStreams, Smaller, Always)
        .noun("maximum length").operator(Lower).skips(&[Stream]).tags(&[Stomp, NotCopied, Lossy]);
    /// Limits the length, in body bytes. A stream counts whole messages.
    // Only a queue's leader acts on a stream's limit, and the policy's value is never below the
    // one that releases up to 0.5.0 use. `policy_wins` therefore needs no cluster version here.
    MAX_LENGTH_BYTES = both("x-max-length-bytes", NATURAL, All, Smaller, Always)
        .noun("maximum length in bytes").policy_wins(Stream).operator(Lower)
        .tags(&[Stomp, StreamCreate, NotCopied, Lossy]);
    /// None.
    MAX_IN_MEMORY_LENGTH = both("x-max-in-memory-length", NATURAL, NoStreams, Unused, Never)
        .noun("maximum memory in bytes").operator(Lower).skips(&[Stream, StrictClassic]);
    /// None.
    MAX_IN_MEMORY_BYTES = both("x-max-in-memory-bytes", NATURAL, NoStreams, Unused, Never)
        .noun("maximum memory in bytes").operator(Lower).skips(&[Stream, StrictClassic]);
    /// The highest priority. It is fixed when the queue is declared.
    MAX_PRIORITY = both("x-max-priority", Range(0, 255), NoStreams, Argument, BothClassic)
        .term("{max_value_exceeded,$value}").noun("maximum priority")
        .skips(&[Stream, StrictQuorum]).tags(&[Stomp]);
    /// What happens [at a length limit](../clients/length-limits.md); `drop-head` by default.
    OVERFLOW = both("x-overflow", OVERFLOWS, NoStreams, Argument, Always)
        .term("invalid_overflow").noun("overflow value").policy_wins(StrictQuorum)
        .operator(Replaces).skips(&[Stream]).tags(&[Stomp]);
    /// None. Every queue moves a backlog to disk.
    QUEUE_MODE = both("x-queue-mode", Words(&["default", "lazy"]), NoStreams, Argument, BothClassic)
        .term("\"unsupported queue mode '$value'\"").noun("queue-mode value")
        .skips(&[Stream, StrictQuorum]);
    /// None.
    QUEUE_VERSION = both("x-queue-version", Range(1, 2), NoStreams, Unused, BothClassic)
        .term("\"unsupported queue version '$value'\"").noun("queue-version value")
        .operator(Replaces);
    /// Only one consumer receives messages. It stays the active one across a failover.
    SINGLE_ACTIVE_CONSUMER = both("x-single-active-consumer", Boolean, NoStreams, Argument, Always)
        .noun("single active consumer value").skips(&[Stream]);
    /// The [replica count](../operate/placement.md#ask-for-replicas) of a queue.
    QUORUM_INITIAL_GROUP_SIZE = argument("x-quorum-initial-group-size", POSITIVE, NoStreams, Never);
    /// How long a stream [keeps a message](../clients/streams.md#retention).
    MAX_AGE = both("x-max-age", Age, Streams, Policy, Always)
        .term("invalid_max_age").noun("max age").skips(&[StrictClassic, StrictQuorum])
        .tags(&[Stomp, StreamCreate]);
    /// None.
    STREAM_MAX_SEGMENT_SIZE_BYTES =
        both("x-stream-max-segment-size-bytes", NATURAL, Streams, Unused, Always)
        .key_type(Range(0, 3_000_000_000)).noun("segment size")
        .skips(&[StrictClassic, StrictQuorum]).tags(&[Stomp, StreamCreate]);
    /// The replica count of a stream. The policy key has no effect.
    INITIAL_CLUSTER_SIZE = both("x-initial-cluster-size", POSITIVE, Streams, Unused, Never)
        .key_type(NATURAL).noun("cluster size").skips(&[StrictClassic, StrictQuorum])
        .tags(&[StreamCreate]);
    /// None. The node's `queue_leader_locator` decides.
    QUEUE_LEADER_LOCATOR = both("x-queue-leader-locator", LEADER_LOCATORS, All, Unused, Never)
        .term("invalid_queue_locator_arg").noun("queue leader locator value")
        .tags(&[StreamCreate]);
    /// None.
    QUEUE_MASTER_LOCATOR =
        both("x-queue-master-locator", MASTER_LOCATORS, NoStreams, Unused, BothClassic)
        .unchecked().nouns("queue-master-locator", "master locator").operator(Replaces)
        .skips(&[Stream, StrictQuorum]);
    /// How often a message [may be requeued](../clients/dead-letters.md#delivery-limit). A negative
    /// value means no limit.
    DELIVERY_LIMIT = both("x-delivery-limit", Signed, NoStreams, Smaller, BothQuorum)
        .noun("delivery limit").operator(Lower).skips(&[Classic, Stream]).tags(&[Stomp]);
    /// How many milliseconds a delivery [may stay unacked](../clients/consumer-timeouts.md).
    CONSUMER_TIMEOUT = both("x-consumer-timeout", NATURAL, All, Smaller, Never)
        .checked_in(NoStreams).noun("consumer timeout");
    /// What happens after that time.
    CONSUMER_TIMEOUT_ACTION =
        dispatch("x-consumer-timeout-action", Words(&["close", "cancel", "requeue"]), Argument);
    /// Which requeued messages [wait](../clients/retries.md).
    DELAYED_RETRY_TYPE =
        retry("x-delayed-retry-type", Words(&["all", "failed", "returned", "disabled"]), Policy)
        .operator(Replaces);
    /// The delay for each failed delivery, in milliseconds.
    DELAYED_RETRY_MIN = retry("x-delayed-retry-min", POSITIVE, Smaller).operator(Higher);
    /// The longest delay, in milliseconds.
    DELAYED_RETRY_MAX = retry("x-delayed-retry-max", POSITIVE, Smaller).operator(Lower);
    /// How the delay grows.
    DELAYED_RETRY_BACKOFF =
        dispatch("x-delayed-retry-backoff", Words(&["linear", "exponential"]), Argument)
        .operator(Replaces);
    /// Where a message's [key](../clients/keys.md) is.
    MESSAGE_KEY = dispatch("x-message-key", MessageKey, Argument);
    /// The most unacked messages of one key.
    KEY_CONCURRENCY = dispatch("x-key-concurrency", Range(1, u32::MAX as u64), Smaller);
    /// Whether the keys take turns.
    KEY_ORDER = dispatch("x-key-order", Words(&["fifo", "fair"]), Argument);
    /// The most deliveries a second of each key.
    KEY_DELIVERY_RATE = dispatch("x-key-delivery-rate", Rate, Smaller);
    /// The most deliveries a second of the queue.
    DELIVERY_RATE = dispatch("x-delivery-rate", Rate, Smaller).operator(LowerRate);
    /// The queue [refuses a message](../clients/deduplication.md#queue) while it holds a duplicate.
    MESSAGE_DEDUPLICATION =
        deduplication(both("x-message-deduplication", Boolean, All, Policy, Never))
        .key_name("x-message-deduplication").unchecked().noun("a boolean");
    /// How many milliseconds a queue [remembers a `message-id`](../clients/deduplication.md).
    DEDUPLICATION_WINDOW = deduplication(key("deduplication-window", POSITIVE)).noun(ABOVE_ZERO);
    /// The most keys that a queue remembers.
    DEDUPLICATION_SIZE = deduplication(key("deduplication-size", POSITIVE)).noun(ABOVE_ZERO);
    /// The most keys that a [deduplicating exchange](../clients/deduplication.md) remembers.
    CACHE_SIZE = deduplication(exchange("x-cache-size", POSITIVE, Policy)).noun(ABOVE_ZERO);
    /// How many milliseconds that exchange remembers a key.
    CACHE_TTL = deduplication(exchange("x-cache-ttl", POSITIVE, Policy)).noun(ABOVE_ZERO);
    /// None.
    CACHE_PERSISTENCE =
        deduplication(exchange("x-cache-persistence", Words(&["disk", "memory"]), Unused))
        .noun("either \"disk\" or \"memory\"");
    /// The [exchange](../clients/exchanges.md) for messages that match no binding.
    ALTERNATE_EXCHANGE = exchange("alternate-exchange", Text, Argument)
        .noun("alternate exchange name");
    /// Chooses the [replicas](../operate/placement.md#ask-for-replicas).
    HA_MODE = mirroring("ha-mode", Words(&["all", "exactly", "nodes"])).operator(StrongerMode);
    /// The count for `exactly`, or the nodes for `nodes`.
    HA_PARAMS = mirroring("ha-params", Other("a number, or a list of node names"))
        .operator(LargerParams);
    /// None.
    HA_SYNC_MODE = mirroring("ha-sync-mode", Words(&["automatic", "manual"])).operator(Replaces);
    /// None.
    HA_SYNC_BATCH_SIZE = mirroring("ha-sync-batch-size", POSITIVE).skips(&[]);
    /// None.
    HA_PROMOTE_ON_SHUTDOWN = mirroring("ha-promote-on-shutdown", PROMOTIONS);
    /// None.
    HA_PROMOTE_ON_FAILURE = mirroring("ha-promote-on-failure", PROMOTIONS);
    /// Chooses the replicas if no policy has `ha-mode`.
    HA_POLICY = argument("x-ha-policy", Words(&["all", "nodes"]), All, Never).unchecked();
    /// The nodes for `x-ha-policy: nodes`.
    HA_POLICY_PARAMS = argument("x-ha-policy-params", Other("a list of node names"), All, Never)
        .unchecked().tags(&[Remarked]);
    /// The least [replica count](../operate/moving-queues.md). Listings show an operator policy's
    /// value, but the larger one of the two policies counts.
    TARGET_GROUP_SIZE = key("target-group-size", POSITIVE)
        .noun("qq target count value").operator(Replaces).skips(&[Stream, StrictClassic]);
    /// None.
    MEMBER_PLACEMENT_TAG = both("x-member-placement-tag", Text, All, Unused, Never)
        .unchecked().noun("member placement tag").operator(Replaces).since(RabbitMq4PolicyKeys)
        .tags(&[Remarked]);
    /// None.
    CONSUMER_DISCONNECTED_TIMEOUT =
        both("x-consumer-disconnected-timeout", NATURAL, All, Unused, Never)
        .unchecked().noun("consumer disconnected timeout").since(RabbitMq4PolicyKeys)
        .tags(&[Remarked, NotSuggested]);
    /// None.
    STREAM_FILTER_SIZE_BYTES =
        both("x-stream-filter-size-bytes", Range(16, 255), All, Unused, Never)
        .unchecked().noun("filter size. Valid range is 16-255")
        .tags(&[Stomp, StreamCreate, Remarked, NotSuggested]);
    /// The upstream to [federate](../operate/federation.md) from.
    FEDERATION_UPSTREAM = key("federation-upstream", Text).noun("federation upstream name");
    /// The set of upstreams, or `all`.
    FEDERATION_UPSTREAM_SET = key("federation-upstream-set", Text)
        .noun("federation upstream set name");
    /// A pattern for the names of the upstreams.
    FEDERATION_UPSTREAM_PATTERN = key("federation-upstream-pattern", Text)
        .noun("federation upstream pattern name");
    /// Marks the queue of a federation link, which is never federated itself.
    INTERNAL_PURPOSE = argument("x-internal-purpose", Text, All, Never)
        .unchecked().tags(&[Remarked]);
}
