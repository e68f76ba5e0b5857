//! The interfaces through which the API reaches the node, one for each subject.
//!
//! The binary's crate implements them, so this crate does not depend on the node and compiles
//! beside it. A method may block unless it says otherwise, so the API calls it on a blocking
//! thread.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_calls::{Metrics, Summary};
use leveret_config::Config;
use leveret_stats::plan::{Plan, Rehearsal, Selection};
use leveret_stats::{
    AccountReport, ChannelReport, ChannelTotals, Channels, ConnectionReport, Counted, DamageReport,
    DedupReport, DedupTotals, ExchangeReport, Exchanges, GroupCondition, Histogram, JournalSpace,
    KeyTotals, LinkReport, LoginReport, Logins, MessageStats, NodeCondition, NodeReport,
    NodeTotals, Place, QueueActivity, QueueParts, QueueSelection, ReportsByQueue, Samples,
    ShovelReport, StreamConsumerReport, StreamPublisherReport, StreamTrackingReport, VersionReport,
    VhostReport, WaitReport, Window,
};
use leveret_topology::{
    Actor, Command, DeclareQueue, Expectation, HashingAlgorithm, Name, OwnerId, QueueInfo, Refusal,
    Topology,
};
use parking_lot::RwLockReadGuard;
use rustc_hash::FxHashMap;
use serde_json::Value;
use tokio::io::DuplexStream;

use crate::metrics::health::Health;
use crate::queue_figures::{Cursors, GroupChanges};
use crate::recent_log::{LogLine, LogQuery};
use crate::trace_request::TraceRequest;
use crate::waiting::Peek;

/// The nodes that a query covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// This node only.
    Here,
    /// All nodes of the cluster that respond.
    Everywhere,
}

/// A user's request to the message tools.
pub struct MessageRequest<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The user's tags.
    pub tags: &'a [String],
    /// The user's login, if the node has external backends.
    pub identity: Option<&'a Arc<leveret_auth::Identity>>,
    /// The virtual host and the name of the queue.
    pub queue: (&'a str, &'a str),
    /// The name of the operation.
    pub operation: &'a str,
    /// Its arguments in JSON.
    pub body: &'a [u8],
}

/// What an import of definitions has done.
#[derive(Debug, Default)]
pub struct ImportReport {
    /// The number of imported objects.
    pub objects: usize,
    /// The number of those that were created or changed.
    pub changed: usize,
    /// The objects that get another value. Only a rehearsal lists them.
    pub replaced: Vec<String>,
    /// The messages that the file's policies have dropped.
    pub dropped: u64,
    /// A line for each user who has got the default password.
    pub default_passwords: Vec<String>,
    /// A line for each part of the file that did not take effect as written.
    pub warnings: Vec<String>,
}

