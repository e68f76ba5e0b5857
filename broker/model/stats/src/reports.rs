//! Reports about channels, exchanges, shovels and nodes.
//!
//! Nodes send these to each other as JSON, so field names are part of the cluster protocol.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use leveret_bytes::{GroupId, QueueId};
use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::counters::{Churn, MessageStats};
use crate::fields::{Cell, pid};
use crate::is_default;
use crate::series::{Counted, Window};

/// An object that has had no work for this long is shown as idle.
const IDLE_MS: u64 = 1000;

/// `active_ms`, if the object has been idle since.
pub fn idle_since(active_ms: u64, now_ms: u64) -> Option<u64> {
    (now_ms.saturating_sub(active_ms) >= IDLE_MS).then_some(active_ms)
}

/// Selects the connections to report with samples. Each can have hundreds of samples, so there is
/// no way to select all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Samples {
    /// The sample times.
    pub window: Window,
    /// The names of the selected connections.
    pub of: BTreeSet<String>,
}

/// Selects channels for a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channels {
    /// All channels.
    All,
    /// The channels of the connections with these names.
    OfConnections(BTreeSet<String>),
    /// The channels that published to the exchange with this virtual host and name.
    ToExchange(String, String),
    /// The channels that consume from, or received a message from, the queue with this id.
    FromQueue(QueueId),
}

/// Selects exchanges for a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exchanges {
    /// All exchanges, without counters per queue.
    All,
    /// The exchange with this virtual host and name.
    Named(String, String),
    /// The exchanges that routed to the queue with this id, with the counter for that queue only.
    ToQueue(QueueId),
}

/// The nodes that host a queue.
#[derive(Debug, Clone, Default)]
pub struct Place {
    /// The leader; `None` during an election.
    pub leader: Option<String>,
    /// The nodes that have a replica.
    pub members: Vec<String>,
    /// The members that are up.
    pub online: Vec<String>,
    /// The members that are up and keep up with the leader.
    pub synchronised: Vec<String>,
}

/// The flow-control state of a connection or channel, under RabbitMQ's names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Flow {
    /// Publishes are not held back.
    #[default]
    Running,
    /// Backpressure held publishes back within the last five seconds.
    Flow,
    /// An alarm is raised and will block the next publish.
    Blocking,
    /// An alarm is blocking publishes.
    Blocked,
}

/// Counters by name, with the names of [`MessageStats`].
pub type Numbers = Vec<(Cow<'static, str>, Counted)>;

/// A channel.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChannelReport {
    /// The channel number.
    pub number: u16,
    /// The flow-control state.
    #[serde(default)]
    pub flow: Flow,
    /// Its connection's name.
    pub connection: String,
    /// The node that the client is connected to.
    pub node: String,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// Whether the channel is in confirm mode.
    pub confirm: bool,
    /// Whether the channel is in transaction mode.
    pub transactional: bool,
    /// The prefetch limit for each new consumer; 0 means unlimited.
    pub prefetch_count: u32,
    /// The prefetch limit shared by all consumers; 0 means unlimited.
    pub global_prefetch_count: u32,
    /// Deliveries that are not acknowledged.
    pub unacknowledged: u64,
    /// Publishes that are not confirmed yet.
    #[serde(default)]
    pub unconfirmed: u64,
    /// Publishes and acknowledgements in the open transaction.
    #[serde(default)]
    pub uncommitted: (u64, u64),
    /// Its consumers.
    pub consumers: Vec<ConsumerReport>,
    /// The channel's message counters.
    #[serde(default)]
    pub stats: MessageStats,
    /// The nonzero counters of `stats`, with their rates.
    pub numbers: Numbers,
    /// The counters `publish`, `confirm`, `drop_unroutable` and `return_unroutable` per exchange.
    /// Serialized as `exchanges`, because older nodes use `publishes` for other data.
    #[serde(default, rename = "exchanges")]
    pub publishes: Vec<(String, Numbers)>,
    /// Delivery counters per queue: id, name and counters.
    pub deliveries: Vec<(QueueId, String, Numbers)>,
    /// When the channel last moved a message, in milliseconds since 1970, if it is idle.
    #[serde(default, skip_serializing_if = "is_default")]
    pub idle_since_ms: Option<u64>,
    /// The state of an AMQP 1.0 session and its links, under the names of RabbitMQ's fields.
    #[serde(default, skip_serializing_if = "is_default")]
    pub session: Option<Value>,
    /// Its connection's id. Not sent to other nodes.
    #[serde(skip)]
    pub connection_id: Option<OwnerId>,
    /// The number of consumers that their queues have just cancelled, and that `consumers`
    /// therefore lacks. Not sent to other nodes.
    #[serde(skip)]
    pub cancelled_consumers: usize,
}

impl ChannelReport {
    /// `CONNECTION (NUMBER)`, as RabbitMQ names channels.
    pub fn name(&self) -> String {
        format!("{} ({})", self.connection, self.number)
    }

    pub(crate) fn pid(&self) -> Option<String> {
        Some(pid(&self.node, self.connection_id?, self.number))
    }
}

