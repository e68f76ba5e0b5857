//! Reports about queues, channels, exchanges, shovels and nodes.
//!
//! Nodes send these to each other as JSON, so field names are part of the cluster protocol.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::counters::{Churn, MessageStats};
use crate::series::{Counted, Window};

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
    FromQueue(u64),
}

/// Selects exchanges for a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exchanges {
    /// All exchanges, without counters per queue.
    All,
    /// The exchange with this virtual host and name.
    Named(String, String),
    /// The exchanges that routed to the queue with this id, with the counter for that queue only.
    ToQueue(u64),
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

/// The statistics of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct QueueReport {
    /// The queue's id.
    pub id: u64,
    /// Messages ready for delivery.
    pub ready: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Body bytes of the ready messages.
    pub ready_bytes: u64,
    /// Body bytes of the unacknowledged messages.
    pub unacked_bytes: u64,
    /// Messages whose bodies are in memory.
    pub hot: u64,
    /// Messages that are in the journal.
    #[serde(default)]
    pub journaled: u64,
    /// Consumers.
    pub consumers: u32,
    /// When the queue was last used, in milliseconds since 1970; `None` while it has consumers.
    pub idle_since_ms: Option<u64>,
    /// The queue's message counters.
    pub stats: MessageStats,
    /// Messages that expired.
    pub expired: u64,
    /// Messages that were dropped for a length limit.
    pub dropped: u64,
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

impl Flow {
    /// RabbitMQ's name for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Flow::Running => "running",
            Flow::Flow => "flow",
            Flow::Blocking => "blocking",
            Flow::Blocked => "blocked",
        }
    }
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
    pub deliveries: Vec<(u64, String, Numbers)>,
}

/// A consumer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConsumerReport {
    /// The consumer tag.
    pub tag: String,
    /// The id of its queue.
    pub queue_id: u64,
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
    pub queues: Vec<(u64, Counted)>,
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
    pub group: u32,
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

/// A node.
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
