//! Reports about queues, connections, channels, exchanges, shovels and nodes.
//!
//! Nodes send these to each other as JSON, so field names are part of the cluster protocol.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::SocketAddr;

use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::counters::{Churn, MessageStats};
use crate::series::{Counted, Window};

/// Whose numbers are wanted at the times of a window: each has hundreds, so nobody gets those of all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Samples {
    /// The times.
    pub window: Window,
    /// Names of connections.
    pub of: BTreeSet<String>,
}

/// Which channels are asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Channels {
    /// All of them.
    All,
    /// Those of the connections of these names.
    OfConnections(BTreeSet<String>),
    /// Those that published to an exchange: its virtual host and name.
    ToExchange(String, String),
    /// Those that consume from the queue of this id, or had something out of it.
    FromQueue(u64),
}

/// Which exchanges are asked for, and whether by queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Exchanges {
    /// All of them, without their queues.
    All,
    /// The one of this virtual host and name.
    Named(String, String),
    /// Those that passed something on to the queue of this id, with it alone.
    ToQueue(u64),
}

/// Where a queue is.
#[derive(Debug, Clone, Default)]
pub struct Place {
    /// The node that leads it; none is known during an election.
    pub leader: Option<String>,
    /// The nodes that hold it.
    pub members: Vec<String>,
    /// Of these, the ones that are up.
    pub online: Vec<String>,
}

/// The numbers of a queue.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct QueueReport {
    /// Its id.
    pub id: u64,
    /// Messages that wait.
    pub ready: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Bytes of the bodies that wait.
    pub ready_bytes: u64,
    /// Bytes of the bodies that are not acknowledged.
    pub unacked_bytes: u64,
    /// Messages whose bodies are in memory.
    pub hot: u64,
    /// Messages that are in the journal.
    #[serde(default)]
    pub journaled: u64,
    /// Consumers.
    pub consumers: u32,
    /// When it was last used, milliseconds since 1970; `None` while it has consumers.
    pub idle_since_ms: Option<u64>,
    /// What happened to its messages.
    pub stats: MessageStats,
    /// Messages that expired.
    pub expired: u64,
    /// Messages that were dropped for a length limit.
    pub dropped: u64,
}

/// How the publishes of a connection or channel go on, by RabbitMQ's words.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Flow {
    /// As they come.
    #[default]
    Running,
    /// They came faster than they could be kept, and were held back within the last five seconds.
    Flow,
    /// An alarm is on, and will block the first one.
    Blocking,
    /// They are blocked by an alarm.
    Blocked,
}

impl Flow {
    /// RabbitMQ's word.
    pub fn as_str(self) -> &'static str {
        match self {
            Flow::Running => "running",
            Flow::Flow => "flow",
            Flow::Blocking => "blocking",
            Flow::Blocked => "blocked",
        }
    }
}

/// A connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConnectionReport {
    /// Its identity.
    pub id: OwnerId,
    /// The node that has it.
    pub node: String,
    /// `peer -> local`.
    pub name: String,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// The node's address.
    pub local: SocketAddr,
    /// TLS is spoken.
    pub tls: bool,
    /// The name that the client gave it.
    pub client_name: Option<String>,
    /// What the client said of itself.
    pub client_properties: Value,
    /// How the user was authenticated.
    pub auth_mechanism: String,
    /// How its publishes go on.
    #[serde(default)]
    pub flow: Flow,
    /// Bytes from the client.
    pub received_bytes: Counted,
    /// Reads that brought them.
    pub reads: u64,
    /// Bytes to the client.
    pub sent_bytes: Counted,
    /// Writes that took them.
    pub writes: u64,
    /// Most channels; 0 means no limit.
    pub channel_max: u16,
    /// Largest frame in bytes.
    pub frame_max: u32,
    /// Seconds between heartbeats; 0 means none.
    pub heartbeat_s: u16,
    /// Open channels.
    pub channels: usize,
    /// When it was opened, milliseconds since 1970.
    pub connected_at_ms: u64,
}