/// Sums over the open channels of a node.
#[derive(Debug, Default)]
pub struct ChannelTotals {
    /// Consumers, by the label of their protocol.
    pub consumers: BTreeMap<String, u64>,
    /// Deliveries that are not acknowledged.
    pub unacknowledged: u64,
    /// Publishes that are not confirmed yet.
    pub unconfirmed: u64,
    /// Publishes and acknowledgements in open transactions.
    pub uncommitted: (u64, u64),
    /// The prefetch limits for new consumers, and the shared ones.
    pub prefetch: (u64, u64),
}

/// Sends a cell as its plain JSON.
mod plain_json {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::Cell;

    pub fn serialize<S: Serializer>(cell: &Option<Cell>, out: S) -> Result<S::Ok, S::Error> {
        cell.clone().map(Cell::into_json).serialize(out)
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Option<Cell>, D::Error> {
        Ok(Option::deserialize(input)?.map(Cell::Json))
    }
}

/// A consumer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ConsumerReport {
    /// The consumer tag.
    pub tag: String,
    /// The id of its queue.
    pub queue_id: QueueId,
    /// The name of its queue.
    pub queue: String,
    /// Whether deliveries must be acknowledged.
    pub ack_required: bool,
    /// The prefetch limit; 0 means unlimited.
    pub prefetch_count: u32,
    /// Whether the consumer is exclusive.
    pub exclusive: bool,
    /// Whether the consumer is active and so receives deliveries.
    pub active: bool,
    /// `x-priority`.
    pub priority: i32,
    /// Its arguments, if it has any: a table on its own node, and plain JSON on the others.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "plain_json")]
    pub arguments: Option<Cell>,
}

/// The traffic through an exchange on one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ExchangeReport {
    /// The virtual host.
    pub vhost: String,
    /// The exchange.
    pub name: String,
    /// Messages published to it.
    pub incoming: Counted,
    /// Messages routed onward, counted once per destination queue.
    pub outgoing: Counted,
    /// `outgoing` per queue id.
    pub queues: Vec<(QueueId, Counted)>,
}

/// The traffic of a virtual host on one node, over both open and closed connections.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VhostReport {
    /// The virtual host.
    pub name: String,
    /// Bytes from clients.
    pub received_bytes: Counted,
    /// Bytes to clients.
    pub sent_bytes: Counted,
    /// Publishes that were confirmed.
    pub confirmed: Counted,
    /// Publishes that were dropped because no queue took them.
    pub dropped: Counted,
    /// Publishes that were returned because no queue took them.
    pub returned: Counted,
}

/// An address that a node listens on.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListenerReport {
    /// The address.
    pub address: SocketAddr,
    /// RabbitMQ's name for the protocol: `amqp`, `amqp/ssl`, `http`, `https`, `http/prometheus`,
    /// `https/prometheus` or `clustering`.
    pub protocol: String,
}

/// Alarms of a node.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct AlarmReport {
    /// Memory is above the watermark.
    pub memory: bool,
    /// Free disk space is below the limit.
    pub disk: bool,
    /// The node cannot reach a majority of its cluster.
    pub minority: bool,
}

/// A Raft group, as one of its members sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GroupReport {
    /// The group's id; 0 is the metadata group.
    pub group: GroupId,
    /// The leader, if one is known.
    pub leader: Option<String>,
    /// Whether this member is the leader.
    pub leads: bool,
    /// The term.
    pub term: u64,
    /// The index of this member's last log entry.
    pub last_log_index: u64,
    /// The index of the last committed entry.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
    /// The index of the last entry in the latest snapshot.
    pub snapshot_index: u64,
    /// A moving average of the commit latency in microseconds.
    pub commit_recent_us: u64,
    /// On the leader: the number of entries by which each follower lags, if that is known.
    pub lags: Vec<(String, u64)>,
    /// On the leader: the entries not yet written to its own disk.
    #[serde(default)]
    pub own_lag: u64,
    /// How many more members can fail before the group loses its majority.
    pub spare: usize,
}

impl GroupReport {
    /// Removes the lags that are not measurements. A leader counts a member that has never
    /// answered it as lacking the whole log, and a deposed leader's figures are out of date.
    pub fn drop_unknown_lags(&mut self) {
        let (leads, log) = (self.leads, self.last_log_index);
        self.lags
            .retain(|(_, lag)| leads && (*lag == 0 || *lag < log));
    }
}

/// A distribution of observed values, as a count per bucket.
#[derive(Debug, Clone, Default)]
pub struct Histogram {
    /// Each bucket's exclusive upper bound and its count, which is not cumulative. The last bound
    /// may be infinite.
    pub buckets: Vec<(f64, u64)>,
    /// The sum of the values.
    pub sum: f64,
}

