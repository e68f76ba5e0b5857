//! The released trait [`Broker`], and the subject to which each of its methods belongs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use leveret_config::Restrictions;
use leveret_stats::*;
use leveret_topology::{Command, HashingAlgorithm, OwnerId, QueueInfo, Refusal, Topology};
use parking_lot::RwLockReadGuard;
use rustc_hash::FxHashMap;
use serde_json::Value;
use tokio::io::DuplexStream;

use crate::api::Api;
use crate::subjects::*;
use crate::trace_request::TraceRequest;
use crate::waiting::Peek;

/// Declares a required method, or a provided one.
macro_rules! declare {
    ([$($signature:tt)*]) => { $($signature)*; };
    ([$($signature:tt)*] $default:expr) => { $($signature)* { $default } };
}

/// Implements a method by calling one of a field. The first name in each bracket counts.
macro_rules! forward {
    (
        [$name:ident $($_name:ident)?] => $field:tt [$target:ident $($_target:ident)?]
        ($($argument:ident: $type:ty),*) $($output:ty)?
    ) => {
        fn $name(&self, $($argument: $type),*) $(-> $output)? {
            self.$field.$target($($argument),*)
        }
    };
}

/// Defines a trait whose methods are grouped by subject, and the macro `forwarded`, which expands
/// to the methods that an adapter only passes on. `Subject in field` starts a group, `as` gives a
/// method's name in the subject, and `=` gives its default body.
macro_rules! released_trait {
    (
        $(#[$about:meta])* pub trait Broker { $($superseded:tt)* }
        $($subject:ident in $field:ident {$(
            $(#[$doc:meta])*
            fn $name:ident $(as $working:ident)? (&$this:ident $(, $argument:ident: $type:ty)*)
            $(-> $output:ty)? $(= $default:expr)?;
        )*})*
    ) => {
        $(#[$about])*
        pub trait Broker: Send + Sync + 'static {
            $($superseded)*
            $($(declare! {
                [$(#[$doc])* fn $name(&$this $(, $argument: $type)*) $(-> $output)?] $($default)?
            })*)*
        }

        /// Presents the subjects of an API as a [`Broker`].
        struct FromSubjects {
            $($field: Arc<dyn $subject>,)*
        }

        impl FromSubjects {
            fn of(api: &Api) -> Self {
                Self { $($field: Arc::clone(&api.$field),)* }
            }
        }

        macro_rules! forwarded {
            $(($subject) => {$(forward! {
                [$($working)? $name] => 0 [$name] ($($argument: $type),*) $($output)?
            })*};)*
            (Broker) => {$($(forward! {
                [$name] => $field [$($working)? $name] ($($argument: $type),*) $($output)?
            })*)*};
        }
    };
}

released_trait! {
    /// A program's own broker, as the API sees it. Every method but [`Broker::dial`] may block, and
    /// is called on a blocking thread.
    pub trait Broker {
        /// Applies a command, and returns when it is durable.
        ///
        /// # Errors
        /// The refusal; nothing has changed.
        fn propose(&self, command: Command) -> Result<(), Refusal>;
        /// Open connections, with traffic samples for those that `samples` selects.
        fn connections(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport>;
        /// Like [`Broker::command`], with the reply as JSON text, which takes far less memory.
        fn command_json(&self, request: &[u8]) -> Option<String> {
            self.command(request).map(|reply| reply.to_string())
        }
    }

    Metadata in metadata {
        /// The metadata.
        fn topology(&self) -> RwLockReadGuard<'_, Topology>;
        /// Imports definitions, whole or into one virtual host; `user` gets all permissions in new
        /// virtual hosts.
        ///
        /// # Errors
        /// The first object that is malformed or refused; those before it are imported.
        fn import(&self, file: &[u8], vhost: Option<&str>, user: &str) -> Result<(), String>;
        /// Checks that a user may set a parameter. A shovel must be valid, and the user must have
        /// access to the virtual hosts that it names.
        ///
        /// # Errors
        /// The reason why the parameter is refused.
        fn check_parameter(&self, command: &Command, user: &str) -> Result<(), Refusal>;
        /// Checks a new password against the configured rules. The default accepts every password.
        ///
        /// # Errors
        /// Returns the rule that the password breaks.
        fn check_password(&self, _password: &str) -> Result<(), String> = Ok(());
        /// The hash function of new passwords.
        fn password_hashing(&self) -> HashingAlgorithm = HashingAlgorithm::default();
        /// An unpredictable password salt.
        fn salt(&self) -> [u8; 4];
        /// The cluster's name.
        fn cluster_name(&self) -> String;
        /// The id that tells this cluster from all others.
        fn cluster_id(&self) -> Option<String> = None;
    }

    Settings in settings {
        /// The RabbitMQ version that tools see.
        fn rabbitmq_version(&self) -> &'static str = leveret_topology::RABBITMQ_VERSION;
        /// Whether `default_queue_type` is `quorum`.
        fn defaults_to_quorum(&self) -> bool = false;
        /// The consumer ack timeout in milliseconds; 0 disables it.
        fn consumer_timeout_ms(&self) -> u64;
        /// The configured restrictions. The default has none.
        fn restrictions(&self) -> &Restrictions = {
            static NONE: LazyLock<Restrictions> = LazyLock::new(Restrictions::default);
            &NONE
        };
        /// The enabled plugins of this node, by RabbitMQ's names.
        fn enabled_plugins(&self) -> Vec<&'static str> = vec![
            "rabbitmq_management",
            "rabbitmq_prometheus",
            "rabbitmq_shovel",
            "rabbitmq_shovel_management",
        ];
        /// Names and descriptions of RabbitMQ's feature flags, which are all enabled.
        fn feature_flags(&self) -> &'static [(&'static str, &'static str)];
        /// The directory of trace files.
        fn trace_folder(&self) -> PathBuf;
        /// The configured `cluster_formation.target_cluster_size_hint`.
        fn target_cluster_size(&self) -> Option<usize> = None;
        /// Each listener certificate's port, file and expiry in Unix milliseconds (`None` if
        /// unreadable).
        fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)>;
    }

    Security in security {
        /// The authentication backends. Does not block. The default admits only stored users.
        fn auth(&self) -> Option<&Arc<leveret_auth::Auth>> = None;
        /// Users that may only come from a loopback address.
        fn loopback_users(&self) -> &[String];
        /// This node's login attempts.
        fn logins(&self) -> &Logins;
        /// A node's login counters, in total or by address and user; `None` if it does not respond.
        fn logins_of(&self, node: &str, by_source: bool) -> Option<Vec<LoginReport>>;
        /// Resets a node's login counters. Returns false if it does not respond.
        fn forget_logins(&self, node: &str) -> bool;
        /// This node's audit trail. Does not block. The default records nothing.
        fn audit(&self) -> Option<&leveret_audit::Trail> = None;
        /// The matching entries of the cluster's audit trail, oldest first.
        fn audit_entries(&self, _query: &leveret_audit::Query) -> Vec<leveret_audit::Entry>
            = Vec::new();
    }

    Commands in commands {
        /// Whether a CLI command is read-only and open to monitoring users.
        fn only_shows(&self, verb: &str) -> bool;
        /// Whether a CLI command's output is scoped to one virtual host.
        fn is_of_vhost(&self, verb: &str) -> bool;
        /// Runs a CLI command and returns once it is durable. Request and reply use the control
        /// socket's format. Returns `None` for a malformed request.
        fn command as run(&self, request: &[u8]) -> Option<Value>;
    }

    LocalNode in node {
        /// This node's name.
        fn node_name as name(&self) -> &str;
        /// Milliseconds since 1970.
        fn now_ms(&self) -> u64;
        /// Like [`Broker::now_ms`], but it follows steps of the host's clock.
        fn wall_ms(&self) -> u64 = self.now_ms();
        /// This node's report. Asks no other node.
        fn node as report(&self) -> NodeReport;
        /// The memory of the node that answers by use, in bytes.
        fn memory_breakdown(&self) -> Vec<(&'static str, u64)> = Vec::new();
        /// The disk space of this node's journal.
        fn journal_space(&self) -> JournalSpace = JournalSpace::default();
        /// Samples of how long ready work waited for a worker thread, in seconds.
        fn scheduling_delays(&self) -> Histogram = Histogram::default();
        /// The number of this node's slices of work that took over 100 ms, by operation.
        fn long_slices(&self) -> Vec<(&'static str, u64)> = Vec::new();
        /// The limit at which this node refuses new clients now, in words that need no login.
        fn reached_limit(&self) -> Option<&'static str> = None;
        /// Whether this node refuses new clients for lack of file descriptors.
        fn lacks_descriptors(&self) -> bool = false;
        /// Why this node cannot stop, and the groups that need it, where `None` stands for all. It
        /// may wait for the peers.
        fn stop_obstacle(&self) -> Option<(String, Option<BTreeSet<u32>>)> = {
            let node = self.node();
            crate::checks::is_critical(&node).then(|| (node.critical.unwrap_or_default(), None))
        };
    }

    Cluster in cluster {
        /// The names of all nodes of the cluster, this one among them.
        fn member_names(&self) -> Vec<String>;
        /// Whether the node with this id is currently reachable.
        fn is_heard as is_reachable(&self, node: u64) -> bool;
        /// Reports of all nodes. The report of an unresponsive node has only its name.
        fn nodes(&self) -> Vec<NodeReport>;
        /// The details of the nodes that answer, by name. Without `is_full` they have only
        /// counters.
        fn node_details(&self, _reach: Reach, _is_full: bool) -> BTreeMap<String, NodeDetails>
            = BTreeMap::new();
        /// How alarms and slowness affect the reachable nodes. The default knows of no node.
        fn conditions(&self) -> Vec<NodeCondition> = Vec::new();
        /// All Raft groups of the cluster. Asks no other node. The default knows of none.
        fn groups(&self) -> Vec<GroupCondition> = Vec::new();
        /// The damage that nodes have found, repaired and set aside.
        fn damage(&self, _reach: Reach) -> Vec<DamageReport> = Vec::new();
        /// The cluster version and each node's build. Asks no other node.
        fn versions(&self) -> VersionReport = VersionReport::default();
        /// Raises the cluster version to the newest that all nodes support.
        ///
        /// # Errors
        /// Names the nodes that are down or run an older build.
        fn finalize_upgrade(&self) -> Result<(), String> = Ok(());
        /// Sends a trace request to another node; `None` if it does not respond.
        fn traces_of(&self, node: &str, question: TraceRequest) -> Option<Result<Value, String>>;
    }

    Queues in queues {
        /// Queue statistics by id, from each queue's leader. Omits queues whose leader does not
        /// respond.
        fn queues as reports(&self, reach: Reach) -> FxHashMap<u64, QueueReport>;
        /// One queue's statistics, from its leader; `None` if it has no leader that responds.
        fn queue as report(&self, queue: &QueueInfo) -> Option<QueueReport>;
        /// The details of each queue, or of `only` one, by id. The default knows of none.
        fn queue_details as details(&self, _reach: Reach, _only: Option<u64>)
            -> FxHashMap<u64, QueueDetails>
            = FxHashMap::default();
        /// The exclusive or single active consumer of each of these queues that has one.
        fn sole_consumers(&self, _of: &FxHashMap<u64, QueueDetails>) -> FxHashMap<u64, SoleConsumer>
            = FxHashMap::default();
        /// A queue's leader and replicas.
        fn place(&self, queue: &QueueInfo) -> Place;
        /// The age in milliseconds of the oldest message of each queue, or of `only` one, by queue
        /// id.
        fn oldest_ages(&self, _reach: Reach, _only: Option<u64>) -> FxHashMap<u64, u64>
            = FxHashMap::default();
        /// The messages that wait for a delayed retry, in each queue that has any. The default
        /// knows of none.
        fn retry_reports(&self, _reach: Reach) -> FxHashMap<u64, RetryReport>
            = FxHashMap::default();
        /// The stuck dead letters or due messages of each queue that has any. The default knows of
        /// none.
        fn stuck_reports(&self, _reach: Reach) -> FxHashMap<u64, StuckReport>
            = FxHashMap::default();
        /// The totals of each queue with a `message-key` that this node leads. The default knows of
        /// none.
        fn key_totals(&self) -> FxHashMap<u64, KeyTotals> = FxHashMap::default();
    }

    Messages in messages {
        /// Reads ready messages in the API's format without changing the queue. Returns `None` if
        /// no leader responds or the read fails.
        fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<Value>>;
        /// Runs one of the message tools.
        ///
        /// # Errors
        /// The tool's refusal. The default refuses every request.
        fn run_message_tool as run_tool(&self, _request: &MessageRequest<'_>)
            -> Result<Value, Refusal>
            = Err(Refusal::precondition("this broker has no message tools"));
        /// The message account of a queue, or else the total, over all nodes. `None` if it is
        /// unknown.
        fn account(&self, _queue: Option<&QueueInfo>) -> Option<AccountReport> = None;
        /// The total of this node's message accounts.
        fn own_account(&self) -> AccountReport = AccountReport::default();
        /// This node's message accounts by queue id.
        fn own_queue_accounts(&self) -> FxHashMap<u64, AccountReport> = FxHashMap::default();
        /// The deduplication keys of a virtual host's queues. The default knows of none.
        fn dedup_reports(&self, _vhost: &str) -> Vec<DedupReport> = Vec::new();
        /// The deduplication totals of this node.
        fn dedup_totals(&self) -> DedupTotals = DedupTotals::default();
        /// The messages that this node's queues have dead-lettered or dropped, with the reason, the
        /// queue type and the dead-letter strategy. The counts of one reason follow each other.
        fn discards(&self) -> Vec<([&'static str; 3], u64)> = Vec::new();
        /// The number of dead letters that this node did not route because of a cycle.
        fn dead_letter_cycles(&self) -> u64 = 0;
        /// The body bytes in the queues of a virtual host that has the limit `max-bytes`.
        fn vhost_bytes(&self, _vhost: &str) -> Option<u64> = None;
        /// Why the limit `max-bytes` blocks the publishers of a virtual host, if it does.
        fn vhost_blocked_reason(&self, _vhost: &str) -> Option<String> = None;
    }

    Connections in connections {
        /// Open channels, with their consumers and their message samples for `window`.
        fn channels(&self, reach: Reach, which: Channels, window: Option<Window>)
            -> Vec<ChannelReport>;
        /// Like [`Broker::channels`] for all nodes, with the details of each channel.
        fn detailed_channels(&self, which: Channels, window: Option<Window>)
            -> Vec<DetailedChannel> = {
            let plain = |report| DetailedChannel {
                report,
                details: Default::default(),
            };
            let all = self.channels(Reach::Everywhere, which, window);
            all.into_iter().map(plain).collect()
        };
        /// Sums over this node's channels.
        fn channel_totals(&self) -> ChannelTotals = ChannelTotals::default();
        /// Closes a connection on any node with 320 CONNECTION_FORCED and `reason`.
        fn close_connection as close(&self, id: OwnerId, reason: &str);
        /// Opens an in-process AMQP connection from `caller`, or from the broker itself if `None`.
        /// Does not block. If `trusted`, [`leveret_topology::INTERNAL_USER`] needs no password.
        fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream;
    }

    Traffic in traffic {
        /// Samples the counters for connection rates. Called every five seconds.
        fn sample(&self);
        /// Resets the rate samples of one node, or of all nodes that respond.
        fn forget_samples(&self, node: Option<&str>);
        /// The number of sample resets requested of this node.
        fn samples_forgotten(&self) -> u64;
        /// Message counters of exchanges, one report for each node on which an exchange was used.
        fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport>;
        /// This node's counters of each exchange: those of its queues, and the outcomes of its
        /// publishes. The default knows of none.
        fn own_exchanges(&self) -> Vec<(ExchangeReport, MessageStats)> = Vec::new();
        /// Traffic of the virtual hosts that have had a connection, per responding node. Bytes and
        /// messages are sampled over separate windows.
        fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport>;
        /// The message counters of each virtual host in the order of [`MessageStats::NAMES`], once
        /// for each node on which it has had a connection.
        fn vhost_messages(&self, _window: Option<Window>) -> Vec<(String, Vec<Counted>)>
            = Vec::new();
        /// This node's message counters and publishers, by the label of their protocol. Without
        /// any, all count for AMQP 0-9-1.
        fn protocol_reports(&self) -> Vec<(&'static str, NodeReport)> = Vec::new();
        /// This node's deliveries and acknowledgements, with their protocol's label and queue type.
        fn deliveries_by_queue_type(&self) -> Vec<(&'static str, &'static str, MessageStats)>
            = vec![("amqp091", "classic", self.node().stats)];
    }

    Links in links {
        /// The shovels of the cluster.
        fn shovels(&self) -> Vec<ShovelReport>;
        /// The shovels that run on this node.
        fn own_shovels(&self) -> Vec<ShovelReport> = Vec::new();
        /// Restarts a shovel. Returns false if no responding node runs it.
        fn restart_shovel(&self, vhost: &str, name: &str) -> bool;
        /// The federation links. The default knows of none.
        fn federation_links(&self, _reach: Reach) -> Vec<LinkReport> = Vec::new();
        /// The number of unroutable messages that each federation link has dropped, by its id.
        fn federation_drops(&self) -> BTreeMap<String, u64> = BTreeMap::new();
        /// Makes a federation link reconnect. Returns false if no node that answers runs it.
        fn restart_federation_link(&self, _vhost: &str, _id: &str) -> bool = false;
    }
}

// These use the macros above.
pub(super) mod adapters;
#[cfg(test)]
mod tests;
