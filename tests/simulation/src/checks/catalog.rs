//! The checks by name, and how often each has judged something.
//!
//! A check that never applies passes every run. So each judgement is counted, and a long run fails
//! if a check has none.

use std::fmt::Display;

use crate::trace;

macro_rules! names {
    ($(#[$doc:meta])* $type:ident, $prefix:literal: $($variant:ident = $text:literal,)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $type {
            $($variant,)*
        }

        impl $type {
            #[allow(dead_code, reason = "a run need not use every excuse")]
            pub(crate) const ALL: &[$type] = &[$($type::$variant,)*];

            /// The name in the coverage report.
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $($type::$variant => concat!($prefix, $text),)*
                }
            }
        }
    };
}

const CHECK_PREFIX: &str = "check: ";

names! {
    /// A check, named by its failure.
    Check, "check: ":
    AccountsBalance = "the message accounts do not balance",
    Ack = "a message leaves without an ack",
    AckOfRefusedTransaction = "the ack of a refused transaction is applied",
    ArchiveIntact = "an archived message has changed",
    ArchiveKept = "an archived message is lost",
    ArchiveOnce = "an archived message is repeated",
    ArchiveOrder = "archived messages are out of order",
    AutoDelete = "a queue is auto-deleted while it has a consumer",
    AutomaticAcks = "automatic acks are not refused exactly under a key limit",
    BackoffGrows = "an exponential backoff does not grow",
    BridgeMarks = "a bridged message is repeated without a mark",
    CommandOnce = "a metadata command is applied twice",
    CommitAnswer = "the answer to a commit differs from its effect",
    ConditionHolds = "if-empty deletes a queue with a confirmed message",
    ConfirmOrder = "confirms are out of order",
    ConfirmedKept = "a confirmed message is lost or stuck",
    ConnectionStays = "a connection fails without a fault",
    CountedInMove = "a moving queue does not count its messages",
    DeathHeader = "x-death names a removal that did not happen",
    DelayedKept = "a delayed message is lost",
    DelayedNotEarly = "a delayed message is early",
    DeliveryLimitHolds = "a message exceeds its delivery limit",
    DeliveryLimitUsed = "a message is dropped before its delivery limit",
    DeliveryLimitUsedByClients = "the broker itself uses up a delivery limit",
    DeliveryTimeHolds = "a message returns before its delivery time",
    DropBesideConsumer = "a length limit drops a message beside a ready consumer",
    DropOfOldest = "a length limit drops a message before an older one",
    DropOverLimit = "a message is dropped from a queue within its limit",
    Duplicate = "a first copy is taken for a duplicate",
    EndIsFinal = "a queue that has ended still answers a declare",
    EntryAtIndex = "two entries are applied at one index",
    ExpiryBesideConsumer = "a message expires beside a ready consumer",
    ExpiryNotEarly = "a message expires early",
    FlagOnlySeen = "an unseen message has the redelivered flag without a failure",
    FlagStays = "a delivery without the redelivered flag follows one with it",
    GetFinds = "a get finds no message while one waits",
    GroupActive = "a consumer group has two active members",
    HeldOnce = "a message is delivered while a consumer holds it",
    Intact = "a message is not intact",
    MadeDurableKept = "a queue that has become durable loses a message",
    JobAckedOnce = "a job is delivered after a transaction has acked it",
    JobResult = "a message job has lost, repeated or reordered messages",
    KeyConcurrency = "a leader exceeds the concurrency of a key",
    KeyHeld = "consumers hold too many messages of a key",
    KeyOrder = "a message is delivered before its turn in a queue with keys",
    KeyRate = "a key exceeds its delivery rate",
    KeySettled = "an acked message returns behind the next one of its key",
    LateYields = "a late consumer gets a message before it has responded",
    LeaderOfTerm = "a term has two leaders",
    MetadataVisible = "a node lacks a metadata change after its reply",
    MoveWithRoomEnds = "a move that has room does not end",
    MovesRaiseNoAlarm = "moves alone raise a disk alarm",
    MqttCommandsKept = "an MQTT session loses acknowledged messages",
    MqttExactlyOnce = "a QoS 2 message arrives twice",
    MqttNewestStays = "an ended MQTT connection displaces a newer one",
    MqttSessionKept = "an MQTT session is lost",
    NamedOnce = "a named publisher's messages are not stored once and in order",
    NotStale = "a node sends a delivery that it has lost to another consumer",
    OneResult = "a job does not have exactly one result",
    OneWayLink = "a node that can connect to its peers stays cut off",
    OnlyDisconnected = "the consumer of a temporary queue is cancelled instead of disconnected",
    OnlyStuckDropped = "a dead letter is dropped although its target would take it",
    Order = "messages are out of order",
    PlanHolds = "a request removes a message that has arrived after its plan",
    Prefetch = "a consumer gets more than its prefetch count",
    PublisherSequence = "a publisher's sequence is wrong",
    Purge = "a message is purged without a request",
    QueueDelete = "a queue is deleted without a cause",
    QueueExpiry = "a queue expires early",
    QueueRate = "a queue exceeds its delivery rate",
    RefusalBesideConsumer = "a length limit refuses a message beside a ready consumer",
    RefusalCause = "a publish is refused without a cause",
    RefusalFinal = "a refused message is delivered",
    RefusalOverLimit = "a message is refused by a queue within its limit",
    Reject = "a message is discarded without a reject",
    RemovalAsked = "a message is lost by a removal that no request or setting asked for",
    RemovalOfReady = "a rule removes a message that is not ready",
    RepeatFlag = "a message is repeated without the redelivered flag",
    ReplicasEqual = "replicas differ",
    RetryNotEarly = "a retry is early",
    Rollback = "a message of a rolled-back transaction is delivered",
    Route = "a message reaches a queue outside its route",
    SafeToStop = "a queue loses its majority with a node that was safe to stop",
    SessionsEnd = "the metadata keeps sessions that have ended",
    SettledFinal = "a settled message is delivered again",
    SingleActive = "two single active consumers take turns",
    StoredOffset = "a stored offset is lost",
    StoredSize = "a queue's stored size differs from that of its messages",
    StreamComplete = "a stream's reader misses a message",
    StreamForward = "a stream's reader goes back",
    StreamOffset = "two messages have the same offset",
    StreamOnce = "a stream has a message twice",
    SumConstant = "transfers change the sum of the accounts",
    TimeoutActs = "a consumer keeps a message beyond its timeout",
    TransactionWhole = "a transaction is applied in part",
    UnackedKept = "an unacknowledged message is lost or stuck",
    VoteKept = "a node forgets its vote",
    WebhookGetsAll = "a shovel never posts a confirmed message",
}

