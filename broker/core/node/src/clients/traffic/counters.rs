//! The node's event counters.
//!
//! A connection counts in plain fields ([`Counts`]) and adds them to the node's atomics once per
//! poll, so counting touches no shared memory on the hot path.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_stats::MessageStats;
use litemap::LiteMap;
use parking_lot::Mutex;

/// The types of queue that deliveries are counted by. Direct replies come from a `volatile` one.
pub(crate) const QUEUE_TYPES: [&str; 4] = ["classic", "quorum", "stream", "volatile"];

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Plain counter values: a connection's since it last added them to the node's, or a
        /// snapshot of the node's.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counts {
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The node's counters since startup.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($name: AtomicU64,)*
            /// The [`MessageStats`] of consumers, in the order of [`QUEUE_TYPES`].
            by_type: [[AtomicU64; MessageStats::NAMES.len()]; QUEUE_TYPES.len()],
            /// The counters of the protocols other than AMQP 0-9-1, by label.
            protocols: Mutex<LiteMap<&'static str, Arc<Counters>>>,
        }

        impl Counters {
            /// Adds a connection's counts and resets them to zero.
            pub fn add(&self, counts: &mut Counts) {
                $(if counts.$name > 0 {
                    self.$name.fetch_add(counts.$name, Ordering::Relaxed);
                    counts.$name = 0;
                })*
            }

            /// Reads all counters.
            pub fn read(&self) -> Counts {
                let mut sum = self.read_own();
                for other in self.protocols.lock().values() {
                    $(sum.$name += other.$name.load(Ordering::Relaxed);)*
                }
                sum
            }

            fn read_own(&self) -> Counts {
                Counts { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    /// Messages published.
    messages_received,
    /// Messages published on channels in confirm mode.
    messages_received_confirm,
    /// Publishes confirmed.
    messages_confirmed,
    /// Messages routed, counted once per target queue.
    messages_routed,
    /// Unroutable messages that were dropped.
    messages_unroutable_dropped,
    /// Unroutable messages that were returned.
    messages_unroutable_returned,
    /// Deliveries in automatic acknowledgement mode.
    messages_delivered_auto_ack,
    /// Deliveries in manual acknowledgement mode.
    messages_delivered_manual_ack,
    /// Messages fetched by `basic.get` in automatic acknowledgement mode.
    messages_got_auto_ack,
    /// Messages fetched by `basic.get` in manual acknowledgement mode.
    messages_got_manual_ack,
    /// Calls of `basic.get` on an empty queue.
    messages_get_empty,
    /// Deliveries of messages that may have been delivered before.
    messages_redelivered,
    /// Messages acknowledged.
    messages_acknowledged,
    /// Total bytes of published bodies.
    published_bytes,
    /// Bodies of up to 100 bytes. The size buckets are not cumulative.
    published_100,
    /// Bodies over 100 bytes and up to 1 kB.
    published_1k,
    /// Bodies over 1 kB and up to 10 kB.
    published_10k,
    /// Bodies over 10 kB and up to 100 kB.
    published_100k,
    /// Bodies over 100 kB and up to 1 MB.
    published_1m,
    /// Bodies over 1 MB and up to 10 MB.
    published_10m,
    /// Bodies over 10 MB and up to 50 MB.
    published_50m,
    /// Bodies over 50 MB and up to 100 MB.
    published_100m,
    /// Bodies over 100 MB.
    published_more,
    /// Messages that were dead-lettered because they were rejected.
    dead_lettered_rejected,
    /// Messages that were dead-lettered because they expired.
    dead_lettered_expired,
    /// Messages that were dead-lettered because of a length limit.
    dead_lettered_maxlen,
    /// Messages that were dead-lettered because of the delivery limit.
    dead_lettered_delivery_limit,
    /// Connections opened.
    connections_opened,
    /// Connections closed.
    connections_closed,
    /// Channels opened.
    channels_opened,
    /// Channels closed.
    channels_closed,
    /// Queue declares, including those of existing queues.
    queues_declared,
    /// Queues created.
    queues_created,
    /// Queues deleted.
    queues_deleted,
}

impl Counters {
    pub(crate) fn of_protocol(&self, label: &'static str) -> Arc<Counters> {
        Arc::clone(self.protocols.lock().entry(label).or_default())
    }

    /// Adds the deliveries and acknowledgements of `stats` for the queue type at this index.
    #[inline]
    pub(crate) fn add_of_type(&self, at: usize, stats: &MessageStats) {
        let own = MessageStats {
            ack: stats.ack,
            deliver: stats.deliver,
            deliver_no_ack: stats.deliver_no_ack,
            get: stats.get,
            get_empty: stats.get_empty,
            get_no_ack: stats.get_no_ack,
            redeliver: stats.redeliver,
            ..MessageStats::default()
        };
        for (counter, value) in self.by_type[at].iter().zip(own.values()) {
            if value > 0 {
                counter.fetch_add(value, Ordering::Relaxed);
            }
        }
    }

    /// The deliveries and acknowledgements of each protocol that [`Counters::by_protocol`] lists,
    /// with the protocol's label and the type of the queues.
    pub fn by_queue_type(&self) -> Vec<(&'static str, &'static str, MessageStats)> {
        let others = self.protocols.lock();
        let own = (leveret_stats::ProtocolName::AMQP_0_9_1.label(), self);
        let others = others.iter().map(|(label, it)| (*label, &**it));
        let mut all = Vec::new();
        for (label, counters) in [own].into_iter().chain(others) {
            for (kind, values) in QUEUE_TYPES.into_iter().zip(&counters.by_type) {
                let mut it = MessageStats::of(values.each_ref().map(|n| n.load(Ordering::Relaxed)));
                it.deliver_get = it.deliver + it.deliver_no_ack + it.get + it.get_no_ack;
                all.push((label, kind, it));
            }
        }
        all
    }

    /// The counts of AMQP 0-9-1, and of each other protocol that has had a client.
    pub fn by_protocol(&self) -> Vec<(&'static str, Counts)> {
        let own = (
            leveret_stats::ProtocolName::AMQP_0_9_1.label(),
            self.read_own(),
        );
        let others = self.protocols.lock();
        let others = others.iter().map(|(label, it)| (*label, it.read_own()));
        [own].into_iter().chain(others).collect()
    }
}

impl Counts {
    /// Counts a publish that was routed to `queues` queues.
    #[inline]
    pub fn received(&mut self, confirm: bool, queues: usize) {
        self.messages_received += 1;
        self.messages_routed += queues as u64;
        self.messages_received_confirm += u64::from(confirm);
    }

    /// Counts the body size of a publish.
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

    /// The body size histogram, as (upper bound in bytes, count). The counts are not cumulative.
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

    /// Counts an unroutable publish.
    pub fn unroutable(&mut self, returned: bool) {
        if returned {
            self.messages_unroutable_returned += 1;
        } else {
            self.messages_unroutable_dropped += 1;
        }
    }

    /// Counts a delivery.
    #[inline]
    pub fn delivered(&mut self, no_ack: bool, redelivered: bool) {
        if no_ack {
            self.messages_delivered_auto_ack += 1;
        } else {
            self.messages_delivered_manual_ack += 1;
        }
        self.messages_redelivered += u64::from(redelivered);
    }

    /// Counts a message fetched by `basic.get`.
    pub fn got(&mut self, no_ack: bool, redelivered: bool) {
        if no_ack {
            self.messages_got_auto_ack += 1;
        } else {
            self.messages_got_manual_ack += 1;
        }
        self.messages_redelivered += u64::from(redelivered);
    }

    /// Counts a `basic.get` on an empty queue.
    pub fn get_empty(&mut self) {
        self.messages_get_empty += 1;
    }
}
