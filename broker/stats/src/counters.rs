//! Counters of messages and of object churn, under RabbitMQ's names.

use serde::{Deserialize, Serialize};

macro_rules! numbers {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $field:ident,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl $name {
            /// The names, in the order of [`Self::values`].
            pub const NAMES: &'static [&'static str] = &[$(stringify!($field)),*];

            /// The counters' values.
            pub fn values(&self) -> [u64; $name::NAMES.len()] {
                [$(self.$field),*]
            }

            /// The inverse of [`Self::values`].
            pub fn of([$($field),*]: [u64; $name::NAMES.len()]) -> Self {
                $name { $($field),* }
            }

            /// Adds `other` to these counters.
            pub fn add(&mut self, other: &Self) {
                $(self.$field += other.$field;)*
            }
        }
    };
}

numbers! {
    /// Message counters, as in RabbitMQ's `message_stats`.
    MessageStats {
        /// Acknowledged.
        ack,
        /// Confirmed to publishers.
        confirm,
        /// Delivered with acknowledgement.
        deliver,
        /// Delivered and fetched, with acknowledgement or without.
        deliver_get,
        /// Delivered without acknowledgement.
        deliver_no_ack,
        /// Dropped because no queue took them.
        drop_unroutable,
        /// Fetched with acknowledgement.
        get,
        /// Fetches from an empty queue.
        get_empty,
        /// Fetched without acknowledgement.
        get_no_ack,
        /// Published.
        publish,
        /// Delivered again.
        redeliver,
        /// Returned because no queue took them.
        return_unroutable,
    }
}

numbers! {
    /// Counters of created and deleted objects, as in RabbitMQ's `churn_rates`.
    Churn {
        /// Channels closed.
        channel_closed,
        /// Channels opened.
        channel_created,
        /// Connections closed.
        connection_closed,
        /// Connections opened.
        connection_created,
        /// Queues created.
        queue_created,
        /// Queue declarations, including those of existing queues.
        queue_declared,
        /// Queues deleted.
        queue_deleted,
    }
}

impl MessageStats {
    /// The counters that RabbitMQ reports for a queue.
    pub const OF_QUEUE: &'static [&'static str] = &[
        "ack",
        "deliver",
        "deliver_get",
        "deliver_no_ack",
        "get",
        "get_empty",
        "get_no_ack",
        "publish",
        "redeliver",
    ];
}