/// Numbers by their names, which are those of [`MessageStats`].
pub type Numbers = Vec<(Cow<'static, str>, Counted)>;

/// A channel.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChannelReport {
    /// Its number.
    pub number: u16,
    /// How its publishes go on.
    #[serde(default)]
    pub flow: Flow,
    /// Its connection's name.
    pub connection: String,
    /// The node that has it.
    pub node: String,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// It is in confirm mode.
    pub confirm: bool,
    /// It is in transaction mode.
    pub transactional: bool,
    /// Unacknowledged messages that a consumer to come may have; 0 means unlimited.
    pub prefetch_count: u32,
    /// Unacknowledged messages that all consumers together may have; 0 means unlimited.
    pub global_prefetch_count: u32,
    /// Deliveries that are not acknowledged.
    pub unacknowledged: u64,
    /// Publishes that are not confirmed yet.
    #[serde(default)]
    pub unconfirmed: u64,
    /// Messages published, and deliveries settled, in a transaction that is open.
    #[serde(default)]
    pub uncommitted: (u64, u64),
    /// Its consumers.
    pub consumers: Vec<ConsumerReport>,
    /// What went through it.
    #[serde(default)]
    pub stats: MessageStats,
    /// The same, with how fast it grows; numbers that are 0 are missing.
    pub numbers: Numbers,
    /// What was published, by exchange, and what became of it: `publish`, `confirm`, `drop_unroutable`, `return_unroutable`.
    /// Older nodes have other numbers under the field's name.
    #[serde(default, rename = "exchanges")]
    pub publishes: Vec<(String, Numbers)>,
    /// What came out of queues: their ids, names, and what.
    pub deliveries: Vec<(u64, String, Numbers)>,
}

/// A consumer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConsumerReport {
    /// Its tag.
    pub tag: String,
    /// The id of its queue.
    pub queue_id: u64,
    /// The name of its queue.
    pub queue: String,
    /// Deliveries are to be acknowledged.
    pub ack_required: bool,
    /// Unacknowledged messages at most; 0 means unlimited.
    pub prefetch_count: u32,
    /// It refuses any other.
    pub exclusive: bool,
    /// It gets deliveries.
    pub active: bool,
    /// `x-priority`.
    pub priority: i32,
}

/// What went through an exchange on one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ExchangeReport {
    /// The virtual host.
    pub vhost: String,
    /// The exchange.
    pub name: String,
    /// Messages published to it.
    pub incoming: Counted,
    /// Messages that it passed on, once for each queue.
    pub outgoing: Counted,
    /// The same by the ids of queues.
    pub queues: Vec<(u64, Counted)>,
}

/// What went through a virtual host on one node, over connections that are open and ones that are closed.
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
    /// RabbitMQ's word for what is spoken: `amqp`, `amqp/ssl`, `http`, `https`, `http/prometheus`, `https/prometheus`, `clustering`.
    pub protocol: String,
}

/// Alarms of a node.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct AlarmReport {
    /// Memory is above the watermark.
    pub memory: bool,
    /// Free disk space is below the limit.
    pub disk: bool,
    /// It hears no majority of its cluster.
    pub minority: bool,
}

/// A Raft group, as one of its members sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GroupReport {
    /// Its number; 0 is the metadata.
    pub group: u32,
    /// The node that leads it, if one is known.
    pub leader: Option<String>,
    /// This member leads it.
    pub leads: bool,
    /// The term.
    pub term: u64,
    /// The last entry of its log.
    pub last_log_index: u64,
    /// Committed up to this entry.
    pub commit_index: u64,
    /// Applied up to this entry.
    pub applied_index: u64,
    /// The entry that the last snapshot ends with.
    pub snapshot_index: u64,
    /// Microseconds that an entry took to be committed, lately: a mean that forgets.
    pub commit_recent_us: u64,
    /// Of the leader: by how many entries each other member is behind.
    pub lags: Vec<(String, u64)>,
    /// Of the leader: entries that it has not written to its own disk yet.
    #[serde(default)]
    pub own_lag: u64,
    /// Members that a majority needs beyond those that are up; 0 if the loss of one more would stop it.
    pub spare: usize,
}

