//! The settings of queues and their consumers.

use crate::macros::settings;

settings! {
    /// The defaults of new queues and consumers, and the rules of redeclares.
    struct QueuesConfig {
        /// Where a new queue's leader goes.
        pub leader_locator: LeaderLocator,
        /// How long a delivery may stay unacknowledged before its channel is closed, in
        /// milliseconds; `None` is for ever.
        pub consumer_timeout_ms: Option<u64> = Some(1_800_000),
        /// The prefetch of a client that sets none.
        pub default_prefetch: DefaultPrefetch,
        /// `default_queue_type = quorum`.
        pub defaults_to_quorum: bool,
        /// A redeclare of a queue or an exchange may have another durability.
        pub redeclare_ignores_durability: bool,
        /// A classic declare of an existing quorum queue may have other properties.
        pub relaxes_quorum_redeclares: bool,
        /// The bounds on dead letters in flight.
        pub dead_letters: DeadLetterSettings,
    }

    /// RabbitMQ's `default_consumer_prefetch`.
    #[derive(Copy)]
    struct DefaultPrefetch {
        /// The limit on unacknowledged deliveries; 0 is unlimited.
        pub count: u32,
        /// The consumers of a channel share the limit.
        pub is_global: bool,
    }

    /// How many dead letters and due messages a node moves at once. Further ones wait in their
    /// queues.
    #[derive(Copy, Eq)]
    struct DeadLetterSettings {
        /// The messages that one queue has in flight.
        pub queue_messages: u64 = 8 * 1024,
        /// The bytes that one queue has in flight.
        pub queue_bytes: u64 = 8 << 20,
        /// The bytes that all queues of the node have in flight.
        pub node_bytes: u64 = 32 << 20,
        /// The targets of the node's messages in flight, not counting the first target of each.
        pub targets: u64 = 4096,
    }
}

/// Where a new queue's leader goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LeaderLocator {
    /// The node that the declaring client is connected to.
    ClientLocal,
    /// The node with the fewest leaders.
    #[default]
    Balanced,
    /// Any node.
    Random,
}
