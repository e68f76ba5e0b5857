//! The interface through which the API reaches the broker.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use leveret_config::Restrictions;
use leveret_stats::{
    ChannelReport, Channels, ConnectionReport, ExchangeReport, Exchanges, NodeReport, Place,
    QueueReport, Samples, ShovelReport, VhostReport,
};
use leveret_stats::{
    ChannelTotals, Counted, DetailedChannel, MessageStats, NodeDetails, QueueDetails, SoleConsumer,
};
use leveret_stats::{LoginReport, Logins, VersionReport, Window};
use leveret_topology::{Command, HashingAlgorithm, OwnerId, QueueInfo, Refusal, Topology};
use parking_lot::RwLockReadGuard;
use rustc_hash::FxHashMap;
use serde_json::Value;
use tokio::io::DuplexStream;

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
#[non_exhaustive]
pub struct MessageRequest<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The user's tags.
    pub tags: &'a [String],
    /// The user's login, if the node has external backends.
    pub identity: Option<&'a std::sync::Arc<leveret_auth::Identity>>,
    /// The virtual host and the name of the queue.
    pub queue: (&'a str, &'a str),
    /// The name of the operation.
    pub operation: &'a str,
    /// Its arguments in JSON.
    pub body: &'a [u8],
}

/// The broker, as the API sees it. Every method but [`Broker::dial`] may block, and is called on a blocking thread.
pub trait Broker: Send + Sync + 'static {
    /// This node's name.
    fn node_name(&self) -> &str;
    /// The cluster's name.
    fn cluster_name(&self) -> String;
    /// The RabbitMQ version that tools see.
    fn rabbitmq_version(&self) -> &'static str {
        leveret_topology::RABBITMQ_VERSION
    }
    /// Whether `default_queue_type` is `quorum`.
    fn defaults_to_quorum(&self) -> bool {
        false
    }
    /// The body bytes in the queues of a virtual host that has the limit `max-bytes`.
    fn vhost_bytes(&self, _vhost: &str) -> Option<u64> {
        None
    }
    /// Why the limit `max-bytes` blocks the publishers of a virtual host, if it does.
    fn vhost_blocked_reason(&self, _vhost: &str) -> Option<String> {
        None
    }
    /// The names of all nodes of the cluster, this one among them.
    fn member_names(&self) -> Vec<String>;
    /// Whether the node with this id is currently reachable.
    fn is_heard(&self, node: u64) -> bool;
    /// Milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// Like [`Broker::now_ms`], but it follows steps of the host's clock.
    fn wall_ms(&self) -> u64 {
        self.now_ms()
    }
    /// The metadata.
    fn topology(&self) -> RwLockReadGuard<'_, Topology>;
    /// Applies a command, and returns when it is durable.
    ///
    /// # Errors
    /// The refusal; nothing has changed.
    fn propose(&self, command: Command) -> Result<(), Refusal>;
    /// Imports definitions, whole or into one virtual host; `user` gets all permissions in new virtual hosts.
    ///
    /// # Errors
    /// The first object that is malformed or refused; those before it are imported.
    fn import(&self, file: &[u8], vhost: Option<&str>, user: &str) -> Result<(), String>;
    /// Whether a CLI command is read-only and open to monitoring users.
    fn only_shows(&self, verb: &str) -> bool;
    /// Whether a CLI command's output is scoped to one virtual host.
    fn is_of_vhost(&self, verb: &str) -> bool;
    /// Runs a CLI command and returns once it is durable. Request and reply use the control
    /// socket's format. Returns `None` for a malformed request.
    fn command(&self, request: &[u8]) -> Option<Value>;
    /// Like [`Broker::command`], with the reply as JSON text, which takes far less memory.
    fn command_json(&self, request: &[u8]) -> Option<String> {
        self.command(request).map(|reply| reply.to_string())
    }
    /// This node's audit trail. Does not block. The default records nothing.
    fn audit(&self) -> Option<&leveret_audit::Trail> {
        None
    }
    /// The matching entries of the cluster's audit trail, oldest first.
    fn audit_entries(&self, _query: &leveret_audit::Query) -> Vec<leveret_audit::Entry> {
        Vec::new()
    }
    /// An unpredictable password salt.
    fn salt(&self) -> [u8; 4];
    /// This node's login attempts.
    fn logins(&self) -> &Logins;
    /// A node's login counters, in total or by address and user; `None` if it does not respond.
    fn logins_of(&self, node: &str, by_source: bool) -> Option<Vec<LoginReport>>;
    /// Resets a node's login counters. Returns false if it does not respond.
    fn forget_logins(&self, node: &str) -> bool;
    /// The consumer ack timeout in milliseconds; 0 disables it.
    fn consumer_timeout_ms(&self) -> u64;
    /// The configured restrictions. The default has none.
    fn restrictions(&self) -> &Restrictions {
        static NONE: LazyLock<Restrictions> = LazyLock::new(Restrictions::default);
        &NONE
    }
    /// The authentication backends. Does not block. The default admits only stored users.
    fn auth(&self) -> Option<&std::sync::Arc<leveret_auth::Auth>> {
        None
    }
    /// This node's message counters and publishers, by the label of their protocol. Without any,
    /// all count for AMQP 0-9-1.
    fn protocol_reports(&self) -> Vec<(&'static str, NodeReport)> {
        Vec::new()
    }
    /// The enabled plugins of this node, by RabbitMQ's names.
    fn enabled_plugins(&self) -> Vec<&'static str> {
        vec![
            "rabbitmq_management",
            "rabbitmq_prometheus",
            "rabbitmq_shovel",
            "rabbitmq_shovel_management",
        ]
    }
    /// Checks a new password against the configured rules. The default accepts every password.
    ///
    /// # Errors
    /// Returns the rule that the password breaks.
    fn check_password(&self, _password: &str) -> Result<(), String> {
        Ok(())
    }
    /// How alarms and slowness affect the reachable nodes. The default knows of no node.
    fn conditions(&self) -> Vec<leveret_stats::NodeCondition> {
        Vec::new()
    }
    /// All Raft groups of the cluster. Asks no other node. The default knows of none.
    fn groups(&self) -> Vec<leveret_stats::GroupCondition> {
        Vec::new()
    }
    /// The hash function of new passwords.
    fn password_hashing(&self) -> HashingAlgorithm {
        HashingAlgorithm::default()
    }
    /// Users that may only come from a loopback address.
    fn loopback_users(&self) -> &[String];
    /// Sends a trace request to another node; `None` if it does not respond.
    fn traces_of(&self, node: &str, question: TraceRequest) -> Option<Result<Value, String>>;
    /// The directory of trace files.
    fn trace_folder(&self) -> PathBuf;
    /// Resets the rate samples of one node, or of all nodes that respond.
    fn forget_samples(&self, node: Option<&str>);
    /// The number of sample resets requested of this node.
    fn samples_forgotten(&self) -> u64;
    /// This node's report. Asks no other node.
    fn node(&self) -> NodeReport;
    /// The memory of the node that answers by use, in bytes.
    fn memory_breakdown(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
    /// Reports of all nodes. The report of an unresponsive node has only its name.
    fn nodes(&self) -> Vec<NodeReport>;
    /// Queue statistics by id, from each queue's leader. Omits queues whose leader does not
    /// respond.
    fn queues(&self, reach: Reach) -> FxHashMap<u64, QueueReport>;
    /// One queue's statistics, from its leader; `None` if it has no leader that responds.
    fn queue(&self, queue: &QueueInfo) -> Option<QueueReport>;
    /// The details of each queue, or of `only` one, by id. The default knows of none.
    fn queue_details(&self, _reach: Reach, _only: Option<u64>) -> FxHashMap<u64, QueueDetails> {
        FxHashMap::default()
    }
    /// The exclusive or single active consumer of each of these queues that has one.
    fn sole_consumers(&self, _of: &FxHashMap<u64, QueueDetails>) -> FxHashMap<u64, SoleConsumer> {
        FxHashMap::default()
    }
    /// The details of the nodes that answer, by name. Without `is_full` they have only counters.
    fn node_details(&self, _reach: Reach, _is_full: bool) -> BTreeMap<String, NodeDetails> {
        BTreeMap::new()
    }
    /// Like [`Broker::channels`] for all nodes, with the details of each channel.
    fn detailed_channels(&self, which: Channels, window: Option<Window>) -> Vec<DetailedChannel> {
        let plain = |report| DetailedChannel {
            report,
            details: Default::default(),
        };
        let all = self.channels(Reach::Everywhere, which, window);
        all.into_iter().map(plain).collect()
    }
    /// Sums over this node's channels.
    fn channel_totals(&self) -> ChannelTotals {
        ChannelTotals::default()
    }
    /// The message counters of each virtual host in the order of [`MessageStats::NAMES`], once for
    /// each node on which it has had a connection.
    fn vhost_messages(&self, _window: Option<Window>) -> Vec<(String, Vec<Counted>)> {
        Vec::new()
    }
    /// This node's deliveries and acknowledgements, with their protocol's label and queue type.
    fn deliveries_by_queue_type(&self) -> Vec<(&'static str, &'static str, MessageStats)> {
        vec![("amqp091", "classic", self.node().stats)]
    }
    /// The messages that this node's queues have dead-lettered or dropped, with the reason, the
    /// queue type and the dead-letter strategy. The counts of one reason follow each other.
    fn discards(&self) -> Vec<([&'static str; 3], u64)> {
        Vec::new()
    }
    /// The shovels that run on this node.
    fn own_shovels(&self) -> Vec<ShovelReport> {
        Vec::new()
    }
    /// The messages that wait for a delayed retry, in each queue that has any. The default knows of
    /// none.
    fn retry_reports(&self, _reach: Reach) -> FxHashMap<u64, leveret_stats::RetryReport> {
        FxHashMap::default()
    }
    /// The stuck dead letters or due messages of each queue that has any. The default knows of none.
    fn stuck_reports(&self, _reach: Reach) -> FxHashMap<u64, leveret_stats::StuckReport> {
        FxHashMap::default()
    }
    /// The totals of each queue with a `message-key` that this node leads. The default knows of none.
    fn key_totals(&self) -> FxHashMap<u64, leveret_stats::KeyTotals> {
        FxHashMap::default()
    }
    /// A queue's leader and replicas.
    fn place(&self, queue: &QueueInfo) -> Place;
    /// Samples the counters for connection rates. Called every five seconds.
    fn sample(&self);
    /// Open connections, with traffic samples for those that `samples` selects.
    fn connections(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport>;
    /// Open channels, with their consumers and their message samples for `window`.
    fn channels(&self, reach: Reach, which: Channels, window: Option<Window>)
    -> Vec<ChannelReport>;
    /// Message counters of exchanges, one report for each node on which an exchange was used.
    fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport>;
    /// This node's counters of each exchange: those of its queues, and the outcomes of its
    /// publishes. The default knows of none.
    fn own_exchanges(&self) -> Vec<(ExchangeReport, MessageStats)> {
        Vec::new()
    }
    /// Traffic of the virtual hosts that have had a connection, per responding node. Bytes and
    /// messages are sampled over separate windows.
    fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport>;
    /// Reads ready messages in the API's format without changing the queue. Returns `None` if no
    /// leader responds or the read fails.
    fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<Value>>;
    /// Runs one of the message tools.
    ///
    /// # Errors
    /// The tool's refusal. The default refuses every request.
    fn run_message_tool(&self, _request: &MessageRequest<'_>) -> Result<Value, Refusal> {
        Err(Refusal::precondition("this broker has no message tools"))
    }
    /// The age in milliseconds of the oldest message of each queue, or of `only` one, by queue id.
    fn oldest_ages(&self, _reach: Reach, _only: Option<u64>) -> FxHashMap<u64, u64> {
        FxHashMap::default()
    }
    /// Closes a connection on any node with 320 CONNECTION_FORCED and `reason`.
    fn close_connection(&self, id: OwnerId, reason: &str);
    /// Opens an in-process AMQP connection from `caller`, or from the broker itself if `None`. Does
    /// not block. If `trusted`, [`leveret_topology::INTERNAL_USER`] needs no password.
    fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream;
    /// Checks that a user may set a parameter. A shovel must be valid, and the user must have
    /// access to the virtual hosts that it names.
    ///
    /// # Errors
    /// The reason why the parameter is refused.
    fn check_parameter(&self, command: &Command, user: &str) -> Result<(), Refusal>;
    /// The id that tells this cluster from all others.
    fn cluster_id(&self) -> Option<String> {
        None
    }
    /// The number of dead letters that this node did not route because of a cycle.
    fn dead_letter_cycles(&self) -> u64 {
        0
    }
    /// The message account of a queue, or else the total, over all nodes. `None` if it is unknown.
    fn account(&self, _queue: Option<&QueueInfo>) -> Option<leveret_stats::AccountReport> {
        None
    }
    /// The total of this node's message accounts.
    fn own_account(&self) -> leveret_stats::AccountReport {
        leveret_stats::AccountReport::default()
    }
    /// This node's message accounts by queue id.
    fn own_queue_accounts(&self) -> FxHashMap<u64, leveret_stats::AccountReport> {
        FxHashMap::default()
    }
    /// The deduplication keys of a virtual host's queues. The default knows of none.
    fn dedup_reports(&self, _vhost: &str) -> Vec<leveret_stats::DedupReport> {
        Vec::new()
    }
    /// The deduplication totals of this node.
    fn dedup_totals(&self) -> leveret_stats::DedupTotals {
        leveret_stats::DedupTotals::default()
    }
    /// The configured `cluster_formation.target_cluster_size_hint`.
    fn target_cluster_size(&self) -> Option<usize> {
        None
    }
    /// The shovels of the cluster.
    fn shovels(&self) -> Vec<ShovelReport>;
    /// Restarts a shovel. Returns false if no responding node runs it.
    fn restart_shovel(&self, vhost: &str, name: &str) -> bool;
    /// The federation links. The default knows of none.
    fn federation_links(&self, _reach: Reach) -> Vec<leveret_stats::LinkReport> {
        Vec::new()
    }
    /// The number of unroutable messages that each federation link has dropped, by its id.
    fn federation_drops(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }
    /// Makes a federation link reconnect. Returns false if no node that answers runs it.
    fn restart_federation_link(&self, _vhost: &str, _id: &str) -> bool {
        false
    }
    /// Names and descriptions of RabbitMQ's feature flags, which are all enabled.
    fn feature_flags(&self) -> &'static [(&'static str, &'static str)];
    /// The disk space of this node's journal.
    fn journal_space(&self) -> leveret_stats::JournalSpace {
        leveret_stats::JournalSpace::default()
    }
    /// The cluster version and each node's build. Asks no other node.
    fn versions(&self) -> VersionReport {
        VersionReport::default()
    }
    /// Samples of how long ready work waited for a worker thread, in seconds.
    fn scheduling_delays(&self) -> leveret_stats::Histogram {
        leveret_stats::Histogram::default()
    }
    /// The number of this node's slices of work that took over 100 ms, by operation.
    fn long_slices(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
    /// Why this node cannot stop, and the groups that need it, where `None` stands for all. It may
    /// wait for the peers.
    fn stop_obstacle(&self) -> Option<(String, Option<std::collections::BTreeSet<u32>>)> {
        let node = self.node();
        crate::checks::is_critical(&node).then(|| (node.critical.unwrap_or_default(), None))
    }
    /// The limit at which this node refuses new clients now, in words that need no login.
    fn reached_limit(&self) -> Option<&'static str> {
        None
    }
    /// Whether this node refuses new clients for lack of file descriptors.
    fn lacks_descriptors(&self) -> bool {
        false
    }
    /// The damage that nodes have found, repaired and set aside.
    fn damage(&self, _reach: Reach) -> Vec<leveret_stats::DamageReport> {
        Vec::new()
    }
    /// Raises the cluster version to the newest that all nodes support.
    ///
    /// # Errors
    /// Names the nodes that are down or run an older build.
    fn finalize_upgrade(&self) -> Result<(), String> {
        Ok(())
    }
    /// Each listener certificate's port, file and expiry in Unix milliseconds (`None` if
    /// unreadable).
    fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)>;
}