/// Counts in buckets.
#[derive(Debug, Clone, Default)]
pub struct Histogram {
    /// Exclusive upper bounds and how many values fell below each (and not below the one before); the last bound may be infinite.
    pub buckets: Vec<(f64, u64)>,
    /// The sum of the values.
    pub sum: f64,
}

/// A node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// Its name.
    pub name: String,
    /// It runs and answers.
    pub running: bool,
    /// It does not answer, and its process may run all the same: it hangs, or cannot be reached.
    #[serde(default)]
    pub silent: bool,
    /// It was drained: it leads nothing and serves no clients.
    pub maintenance: bool,
    /// Why it must not be stopped now, as some group would have no majority without it; `None`: it can be, or is alone.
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
    /// Bytes free on the disk of its data.
    pub disk_free: u64,
    /// Bytes of free disk below which publishers are blocked.
    pub disk_free_limit: u64,
    /// Open file descriptors.
    pub fd_used: u64,
    /// Most open file descriptors.
    pub fd_total: u64,
    /// Cores.
    pub processors: u64,
    /// Its alarms.
    pub alarms: AlarmReport,
    /// The folder of its data.
    pub db_dir: String,
    /// The files that its settings came from.
    #[serde(default)]
    pub config_files: Vec<String>,
    /// What it listens on.
    pub listeners: Vec<ListenerReport>,
    /// Open connections.
    pub connections: u64,
    /// Most of them; `None`: as many as there may be.
    pub connection_max: Option<u64>,
    /// Open channels.
    pub channels: u64,
    /// Of these, the ones that have published.
    pub publishers: u64,
    /// What happened to messages on it.
    pub stats: MessageStats,
    /// Publishes that reached a queue.
    pub routed: u64,
    /// Publishes on channels in confirm mode.
    pub received_confirm: u64,
    /// Bytes of bodies that were published. Not told to other nodes, as JSON has no infinity.
    #[serde(skip)]
    pub message_bytes: Histogram,
    /// Messages that were dead-lettered: rejected, expired, over a length limit, returned too often.
    #[serde(default)]
    pub dead_lettered: [u64; 4],
    /// What came and went.
    pub churn: Churn,
    /// Changes of leaders of groups that it saw.
    pub failovers: u64,
    /// Seconds without a known leader at each of them. Not told to other nodes, as JSON has no infinity.
    #[serde(skip)]
    pub failover_pause_seconds: Histogram,
    /// Seconds from proposing an entry to having applied it, of groups that it leads. Not told either.
    #[serde(skip)]
    pub commit_seconds: Histogram,
    /// Raft groups, if it is one of a cluster.
    pub groups: Vec<GroupReport>,
    /// Seconds of the journal's syncs. Not told either.
    #[serde(skip)]
    pub journal_sync_seconds: Histogram,
    /// Records that the journal wrote together. Not told either.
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
    /// Its name.
    pub name: String,
    /// The node that it runs on.
    pub node: String,
    /// `starting`, `running` or `terminated`.
    pub state: String,
    /// The destination takes nothing for now.
    pub blocked: bool,
    /// Why it is terminated.
    pub reason: String,
    /// Where it takes messages from, without user and password; empty unless it runs.
    pub src_uri: String,
    /// Where it puts them, without user and password; empty unless it runs.
    pub dest_uri: String,
    /// What is at both ends, by RabbitMQ's names (`src_queue`, ...).
    pub ends: Vec<(String, String)>,
    /// Messages that it has moved since it was started on its node.
    pub moved: u64,
    /// When the state changed last, milliseconds since 1970.
    pub changed_ms: u64,
}