/// A node. The fields from `disk_reads` on are empty unless the query has asked for them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node's name.
    pub name: String,
    /// Whether the node is running and answered.
    pub running: bool,
    /// The node is unreachable, but its process is not known to have exited.
    #[serde(default)]
    pub silent: bool,
    /// The node was drained: it leads no group and serves no clients.
    pub maintenance: bool,
    /// Why stopping the node would cost a group its majority; `None` if stopping is safe or the
    /// node is standalone.
    #[serde(default)]
    pub critical: Option<String>,
    /// Milliseconds since its start.
    pub uptime_ms: u64,
    /// The process id.
    pub os_pid: u32,
    /// Bytes of memory it uses.
    pub mem_used: u64,
    /// Bytes of memory at which publishers are blocked.
    pub mem_limit: u64,
    /// Free bytes on the disk that holds the data directory.
    pub disk_free: u64,
    /// Bytes of free disk below which publishers are blocked.
    pub disk_free_limit: u64,
    /// Open file descriptors.
    pub fd_used: u64,
    /// The limit on file descriptors.
    pub fd_total: u64,
    /// Cores.
    pub processors: u64,
    /// Its alarms.
    pub alarms: AlarmReport,
    /// The node's data directory.
    pub db_dir: String,
    /// The files that its settings came from.
    #[serde(default)]
    pub config_files: Vec<String>,
    /// The node's listeners.
    pub listeners: Vec<ListenerReport>,
    /// Open connections.
    pub connections: u64,
    /// The connection limit; `None` means unlimited.
    pub connection_max: Option<u64>,
    /// Open channels.
    pub channels: u64,
    /// The open channels that have published.
    pub publishers: u64,
    /// The node's message counters.
    pub stats: MessageStats,
    /// Publishes that reached a queue.
    pub routed: u64,
    /// Publishes on channels in confirm mode.
    pub received_confirm: u64,
    /// The sizes of published bodies. Not sent to other nodes, because JSON has no infinity.
    #[serde(skip)]
    pub message_bytes: Histogram,
    /// Dead-lettered messages by reason: rejected, expired, length limit, delivery limit.
    #[serde(default)]
    pub dead_lettered: [u64; 4],
    /// Created and deleted connections, channels and queues.
    pub churn: Churn,
    /// Leader changes that the node has seen.
    pub failovers: u64,
    /// Seconds without a known leader in each failover. Not sent to other nodes.
    #[serde(skip)]
    pub failover_pause_seconds: Histogram,
    /// Seconds from proposing an entry to applying it, in the groups that the node leads. Not sent
    /// to other nodes.
    #[serde(skip)]
    pub commit_seconds: Histogram,
    /// The node's Raft groups; empty on a standalone node.
    pub groups: Vec<GroupReport>,
    /// The durations of journal syncs in seconds. Not sent to other nodes.
    #[serde(skip)]
    pub journal_sync_seconds: Histogram,
    /// Records per journal batch. Not sent to other nodes.
    #[serde(skip)]
    pub journal_batch_records: Histogram,
    /// Bytes that the journal wrote.
    pub journal_written_bytes: u64,
    /// Write calls of the journal.
    pub journal_writes: u64,
    /// Messages that the queues which it leads have read back from disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_reads: u64,
    /// Messages that those queues have written to disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_writes: u64,
    /// Syncs of the journal.
    #[serde(default, skip_serializing_if = "is_default")]
    pub syncs: u64,
    /// Their total duration in microseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sync_us: u64,
    /// The threads that run or wait for a processor.
    #[serde(default, skip_serializing_if = "is_default")]
    pub run_queue: u64,
    /// The failure-detection timeout in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub silence_ms: u64,
    /// The destinations of its log.
    #[serde(default, skip_serializing_if = "is_default")]
    pub log_files: Vec<String>,
    /// Its enabled plugins, by RabbitMQ's names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plugins: Vec<String>,
    /// The SASL mechanisms that it offers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mechanisms: Vec<String>,
    /// The configured `node_tags`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tags: BTreeMap<String, String>,
    /// The configured `cluster_tags`. The global parameter of that name replaces them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cluster_tags: BTreeMap<String, String>,
    /// The path prefix of its HTTP API.
    #[serde(default, skip_serializing_if = "is_default")]
    pub path_prefix: String,
    /// The members that it reaches, with their addresses unless those are host names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub links: Vec<(String, Option<SocketAddr>)>,
}

/// A shovel.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ShovelReport {
    /// The virtual host that its parameter is in.
    pub vhost: String,
    /// The shovel's name.
    pub name: String,
    /// The node that it runs on.
    pub node: String,
    /// `starting`, `running` or `terminated`.
    pub state: String,
    /// Whether the destination is blocking publishes.
    pub blocked: bool,
    /// Why it is terminated.
    pub reason: String,
    /// The source URI without credentials; empty unless the shovel is running.
    pub src_uri: String,
    /// The destination URI without credentials; empty unless the shovel is running.
    pub dest_uri: String,
    /// The queues and exchanges at both ends, under RabbitMQ's keys (`src_queue`, ...).
    pub ends: Vec<(String, String)>,
    /// Messages that it has moved since it was started on its node.
    pub moved: u64,
    /// When the state changed last, milliseconds since 1970.
    pub changed_ms: u64,
}
