//! The three lists whose product is the table: states, operations and handovers.

use leveret_bytes::GroupId;
use leveret_bytes::QueueId;
use leveret_queue::{DeadReason, Obstacle};
use serde_json::{Value, json};

/// Defines an enum with the list and the names of its variants.
macro_rules! list {
    ($(#[$doc:meta])* $list:ident: $($(#[$row_doc:meta])* $row:ident = $name:literal,)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum $list {
            $($(#[$row_doc])* $row,)*
        }

        impl $list {
            pub(super) const ALL: &[$list] = &[$($list::$row,)*];

            pub(super) fn name(self) -> &'static str {
                match self {
                    $($list::$row => $name,)*
                }
            }
        }
    };
}

list! {
    /// The state of a cell's messages.
    State:
    Ready = "ready",
    /// A consumer without a free prefetch slot holds the messages.
    Unacked = "unacked",
    /// The messages wait in a delayed exchange that is not durable.
    Delayed = "delayed",
    /// The messages are mandatory and due, and their delayed exchange has no binding.
    Due = "due",
    Retrying = "retrying",
    /// A consumer has just rejected the messages, and their target is healthy.
    Pending = "pending",
    Rejected = "stuck-rejected",
    Expired = "stuck-expired",
    /// The queue is also full of ready messages.
    Overflowed = "stuck-overflowed",
    Exhausted = "stuck-exhausted",
    Refused = "stuck-refused",
    Unavailable = "stuck-unavailable",
    /// A shovel has the messages, and its destination has no binding for them.
    Shovel = "shovel",
    /// A shovel has the messages, and the server at its URL fails.
    Webhook = "webhook",
    /// A move job has reserved the messages.
    Job = "job",
    /// An open transaction has published the messages. It commits after the operation.
    OpenPublish = "open-publish",
    /// An open transaction has acked the messages. It commits after the operation.
    OpenAck = "open-ack",
    /// A transaction that has published the messages is committing in another group.
    Committing = "committing",
}

list! {
    /// The operation on a cell's queue. For a delay queue, its exchange is deleted instead.
    Operation:
    /// A state in flight meets the handover itself.
    Nothing = "nothing",
    Purge = "purge",
    /// A purge with the token of a plan. One message arrives before the plan, and one after it.
    PlannedPurge = "planned-purge",
    Delete = "delete",
    DeleteIfEmpty = "delete-if-empty",
    DeleteIfUnused = "delete-if-unused",
    DeleteVhost = "delete-vhost",
    /// The queue is auto-delete, and a consumer comes and goes.
    AutoDelete = "auto-delete",
    /// The queue has had a TTL from the start, which now passes.
    MessageExpiry = "message-expiry",
    QueueExpiry = "queue-expiry",
    NewTtl = "new-ttl",
    DropHead = "drop-head",
    DropHeadBytes = "drop-head-bytes",
    DropHeadAtLeastOnce = "drop-head-at-least-once",
    Reject = "reject-publish",
    RejectAtLeastOnce = "reject-publish-at-least-once",
    RejectDlx = "reject-publish-dlx",
    AtMostOnce = "at-most-once",
    NoTarget = "no-target",
    NewTarget = "new-target",
    DeliveryLimit = "delivery-limit",
    NewRetry = "new-retry",
    /// A policy with the keys that leave stored messages where they are.
    OtherKeys = "other-keys",
    Replicas = "replicas",
    Pause = "pause",
    /// All message tools that change nothing.
    Read = "read",
    Replay = "replay",
    Move = "move",
    Copy = "copy",
    DeleteMessages = "delete-messages",
    Import = "import",
    Cancel = "cancel",
    Backup = "backup",
    MemoryAlarm = "memory-alarm",
    DiskAlarm = "disk-alarm",
    MaxBytes = "max-bytes",
}

list! {
    /// The handover between the state and the operation.
    Handover:
    None = "none",
    /// All nodes stop and start.
    Restart = "restart",
    /// The queues' leader, or the standalone node, is killed and started again.
    Crash = "crash",
    Transfer = "transfer",
    Restore = "restore",
    /// The nodes have run at the version of the previous release so far.
    Finalize = "finalize",
}

/// The size of each message's body.
pub(super) const BODY_BYTES: usize = 64;
pub(super) const HOUR_MS: i32 = 3_600_000;

impl State {
    /// Why the messages have become dead letters, and what keeps them in their queue.
    pub(super) fn stuck(self) -> Option<(DeadReason, Obstacle)> {
        match self {
            State::Rejected => Some((DeadReason::Rejected, Obstacle::Unroutable)),
            State::Expired => Some((DeadReason::Expired, Obstacle::Unroutable)),
            State::Overflowed => Some((DeadReason::MaxLen, Obstacle::Unroutable)),
            State::Exhausted => Some((DeadReason::DeliveryLimit, Obstacle::Unroutable)),
            State::Refused => Some((DeadReason::Rejected, Obstacle::Refused(QueueId(0)))),
            State::Unavailable => Some((DeadReason::Rejected, Obstacle::Unavailable(GroupId(0)))),
            State::Ready
            | State::Unacked
            | State::Delayed
            | State::Due
            | State::Retrying
            | State::Pending
            | State::Shovel
            | State::Webhook
            | State::Job
            | State::OpenPublish
            | State::OpenAck
            | State::Committing => None,
        }
    }

    pub(super) fn is_in_delay_queue(self) -> bool {
        matches!(self, State::Delayed | State::Due)
    }

    pub(super) fn has_shovel(self) -> bool {
        matches!(self, State::Shovel | State::Webhook)
    }

    /// Whether the state ends by itself. It then begins a moment before the operation, and races it.
    pub(super) fn is_in_flight(self) -> bool {
        matches!(self, State::Pending | State::Job | State::Committing)
    }
}

impl Operation {
    /// The policy that the operation sets. Every queue has a dead-letter exchange before it.
    pub(super) fn policy(self) -> Option<Value> {
        let mut keys = match self {
            Operation::QueueExpiry => json!({"expires": 3000}),
            Operation::NewTtl => json!({"message-ttl": 1}),
            Operation::DropHead => json!({"max-length": 1}),
            Operation::DropHeadBytes => json!({"max-length-bytes": BODY_BYTES}),
            Operation::DropHeadAtLeastOnce => {
                json!({"max-length": 1, "dead-letter-strategy": "at-least-once"})
            }
            Operation::Reject => json!({"max-length": 1, "overflow": "reject-publish"}),
            Operation::RejectAtLeastOnce => json!({
                "max-length": 1, "overflow": "reject-publish",
                "dead-letter-strategy": "at-least-once",
            }),
            Operation::RejectDlx => json!({"max-length": 1, "overflow": "reject-publish-dlx"}),
            Operation::AtMostOnce => json!({"dead-letter-strategy": "at-most-once"}),
            Operation::NoTarget => return Some(json!({"queue-mode": "default"})),
            Operation::NewTarget => {
                let keys = json!({"dead-letter-exchange": "", "dead-letter-routing-key": "parked"});
                return Some(keys);
            }
            Operation::DeliveryLimit => json!({"delivery-limit": 0}),
            Operation::NewRetry => json!({
                "delayed-retry-type": "failed", "delayed-retry-backoff": "exponential",
                "delayed-retry-min": HOUR_MS, "delayed-retry-max": HOUR_MS,
            }),
            Operation::OtherKeys => json!({
                "message-key": "routing-key", "key-concurrency": 10, "key-order": "fair",
                "key-delivery-rate": 1000, "delivery-rate": 1000, "single-active-consumer": true,
                "consumer-timeout": HOUR_MS, "consumer-timeout-action": "requeue",
                "x-message-deduplication": true, "deduplication-window": HOUR_MS,
                "deduplication-size": 100, "max-priority": 2,
            }),
            Operation::Replicas => json!({"ha-mode": "exactly", "ha-params": 2}),
            Operation::Nothing
            | Operation::Purge
            | Operation::PlannedPurge
            | Operation::Delete
            | Operation::DeleteIfEmpty
            | Operation::DeleteIfUnused
            | Operation::DeleteVhost
            | Operation::AutoDelete
            | Operation::MessageExpiry
            | Operation::Pause
            | Operation::Read
            | Operation::Replay
            | Operation::Move
            | Operation::Copy
            | Operation::DeleteMessages
            | Operation::Import
            | Operation::Cancel
            | Operation::Backup
            | Operation::MemoryAlarm
            | Operation::DiskAlarm
            | Operation::MaxBytes => return None,
        };
        keys["dead-letter-exchange"] = super::LETTERS.into();
        Some(keys)
    }

    /// Whether a publish follows the new policy, to show what counts towards its limit.
    pub(super) fn has_probe(self) -> bool {
        let limits = ["message-ttl", "max-length", "max-length-bytes"];
        self.policy()
            .is_some_and(|keys| limits.iter().any(|limit| keys.get(limit).is_some()))
    }

    pub(super) fn is_amqp_method(self) -> bool {
        use Operation::{Delete, DeleteIfEmpty, DeleteIfUnused, Purge};
        matches!(self, Purge | Delete | DeleteIfEmpty | DeleteIfUnused)
    }

    /// Whether the operation would hold up the others. Such operations run last, one at a time.
    pub(super) fn is_node_wide(self) -> bool {
        matches!(
            self,
            Operation::Backup | Operation::MemoryAlarm | Operation::DiskAlarm | Operation::MaxBytes
        )
    }
}

/// A state, an operation or an alarm that the product gains fails these tests until it has a row.
#[cfg(test)]
mod tests {
    use leveret_stats::AlarmReport;
    use leveret_topology::setting::Setting;

    use super::*;

    #[test]
    fn each_reason_of_a_death_has_a_state() {
        for (reason, _) in State::ALL.iter().filter_map(|state| state.stuck()) {
            let state = match reason {
                DeadReason::Rejected => State::Rejected,
                DeadReason::Expired => State::Expired,
                DeadReason::MaxLen => State::Overflowed,
                DeadReason::DeliveryLimit => State::Exhausted,
            };
            assert_eq!(state.stuck(), Some((reason, Obstacle::Unroutable)));
        }
    }

    #[test]
    fn each_policy_key_has_an_operation() {
        // These have no effect, or none on a queue that is no stream.
        const WITHOUT_EFFECT: &str = "max-in-memory-length max-in-memory-bytes queue-version \
            queue-leader-locator queue-master-locator ha-sync-mode ha-sync-batch-size \
            ha-promote-on-shutdown ha-promote-on-failure member-placement-tag \
            consumer-disconnected-timeout max-age stream-max-segment-size-bytes \
            initial-cluster-size stream-filter-size-bytes x-cache-size x-cache-ttl \
            x-cache-persistence alternate-exchange";
        // The first starts a move, as `ha-mode` does. The others start a link that only publishes.
        const LIKE_ANOTHER: &str = "target-group-size federation-upstream federation-upstream-set \
            federation-upstream-pattern";
        let policies = Vec::from_iter(Operation::ALL.iter().filter_map(|row| row.policy()));
        for Setting { key, .. } in Setting::keys() {
            let is_set = policies.iter().any(|keys| keys.get(key).is_some());
            let mut exempt = WITHOUT_EFFECT.split(' ').chain(LIKE_ANOTHER.split(' '));
            assert_ne!(is_set, exempt.any(|name| name == *key), "{key}");
        }
    }

    #[test]
    fn each_message_tool_has_an_operation() {
        for tool in leveret_ctl::message_tools::command().get_subcommands() {
            let row = match tool.get_name() {
                "search" | "summary" | "unacked" | "export" | "jobs" => "read",
                "delete" => "delete-messages",
                "resume" => "pause",
                name => name,
            };
            let has_row = Operation::ALL.iter().any(|known| known.name() == row);
            assert!(has_row, "no operation runs `leveret messages {row}`");
        }
    }

    #[test]
    fn each_alarm_has_an_operation() {
        // A node in a minority serves no operation. The seeds cover partitions.
        let AlarmReport {
            memory,
            disk,
            minority: _,
        } = AlarmReport {
            memory: Operation::MemoryAlarm.is_node_wide(),
            disk: Operation::DiskAlarm.is_node_wide(),
            minority: false,
        };
        assert!(memory && disk);
    }
}