/// The metadata, and the rules for changing it.
pub trait Metadata: Send + Sync {
    /// The metadata.
    fn topology(&self) -> RwLockReadGuard<'_, Topology>;
    /// Applies a command if `expectation` holds, and waits until it is durable.
    fn commit(&self, command: &Command, expectation: Option<&Expectation>) -> Result<(), Refusal>;
    /// The plan of what `request` does to the rehearsal, or `None` if that returns false. The plan is
    /// for `user`, and names only the links of `vhosts` if they are given.
    fn plan(
        &self,
        user: &str,
        vhosts: Option<&[String]>,
        request: &mut dyn FnMut(&Arc<dyn Rehearsal>) -> bool,
    ) -> Option<Plan>;
    /// The number of messages that a command would take from their queues at once.
    fn drops_of(&self, command: &Command) -> u64;
    /// Imports definitions, whole or into one virtual host. `user` gets all permissions in new
    /// virtual hosts. On an error, the objects before the refused one are imported.
    fn import(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: &str,
        rehearsal: Option<&dyn Rehearsal>,
    ) -> Result<ImportReport, String>;
    /// Checks that a user may set a parameter. A shovel must be valid, and the user must have
    /// access to the virtual hosts that it names.
    fn check_parameter(&self, command: &Command, actor: &Actor<'_>) -> Result<(), Refusal>;
    /// Fails with the configured rule that a new password breaks.
    fn check_password(&self, password: &str) -> Result<(), String>;
    /// The hash function of new passwords.
    fn password_hashing(&self) -> HashingAlgorithm;
    /// An unpredictable password salt.
    fn salt(&self) -> [u8; 4];
    /// The cluster's name.
    fn cluster_name(&self) -> String;
    /// The id that tells this cluster from all others.
    fn cluster_id(&self) -> String;
}

/// The commands of the CLI.
pub trait Commands: Send + Sync {
    /// Whether a CLI command is read-only and open to monitoring users.
    fn only_shows(&self, verb: &str) -> bool;
    /// Whether a CLI command's output is scoped to one virtual host.
    fn is_of_vhost(&self, verb: &str) -> bool;
    /// Runs a CLI command and returns once it is durable. Request and reply use the control
    /// socket's format. Returns `None` for a malformed request.
    fn run(&self, request: &[u8]) -> Option<Value>;
    /// Like [`Self::run`] for a request of `leveret messages`, with the permissions of a user.
    fn run_message_tool(
        &self,
        request: &[u8],
        user: &str,
        tags: &[String],
        identity: Option<&Arc<leveret_auth::Identity>>,
    ) -> Option<Value>;
    /// Like [`Self::run`], with the reply's JSON in pieces, which takes far less memory.
    fn stream(&self, request: &[u8]) -> Option<Box<dyn Iterator<Item = String> + Send>>;
}

/// The identity, configuration, clock and resources of this node.
pub trait LocalNode: Send + Sync {
    /// This node's name.
    fn name(&self) -> &str;
    /// The configuration. Does not block.
    fn config(&self) -> Arc<Config>;
    /// Names and descriptions of RabbitMQ's feature flags, which are all enabled.
    fn feature_flags(&self) -> &'static [(&'static str, &'static str)];
    /// Each listener certificate's port, file and expiry in Unix milliseconds (`None` if
    /// unreadable).
    fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)>;
    /// The latest diagnosis, which a call may refresh. `None` until the first one has ended.
    fn health(&self) -> Option<Arc<Health>>;
    /// The age of this node's newest scheduled backup in milliseconds. Does not block.
    fn backup_age_ms(&self) -> Option<u64>;
    /// The authentication backends, or `None` if only stored users log in. Does not block.
    fn auth(&self) -> Option<Arc<leveret_auth::Auth>>;
    /// This node's login attempts.
    fn logins(&self) -> &Logins;
    /// This node's audit trail. Does not block.
    fn audit(&self) -> &leveret_audit::Trail;
    /// Milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// Like [`Self::now_ms`], but it follows steps of the host's clock.
    fn wall_ms(&self) -> u64;
    /// This node's report. Asks no other node.
    fn report(&self) -> NodeReport;
    /// Like [`Self::report`], with the node's disk counters and settings.
    fn full_report(&self) -> NodeReport;
    /// Whether this node reaches no majority. [`Self::report`] has this too, but it visits every
    /// connection and file descriptor.
    fn is_in_minority(&self) -> bool;
    /// This node's memory by use, in bytes.
    fn memory_breakdown(&self) -> Vec<(&'static str, u64)>;
    /// The disk space of this node's journal.
    fn journal_space(&self) -> JournalSpace;
    /// Samples of how long ready work waited for a worker thread, in seconds.
    fn scheduling_delays(&self) -> Histogram;
    /// The number of this node's slices of work that took over 100 ms, by operation.
    fn long_slices(&self) -> Vec<(&'static str, u64)>;
    /// The limit at which this node refuses new clients now, in words that need no login.
    fn reached_limit(&self) -> Option<&'static str>;
    /// Whether this node refuses new clients for lack of file descriptors.
    fn lacks_descriptors(&self) -> bool;
    /// Why this node cannot stop, and the groups that need it, where `None` stands for all. It may
    /// wait for the peers.
    fn stop_obstacle(&self) -> Option<(String, Option<BTreeSet<GroupId>>)>;
}

/// The nodes and Raft groups of the cluster.
pub trait Cluster: Send + Sync {
    /// The names of all nodes of the cluster, this one among them.
    fn member_names(&self) -> Vec<String>;
    /// Whether the node with this id is currently reachable.
    fn is_reachable(&self, node: NodeId) -> bool;
    /// Reports of all nodes. The report of an unresponsive node has only its name.
    fn nodes(&self) -> Vec<NodeReport>;
    /// Like [`Self::nodes`], with each node's disk counters, and with its settings if `is_full`.
    fn detailed_nodes(&self, is_full: bool) -> Vec<NodeReport>;
    /// How alarms and slowness affect the reachable nodes.
    fn conditions(&self) -> Vec<NodeCondition>;
    /// All Raft groups of the cluster. Asks no other node.
    fn groups(&self) -> Vec<GroupCondition>;
    /// The damage that nodes have found, repaired and set aside.
    fn damage(&self, reach: Reach) -> Vec<DamageReport>;
    /// The cluster version and each node's build. Asks no other node.
    fn versions(&self) -> VersionReport;
    /// Raises the cluster version to the newest that all nodes support. The error names the nodes
    /// that are down or run an older build.
    fn finalize_upgrade(&self) -> Result<(), String>;
    /// A node's login counters, in total or by address and user; `None` if it does not respond.
    fn logins_of(&self, node: &str, by_source: bool) -> Option<Vec<LoginReport>>;
    /// Resets a node's login counters. Returns false if it does not respond.
    fn forget_logins(&self, node: &str) -> bool;
    /// The matching entries of the cluster's audit trail, oldest first.
    fn audit_entries(&self, query: &leveret_audit::Query) -> Vec<leveret_audit::Entry>;
    /// Sends a trace request to another node; `None` if it does not respond.
    fn traces_of(&self, node: &str, question: TraceRequest) -> Option<Result<Value, String>>;
    /// The matching lines of a node's recent log, oldest first; `None` if it does not respond.
    fn recent_log(&self, node: &str, query: &LogQuery) -> Option<Vec<LogLine>>;
    /// Asks the peers, and returns the nodes that cannot stop now, by name, with the reason.
    fn needed_nodes(&self) -> BTreeMap<String, String>;
}

/// The state of queues.
pub trait Queues: Send + Sync {
    /// The reports of queues, with at least these parts. Omits those whose leader does not respond.
    fn reports(&self, which: QueueSelection<'_>, parts: QueueParts) -> ReportsByQueue;
    /// A queue's leader and replicas.
    fn place(&self, queue: &QueueInfo) -> Place;
    /// The totals of each queue with a `message-key` that this node leads.
    fn key_totals(&self) -> FxHashMap<QueueId, KeyTotals>;
    /// The changes of each group whose leader responds.
    fn changes(&self, cursors: Cursors) -> BTreeMap<GroupId, GroupChanges>;
    /// A queue's waits and publishers on all nodes.
    fn activity(&self, id: QueueId) -> QueueActivity;
}

/// The messages in queues, and what became of the others.
pub trait Messages: Send + Sync {
    /// Reads ready messages in the API's format without changing the queue. Returns `None` if no
    /// leader responds or the read fails.
    fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<Value>>;
    /// Removes the waiting messages that a plan has counted, and returns their number.
    fn purge(&self, queue: &QueueInfo, selection: &Selection) -> Result<u64, Refusal>;
    /// Runs one of the message tools.
    fn run_tool(&self, request: &MessageRequest<'_>) -> Result<Value, Refusal>;
    /// The message account of a queue, or else the total, over all nodes.
    fn account(&self, queue: Option<&QueueInfo>) -> AccountReport;
    /// The total of this node's message accounts.
    fn own_account(&self) -> AccountReport;
    /// This node's message accounts by queue id.
    fn own_queue_accounts(&self) -> FxHashMap<QueueId, AccountReport>;
    /// The deduplication keys of a virtual host's queues.
    fn dedup_reports(&self, vhost: &str) -> Vec<DedupReport>;
    /// The deduplication totals of this node.
    fn dedup_totals(&self) -> DedupTotals;
    /// The messages that this node's queues have dead-lettered or dropped, with the reason, the
    /// queue type and the dead-letter strategy. The counts of one reason follow each other.
    fn discards(&self) -> Vec<([&'static str; 3], u64)>;
    /// The number of dead letters that this node did not route because of a cycle.
    fn dead_letter_cycles(&self) -> u64;
    /// The body bytes in the queues of a virtual host that has the limit `max-bytes`.
    fn vhost_bytes(&self, vhost: &str) -> Option<u64>;
    /// The stored size of the same messages, to which the limit applies.
    fn vhost_stored_bytes(&self, vhost: &str) -> Option<u64>;
    /// Why the limit `max-bytes` blocks the publishers of a virtual host, if it does.
    fn vhost_blocked_reason(&self, vhost: &str) -> Option<String>;
}

/// Client connections and their channels.
pub trait Connections: Send + Sync {
    /// Open connections, with traffic samples for those that `samples` selects.
    fn list(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport>;
    /// Open channels, with their consumers and their message samples for `window`.
    fn channels(&self, reach: Reach, which: Channels, window: Option<Window>)
    -> Vec<ChannelReport>;
    /// Sums over this node's channels.
    fn channel_totals(&self) -> ChannelTotals;
    /// Closes a connection on any node with 320 CONNECTION_FORCED and `reason`.
    fn close(&self, id: OwnerId, reason: &str);
    /// Opens an in-process AMQP connection from `caller`, or from the broker itself if `None`. Does
    /// not block. If `trusted`, [`leveret_topology::INTERNAL_USER`] needs no password.
    fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream;
}

/// The counters from which rates and metrics are computed.
pub trait Traffic: Send + Sync {
    /// Samples the counters for connection rates. Called every five seconds.
    fn sample(&self);
    /// Resets the rate samples of one node, or of all nodes that respond.
    fn forget_samples(&self, node: Option<&str>);
    /// The number of sample resets requested of this node.
    fn samples_forgotten(&self) -> u64;
    /// Message counters of exchanges, one report for each node on which an exchange was used.
    fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport>;
    /// This node's counters of each exchange: those of its queues, and the outcomes of its
    /// publishes.
    fn own_exchanges(&self) -> Vec<(ExchangeReport, MessageStats)>;
    /// Traffic of the virtual hosts that have had a connection, per responding node. Bytes and
    /// messages are sampled over separate windows.
    fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport>;
    /// The message counters of each virtual host in the order of [`MessageStats::NAMES`], once for
    /// each node on which it has had a connection.
    fn vhost_messages(&self, window: Option<Window>) -> Vec<(String, Vec<Counted>)>;
    /// This node's message counters and publishers, by the label of their protocol.
    fn protocol_reports(&self) -> Vec<(&'static str, NodeReport)>;
    /// This node's deliveries and acknowledgements, with their protocol's label and queue type.
    fn deliveries_by_queue_type(&self) -> Vec<(&'static str, &'static str, MessageStats)>;
    /// This node's counters since its start.
    fn totals(&self) -> NodeTotals;
    /// The waits of the queues that this node leads and that have delivered a message.
    fn own_waits(&self) -> Vec<(QueueId, WaitReport)>;
    /// The queue, the name and the messages of each queue's busiest users on this node.
    fn own_users(&self) -> Vec<(QueueId, Name, u64)>;
}

/// Shovels and federation links.
pub trait Links: Send + Sync {
    /// The shovels.
    fn shovels(&self, reach: Reach) -> Vec<ShovelReport>;
    /// The shovels that have recently ended by themselves, on all nodes.
    fn finished_shovels(&self) -> Vec<ShovelReport>;
    /// Restarts a shovel. Returns false if no responding node runs it.
    fn restart_shovel(&self, vhost: &str, name: &str) -> bool;
    /// The federation links.
    fn federation_links(&self, reach: Reach) -> Vec<LinkReport>;
    /// The number of unroutable messages that each federation link has dropped, by its id.
    fn federation_drops(&self) -> BTreeMap<String, u64>;
    /// Makes a federation link reconnect. Returns false if no node that answers runs it.
    fn restart_federation_link(&self, vhost: &str, id: &str) -> bool;
}

/// The view of RPC calls.
pub trait Calls: Send + Sync {
    /// The calls of a virtual host on all nodes. `id` is a message id or a request id.
    fn summary(&self, vhost: &str, id: Option<&str>) -> Summary;
    /// This node's metrics, by virtual host.
    fn metrics(&self) -> Vec<(Name, Metrics)>;
}

/// Streams, and the clients of the stream protocol.
pub trait Streams: Send + Sync {
    /// The publishers on the nodes within `reach`.
    fn publishers(&self, reach: Reach) -> Vec<StreamPublisherReport>;
    /// The consumers on the nodes within `reach`, with their lag.
    fn consumers(&self, reach: Reach) -> Vec<StreamConsumerReport>;
    /// A stream's stored offsets and publisher sequences, or `None` if it has no leader.
    fn tracking(&self, stream: &QueueInfo) -> Option<StreamTrackingReport>;
    /// The number of a stream's messages from each of these offsets on, where it is known, or `None`
    /// if the stream has no leader.
    fn lags(&self, stream: &QueueInfo, offsets: &[u64]) -> Option<Vec<Option<u64>>>;
    /// The number of errors with this response code that this node has sent.
    fn errors(&self, code: u16) -> u64;
    /// Chooses the queue group of a new partition.
    fn place_partition(&self, super_stream: &str, order: usize, declare: &mut DeclareQueue);
}
