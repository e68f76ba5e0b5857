//! The report of a queue, and the selection of its parts.

use leveret_bytes::QueueId;
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::{MessageStats, RetryReport, StuckReport, is_default};

/// Selects queues for a report.
#[derive(Clone, Copy)]
pub enum QueueSelection<'a> {
    /// The queues that this node leads.
    Led,
    /// All queues of the cluster.
    All,
    /// At least the queues with these ids. While they all have a leader, the cost does not grow
    /// with the number of the others.
    Page(&'a [QueueId]),
    /// One queue.
    One(&'a QueueInfo),
}

/// The parts of a [`QueueReport`] that cost a query of their own. The counts are always there.
#[derive(Debug, Clone, Copy, Default)]
pub struct QueueParts {
    /// The figures for which the leader looks at a queue's messages and consumers.
    pub measurements: bool,
    /// [`QueueReport::sole_consumer`]. It needs the measurements.
    pub sole_consumer: bool,
    /// [`QueueReport::retries`] and [`QueueReport::stuck`].
    pub held_back: bool,
    /// [`QueueReport::oldest_age_ms`].
    pub age: bool,
}

impl QueueParts {
    /// All parts.
    pub const ALL: QueueParts = QueueParts {
        measurements: true,
        sole_consumer: true,
        held_back: true,
        age: true,
    };
}

/// Reports by queue id. A report is boxed because the map's spare slots would double the memory of
/// a listing.
pub type ReportsByQueue = FxHashMap<QueueId, Box<QueueReport>>;

/// The statistics of a queue, from its leader.
///
/// Its JSON lacks the sole consumer and the messages that are held back, which have their own queries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueReport {
    /// The queue's id.
    #[serde(skip_serializing_if = "is_default")]
    pub id: QueueId,
    /// Messages ready for delivery.
    #[serde(skip_serializing_if = "is_default")]
    pub ready: u64,
    /// Messages delivered and not acknowledged.
    #[serde(skip_serializing_if = "is_default")]
    pub unacked: u64,
    /// Body bytes of the ready messages.
    #[serde(skip_serializing_if = "is_default")]
    pub ready_bytes: u64,
    /// Body bytes of the unacknowledged messages.
    #[serde(skip_serializing_if = "is_default")]
    pub unacked_bytes: u64,
    /// Messages whose bodies are in memory.
    #[serde(skip_serializing_if = "is_default")]
    pub hot: u64,
    /// Messages that are in the journal.
    #[serde(skip_serializing_if = "is_default")]
    pub journaled: u64,
    /// Consumers.
    #[serde(skip_serializing_if = "is_default")]
    pub consumers: u32,
    /// The queue's message counters.
    #[serde(skip_serializing_if = "is_default")]
    pub stats: MessageStats,
    /// Messages that expired.
    #[serde(skip_serializing_if = "is_default")]
    pub expired: u64,
    /// Messages that were dropped for a length limit.
    #[serde(skip_serializing_if = "is_default")]
    pub dropped: u64,

    /// The leader gave no measurements, so those that follow from the counts are estimates.
    #[serde(skip)]
    pub is_estimated: bool,
    /// The recent share of time in which the queue could deliver at once.
    #[serde(skip_serializing_if = "is_default")]
    pub consumer_capacity: f64,
    /// Bytes of memory. A body that several queues share counts for each.
    #[serde(skip_serializing_if = "is_default")]
    pub memory: u64,
    /// The ready messages whose bodies are in memory, and the bytes of those.
    #[serde(skip_serializing_if = "is_default")]
    pub ready_in_memory: (u64, u64),
    /// The same for unacknowledged messages.
    #[serde(skip_serializing_if = "is_default")]
    pub unacked_in_memory: (u64, u64),
    /// Body bytes of the messages that survive a restart.
    #[serde(skip_serializing_if = "is_default")]
    pub persistent_bytes: u64,
    /// Body bytes of the dead letters that have not reached their targets.
    #[serde(skip_serializing_if = "is_default")]
    pub dead_letter_bytes: u64,
    /// The ready messages of high priority, and the requeued ones, if the queue counts them.
    #[serde(skip_serializing_if = "is_default")]
    pub high_and_returned: Option<(u64, u64)>,
    /// The earlier `timestamp` of the next ready message and the oldest unacknowledged one.
    #[serde(skip_serializing_if = "is_default")]
    pub head_timestamp: Option<u64>,
    /// Messages that were read back from disk.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_reads: u64,
    /// Messages that were written to disk.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_writes: u64,
    /// When the queue last had work, in milliseconds since 1970, if it is idle.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_since_ms: Option<u64>,
    /// The queue has an exclusive consumer or a single active one.
    #[serde(skip_serializing_if = "is_default")]
    pub has_sole_consumer: bool,
    /// The ready messages of each priority that were never requeued, in a quorum queue that has the
    /// priorities of RabbitMQ 4.3.
    #[serde(skip_serializing_if = "is_default")]
    pub by_priority: Option<Vec<u64>>,
    /// The stored size of all its messages.
    #[serde(skip_serializing_if = "is_default")]
    pub stored_bytes: Option<u64>,

    /// The exclusive or the single active consumer.
    #[serde(skip)]
    pub sole_consumer: Option<SoleConsumer>,
    /// The messages that wait for a delayed retry, if there are any.
    #[serde(skip)]
    pub retries: Option<RetryReport>,
    /// The dead letters or due messages that cannot enter their targets, if there are any.
    #[serde(skip)]
    pub stuck: Option<StuckReport>,
    /// The age of the oldest message in milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub oldest_age_ms: Option<u64>,
}

impl QueueReport {
    /// The messages whose bodies are in memory, and the bytes of those.
    pub fn in_memory(&self) -> (u64, u64) {
        let (ready, unacked) = (self.ready_in_memory, self.unacked_in_memory);
        (ready.0 + unacked.0, ready.1 + unacked.1)
    }

    /// The ready messages that are only on disk, and the bytes of their bodies.
    pub fn paged_out(&self) -> (u64, u64) {
        (
            self.ready.saturating_sub(self.ready_in_memory.0),
            self.ready_bytes.saturating_sub(self.ready_in_memory.1),
        )
    }
}

/// The exclusive or the single active consumer of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SoleConsumer {
    /// Its tag.
    #[serde(skip_serializing_if = "is_default")]
    pub tag: String,
    /// The id that the CLI shows for its channel.
    #[serde(skip_serializing_if = "is_default")]
    pub channel_pid: String,
    /// False for a single active consumer.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exclusive: bool,
}
