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
        /// Messages that consumers acknowledged.
        ack,
        /// Confirmed to publishers.
        confirm,
        /// Messages delivered to consumers in manual acknowledgement mode.
        deliver,
        /// Messages delivered to consumers or fetched with basic.get, in either acknowledgement
        /// mode.
        deliver_get,
        /// Messages delivered to consumers in automatic acknowledgement mode.
        deliver_no_ack,
        /// Unroutable messages that were dropped.
        drop_unroutable,
        /// Messages fetched with basic.get in manual acknowledgement mode.
        get,
        /// basic.get requests that found the queue empty.
        get_empty,
        /// Messages fetched with basic.get in automatic acknowledgement mode.
        get_no_ack,
        /// Published.
        publish,
        /// Delivered again.
        redeliver,
        /// Unroutable messages that were returned to their publishers.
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

numbers! {
    /// The messages that left queues or did not enter them, by reason.
    Departures {
        /// Acked, or taken in automatic acknowledgement mode.
        acknowledged,
        /// Over a TTL or a maximum age.
        expired,
        /// Dropped or refused by a length limit.
        maxlen,
        /// Over the delivery limit.
        delivery_limit,
        /// Rejected by a consumer, or by a broker that could not take them.
        rejected,
        /// Dropped or refused by deduplication.
        duplicate,
        /// Routed to no queue.
        unroutable,
        /// Purged.
        purged,
        /// Deleted with their queue.
        deleted,
        /// Taken by a shovel or a federation link, or passed on by a delay queue.
        moved,
        /// Lost to damage, or with the log of their group.
        damaged,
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