names! {
    /// The request or setting that has ended a message's way through a chain.
    Cause, "cause: ":
    Ack = "an ack",
    AtMostOnce = "dead-letter-strategy at-most-once",
    AutoDelete = "auto-delete",
    Delete = "a delete of its queue",
    DeliveryLimit = "delivery-limit",
    Expiration = "expiration",
    Expires = "expires",
    MaxLength = "a length limit",
    MessageTtl = "message-ttl or max-age",
    NonDurable = "a dead letter of a non-durable queue",
    NotMandatory = "an unroutable publish that is not mandatory",
    Purge = "a purge or a delete of chosen messages",
    Reject = "a reject",
    StuckOverLimit = "a length limit on overflowed stuck letters",
    Unsubscribed = "the end of the binding or queue that a publish was for",
}

names! {
    /// A fault that voids a guarantee, so that one message or removal is not judged.
    Excuse, "excuse: ":
    AutomaticAck = "sent with an automatic ack on a connection that broke",
    DroppedOffset = "an offset was stored while its stream was unavailable",
    LoneCopy = "removed or delivered by the old rules of a disk copy that runs alone",
    LostStorage = "lost with its storage",
    LostStorageRepeat = "repeated after its storage was lost",
    UnseenDelivery = "a counted delivery was in flight when a connection or node failed",
    WrongTime = "a timer after a reboot with a wrong clock",
}

impl Check {
    pub(crate) fn text(self) -> &'static str {
        &self.name()[CHECK_PREFIX.len()..]
    }

    /// Counts one judgement. Returns the check if it is violated.
    pub(crate) fn judge(self, holds: bool) -> Result<(), Check> {
        trace::reached(self.name());
        if holds { Ok(()) } else { Err(self) }
    }

    /// Counts one judgement, and ends the run if the check is violated.
    pub(crate) fn enforce<T: Display>(self, holds: bool, detail: impl FnOnce() -> T) {
        if self.judge(holds).is_err() {
            trace::fail(self.text(), detail());
        }
    }
}

impl Excuse {
    /// Returns `applies`, and counts the excuse if it does.
    pub(crate) fn covers(self, applies: bool) -> bool {
        if applies {
            trace::reached(self.name());
        }
        applies
    }
}
