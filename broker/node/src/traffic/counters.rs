//! What the node has done, in numbers.
//!
//! A connection counts in plain fields ([`Counts`]) and adds them to the node's atomics once a turn, so that the hot path
//! touches no shared memory for them.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Numbers of one connection since they were last added to the node's.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The node's numbers since its start.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($name: AtomicU64,)*
        }

        impl Counters {
            /// Adds a connection's numbers and sets them back.
            pub fn add(&self, counts: &mut Counts) {
                $(if counts.$name > 0 {
                    self.$name.fetch_add(counts.$name, Ordering::Relaxed);
                    counts.$name = 0;
                })*
            }

            /// All numbers now.
            pub fn read(&self) -> Counts {
                Counts { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Messages published.
    messages_received,
    /// Of these, on channels in confirm mode.
    messages_received_confirm,
    /// Publishes confirmed.
    messages_confirmed,
    /// Messages routed to queues, once for each of them.
    messages_routed,
    /// Messages that no queue took, dropped.
    messages_unroutable_dropped,
    /// Messages that no queue took, returned.
    messages_unroutable_returned,
    /// Deliveries without acknowledgement.
    messages_delivered_auto_ack,
    /// Deliveries with acknowledgement.
    messages_delivered_manual_ack,
    /// basic.get without acknowledgement.
    messages_got_auto_ack,
    /// basic.get with acknowledgement.
    messages_got_manual_ack,
    /// basic.get on an empty queue.
    messages_get_empty,
    /// Deliveries of messages that may have been delivered before.
    messages_redelivered,
    /// Messages acknowledged.
    messages_acknowledged,
    /// Bytes of the bodies that were published.
    published_bytes,
    /// Bodies of at most 100 bytes, and so on, each without those before it.
    published_100,
    /// Of at most 1 kB.
    published_1k,
    /// Of at most 10 kB.
    published_10k,
    /// Of at most 100 kB.
    published_100k,
    /// Of at most 1 MB.
    published_1m,
    /// Of at most 10 MB.
    published_10m,
    /// Of at most 50 MB.
    published_50m,
    /// Of at most 100 MB.
    published_100m,
    /// Larger ones.
    published_more,
    /// Messages that were dead-lettered because they were rejected.
    dead_lettered_rejected,
    /// Because they expired.
    dead_lettered_expired,
    /// Because of a length limit.
    dead_lettered_maxlen,
    /// Because they came back too often.
    dead_lettered_delivery_limit,
    /// Connections opened.
    connections_opened,
    /// Connections closed.
    connections_closed,
    /// Channels opened.
    channels_opened,
    /// Channels closed.
    channels_closed,
    /// Queues declared (also when they were there).
    queues_declared,
    /// Queues created.
    queues_created,
    /// Queues deleted.
    queues_deleted,
}

impl Counts {
    /// A publish, and to how many queues it was routed.
    #[inline]
    pub fn received(&mut self, confirm: bool, queues: usize) {
        self.messages_received += 1;
        self.messages_routed += queues as u64;
        self.messages_received_confirm += u64::from(confirm);
    }

    /// The body of a publish.
    #[inline]
    pub fn sized(&mut self, bytes: usize) {
        self.published_bytes += bytes as u64;
        let bucket = match bytes {
            0..=100 => &mut self.published_100,
            101..=1_000 => &mut self.published_1k,
            1_001..=10_000 => &mut self.published_10k,
            10_001..=100_000 => &mut self.published_100k,
            100_001..=1_000_000 => &mut self.published_1m,
            1_000_001..=10_000_000 => &mut self.published_10m,
            10_000_001..=50_000_000 => &mut self.published_50m,
            50_000_001..=100_000_000 => &mut self.published_100m,
            _ => &mut self.published_more,
        };
        *bucket += 1;
    }

    /// Upper bounds in bytes of the sizes that are told apart, and how many bodies fell below each and not below the one before.
    pub fn sizes(&self) -> [(f64, u64); 9] {
        [
            (100.0, self.published_100),
            (1e3, self.published_1k),
            (1e4, self.published_10k),
            (1e5, self.published_100k),
            (1e6, self.published_1m),
            (1e7, self.published_10m),
            (5e7, self.published_50m),
            (1e8, self.published_100m),
            (f64::INFINITY, self.published_more),
        ]
    }

    /// A publish that no queue takes.
    pub fn unroutable(&mut self, returned: bool) {
        if returned {
            self.messages_unroutable_returned += 1;
        } else {
            self.messages_unroutable_dropped += 1;
        }
    }

    /// A delivery.
    #[inline]
    pub fn delivered(&mut self, no_ack: bool, redelivered: bool) {
        if no_ack {
            self.messages_delivered_auto_ack += 1;
        } else {
            self.messages_delivered_manual_ack += 1;
        }
        self.messages_redelivered += u64::from(redelivered);
    }

    /// A message fetched by basic.get.
    pub fn got(&mut self, no_ack: bool, redelivered: bool) {
        if no_ack {
            self.messages_got_auto_ack += 1;
        } else {
            self.messages_got_manual_ack += 1;
        }
        self.messages_redelivered += u64::from(redelivered);
    }

    /// basic.get on an empty queue.
    pub fn get_empty(&mut self) {
        self.messages_get_empty += 1;
    }
}
