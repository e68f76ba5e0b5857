//! Measurements that the reports lack. Their fields are public API, so they cannot grow.
//!
//! Nodes send these to each other as JSON. If a node sends none, the tools omit the figures.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{ChannelReport, QueueReport};

/// An object that has had no work for this long is shown as idle.
const IDLE_MS: u64 = 1000;

/// `active_ms`, if the object has been idle since.
pub fn idle_since(active_ms: u64, now_ms: u64) -> Option<u64> {
    (now_ms.saturating_sub(active_ms) >= IDLE_MS).then_some(active_ms)
}

/// RabbitMQ's `activity_status` of a consumer. `is_single` says that its queue has a single active
/// consumer.
pub fn activity_status(is_active: bool, is_single: bool) -> &'static str {
    match (is_active, is_single) {
        (false, _) => "waiting",
        (true, true) => "single_active",
        (true, false) => "up",
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Defines a report whose JSON omits the fields that have their default value.
macro_rules! details {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $field:ident: $kind:ty,)* }
     $(private { $($(#[$private_doc:meta])* $private:ident: $private_kind:ty,)* })?) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            $(
                $(#[$doc])*
                #[serde(skip_serializing_if = "is_default")]
                pub $field: $kind,
            )*
            $($(
                $(#[$private_doc])*
                #[serde(skip_serializing_if = "is_default")]
                pub(crate) $private: $private_kind,
            )*)?
        }
    };
}

details! {
    /// What a queue's leader measures beyond the [`QueueReport`].
    QueueDetails {
        /// The leader gave no details; see [`QueueDetails::estimated`].
        is_estimated: bool,
        /// The recent share of time in which the queue could deliver at once.
        consumer_capacity: f64,
        /// Bytes of memory. A body that several queues share counts for each.
        memory: u64,
        /// The ready messages whose bodies are in memory, and the bytes of those.
        ready_in_memory: (u64, u64),
        /// The same for unacknowledged messages.
        unacked_in_memory: (u64, u64),
        /// Body bytes of the messages that survive a restart.
        persistent_bytes: u64,
        /// Body bytes of the dead letters that have not reached their targets.
        dead_letter_bytes: u64,
        /// The ready messages of high priority, and the requeued ones, if the queue counts them.
        high_and_returned: Option<(u64, u64)>,
        /// The earlier `timestamp` of the next ready message and the oldest unacknowledged one.
        head_timestamp: Option<u64>,
        /// Messages that were read back from disk.
        disk_reads: u64,
        /// Messages that were written to disk.
        disk_writes: u64,
        /// When the queue last had work, in milliseconds since 1970, if it is idle.
        idle_since_ms: Option<u64>,
        /// The queue has an exclusive consumer or a single active one.
        has_sole_consumer: bool,
    }
    private {
        /// The ready messages of each priority that were never requeued.
        by_priority: Option<Vec<u64>>,
        /// The stored size of all its messages.
        stored_bytes: Option<u64>,
    }
}

impl QueueDetails {
    /// The figures that the report of a leader without details gives. The bytes assume that the
    /// ready messages have equal sizes.
    pub fn estimated(report: &QueueReport) -> QueueDetails {
        let hot = report.hot.min(report.ready);
        let bytes = (u128::from(report.ready_bytes) * u128::from(hot))
            .checked_div(u128::from(report.ready))
            .unwrap_or(0) as u64;
        QueueDetails {
            is_estimated: true,
            consumer_capacity: f64::from(u8::from(report.consumers > 0 && report.ready == 0)),
            memory: bytes + report.unacked_bytes,
            ready_in_memory: (hot, bytes),
            unacked_in_memory: (report.unacked, report.unacked_bytes),
            idle_since_ms: report.idle_since_ms,
            ..QueueDetails::default()
        }
    }

    /// The figures that the HTTP API and the CLI share, under RabbitMQ's names. A cluster journals
    /// the messages of a queue that is not `durable`, but they are not persistent.
    pub fn figures(&self, report: &QueueReport, durable: bool) -> Vec<(&'static str, Value)> {
        let (ready, unacked) = (self.ready_in_memory, self.unacked_in_memory);
        let counts = [
            ("consumers", u64::from(report.consumers)),
            ("memory", self.memory),
            ("message_bytes", report.ready_bytes + report.unacked_bytes),
            ("message_bytes_ready", report.ready_bytes),
            ("message_bytes_unacknowledged", report.unacked_bytes),
            ("message_bytes_ram", ready.1 + unacked.1),
            ("message_bytes_paged_out", self.paged_out(report).1),
            ("messages_ram", ready.0 + unacked.0),
            ("messages_ready_ram", ready.0),
            ("messages_unacknowledged_ram", unacked.0),
            ("messages_paged_out", self.paged_out(report).0),
            ("messages_persistent", report.journaled * u64::from(durable)),
        ];
        let mut all = Vec::from(counts.map(|(name, count)| (name, Value::from(count))));
        // RabbitMQ has the integer 0 for a queue without consumers.
        let capacity = match report.consumers {
            0 => Value::from(0),
            _ => Value::from(self.consumer_capacity),
        };
        all.push(("consumer_capacity", capacity.clone()));
        all.push(("consumer_utilisation", capacity));
        all.push(("head_message_timestamp", self.head_timestamp.into()));
        all.extend(
            self.stored_bytes
                .map(|bytes| ("stored_bytes", bytes.into())),
        );
        if !self.is_estimated {
            let persistent = self.persistent_bytes * u64::from(durable);
            all.push(("message_bytes_persistent", persistent.into()));
            all.push(("disk_reads", self.disk_reads.into()));
            all.push(("disk_writes", self.disk_writes.into()));
        }
        all
    }

    /// Records the stored size.
    pub fn set_stored_bytes(&mut self, stored_bytes: u64) {
        self.stored_bytes = Some(stored_bytes);
    }

    /// The stored size of the queue's messages, if its leader reports it.
    pub fn stored_bytes(&self) -> Option<u64> {
        self.stored_bytes
    }

    /// The ready messages that are only on disk, and the bytes of their bodies.
    pub fn paged_out(&self, report: &QueueReport) -> (u64, u64) {
        (
            report.ready.saturating_sub(self.ready_in_memory.0),
            report.ready_bytes.saturating_sub(self.ready_in_memory.1),
        )
    }
}

details! {
    /// The exclusive or the single active consumer of a queue.
    SoleConsumer {
        /// Its tag.
        tag: String,
        /// The id that the CLI shows for its channel.
        channel_pid: String,
        /// False for a single active consumer.
        is_exclusive: bool,
    }
}

details! {
    /// What a node knows of a channel beyond the [`ChannelReport`].
    ChannelDetails {
        /// When the channel last moved a message, in milliseconds since 1970, if it is idle.
        idle_since_ms: Option<u64>,
        /// The arguments of the consumers that have any, by tag.
        arguments: BTreeMap<String, Value>,
        /// The state of an AMQP 1.0 session and its links, under the names of RabbitMQ's fields.
        session: Option<Value>,
    }
}

/// A channel's report and details. Its JSON also decodes as a [`ChannelReport`], and the reverse.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DetailedChannel {
    /// The report.
    #[serde(flatten)]
    pub report: ChannelReport,
    /// The details.
    #[serde(default)]
    pub details: ChannelDetails,
}

impl std::ops::Deref for DetailedChannel {
    type Target = ChannelReport;

    fn deref(&self) -> &ChannelReport {
        &self.report
    }
}

details! {
    /// Sums over the open channels of a node.
    ChannelTotals {
        /// Consumers, by the label of their protocol.
        consumers: BTreeMap<String, u64>,
        /// Deliveries that are not acknowledged.
        unacknowledged: u64,
        /// Publishes that are not confirmed yet.
        unconfirmed: u64,
        /// Publishes and acknowledgements in open transactions.
        uncommitted: (u64, u64),
        /// The prefetch limits for new consumers, and the shared ones.
        prefetch: (u64, u64),
    }
}

details! {
    /// What a node knows of itself beyond the [`NodeReport`](crate::NodeReport).
    NodeDetails {
        /// Messages that the queues which it leads have read back from disk.
        disk_reads: u64,
        /// Messages that those queues have written to disk.
        disk_writes: u64,
        /// Syncs of the journal.
        syncs: u64,
        /// Their total duration in microseconds.
        sync_us: u64,
        /// The threads that run or wait for a processor.
        run_queue: u64,
        /// The failure-detection timeout in milliseconds.
        silence_ms: u64,
        /// The destinations of its log.
        log_files: Vec<String>,
        /// Its enabled plugins, by RabbitMQ's names.
        plugins: Vec<String>,
        /// The SASL mechanisms that it offers.
        mechanisms: Vec<String>,
        /// The configured `node_tags`.
        tags: BTreeMap<String, String>,
        /// The configured `cluster_tags`. The global parameter of that name replaces them.
        cluster_tags: BTreeMap<String, String>,
        /// The path prefix of its HTTP API.
        path_prefix: String,
        /// The members that it reaches, with their addresses unless those are host names.
        links: Vec<(String, Option<SocketAddr>)>,
    }
}

details! {
    /// What a node knows of a connection beyond the [`ConnectionReport`](crate::ConnectionReport).
    ConnectionDetails {
        /// Bytes of deliveries that wait for the socket.
        pending_bytes: u64,
        /// Facts of the handshakes under the names of RabbitMQ's fields, such as `ssl_cipher`.
        facts: BTreeMap<String, String>,
        /// The connection has no socket, because its client runs in the node, as a shovel does.
        is_in_process: bool,
    }
}

impl ConnectionDetails {
    /// The facts of a TLS session. A connection without TLS or without a certificate lacks some.
    pub const TLS_FACTS: [&str; 7] = [
        "ssl_protocol",
        "ssl_key_exchange",
        "ssl_cipher",
        "ssl_hash",
        "peer_cert_subject",
        "peer_cert_issuer",
        "peer_cert_validity",
    ];
}
