//! What the API wants of the broker.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

use leveret_config::Restrictions;
use leveret_stats::{
    ChannelReport, Channels, ConnectionReport, ExchangeReport, Exchanges, NodeReport, Place,
    QueueReport, Samples, ShovelReport, VhostReport,
};
use leveret_stats::{LoginReport, Logins, VersionReport, Window};
use leveret_topology::{Command, HashingAlgorithm, OwnerId, QueueInfo, Refusal, Topology};
use parking_lot::RwLockReadGuard;
use rustc_hash::FxHashMap;
use serde_json::Value;
use tokio::io::DuplexStream;

use crate::trace_request::TraceRequest;
use crate::waiting::Peek;

/// Whose things are asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Those of the node that answers.
    Here,
    /// Those of all nodes of its cluster that answer.
    Everywhere,
}

/// The broker, as the API sees it. Every method but [`Broker::dial`] may block, and is called on a blocking thread.
pub trait Broker: Send + Sync + 'static {
    /// The name of the node that answers.
    fn node_name(&self) -> &str;
    /// The cluster's name.
    fn cluster_name(&self) -> String;
    /// The names of all nodes of the cluster, this one among them.
    fn member_names(&self) -> Vec<String>;
    /// Whether a node of the cluster, by its id, is heard now.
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
    /// Whether a verb of the command line shows only what anybody may see who may see everything.
    fn only_shows(&self, verb: &str) -> bool;
    /// Whether what a verb shows is in one virtual host.
    fn is_of_vhost(&self, verb: &str) -> bool;
    /// Does a command of the command line, and returns when it is durable; the request and the reply are those of the control socket.
    /// `None`: it is no request.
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
    /// A salt that nobody can foresee.
    fn salt(&self) -> [u8; 4];
    /// Logins to the node that answers.
    fn logins(&self) -> &Logins;
    /// Logins to a node of the cluster, together or by address and user; `None`: it does not answer.
    fn logins_of(&self, node: &str, by_source: bool) -> Option<Vec<LoginReport>>;
    /// Has a node of the cluster forget them; false: it does not answer.
    fn forget_logins(&self, node: &str) -> bool;
    /// Milliseconds for which a consumer may keep a delivery; 0: without end.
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
    /// What another node of the cluster answers of its traces; `None`: nothing.
    fn traces_of(&self, node: &str, question: TraceRequest) -> Option<Result<Value, String>>;
    /// The folder of traces.
    fn trace_folder(&self) -> PathBuf;
    /// Has a node forget what rates are made of, or all nodes that answer.
    fn forget_samples(&self, node: Option<&str>);
    /// How often this node was told to.
    fn samples_forgotten(&self) -> u64;
    /// The node that answers. Asks nobody else.
    fn node(&self) -> NodeReport;
    /// The memory of the node that answers by use, in bytes.
    fn memory_breakdown(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
    /// The nodes of the cluster; those that do not answer have nothing but their names.
    fn nodes(&self) -> Vec<NodeReport>;
    /// Numbers of queues by their ids: of those that a node leads. Those whose leader does not answer are missing.
    fn queues(&self, reach: Reach) -> FxHashMap<u64, QueueReport>;
    /// Numbers of one queue, of which nobody but the node that leads it is asked; `None`: it does not answer, or nobody leads it.
    fn queue(&self, queue: &QueueInfo) -> Option<QueueReport>;
    /// The messages that wait for a delayed retry, in each queue that has any. The default knows of
    /// none.
    fn retry_reports(&self, _reach: Reach) -> FxHashMap<u64, leveret_stats::RetryReport> {
        FxHashMap::default()
    }
    /// The stuck dead letters or due messages of each queue that has any. The default knows of none.
    fn stuck_reports(&self, _reach: Reach) -> FxHashMap<u64, leveret_stats::StuckReport> {
        FxHashMap::default()
    }
    /// Where a queue is.
    fn place(&self, queue: &QueueInfo) -> Place;
    /// Called every five seconds: what is needed for rates of connections is looked at.
    fn sample(&self);
    /// Open connections, and what went over some of them at the times of a window.
    fn connections(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport>;
    /// Open channels, with their consumers, and what went through them at the times of a window.
    fn channels(&self, reach: Reach, which: Channels, window: Option<Window>)
    -> Vec<ChannelReport>;
    /// What went through exchanges that were used: of each node that was used for it.
    fn exchanges(&self, which: Exchanges, window: Option<Window>) -> Vec<ExchangeReport>;
    /// What went through virtual hosts that had a connection, on each node that answers, with the bytes at the times of one window and the
    /// messages at those of another.
    fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport>;
    /// Messages that wait in a queue, as the API writes them; nothing changes. `None`: nobody who leads it answers, or they cannot be read.
    fn peek(&self, queue: &QueueInfo, peek: &Peek) -> Option<Vec<Value>>;
    /// Closes a connection of whichever node, 320 CONNECTION_FORCED with this text.
    fn close_connection(&self, id: OwnerId, reason: &str);
    /// A connection to this node's AMQP, without a socket, as if from this address; `None`: it is the broker's own. Does not block.
    /// `trusted`: whoever logs in as [`leveret_topology::INTERNAL_USER`] needs no password.
    fn dial(&self, caller: Option<SocketAddr>, trusted: bool) -> DuplexStream;
    /// Whether a user may set a parameter to this: of shovels, that it makes sense, and that the user may enter the virtual hosts that it names.
    ///
    /// # Errors
    /// What is wrong with it.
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
    /// Has a shovel begin anew, on whichever node it runs; false: it runs on none that answers.
    fn restart_shovel(&self, vhost: &str, name: &str) -> bool;
    /// The federation links. The default knows of none.
    fn federation_links(&self, _reach: Reach) -> Vec<leveret_stats::LinkReport> {
        Vec::new()
    }
    /// Makes a federation link reconnect. Returns false if no node that answers runs it.
    fn restart_federation_link(&self, _vhost: &str, _id: &str) -> bool {
        false
    }
    /// RabbitMQ's feature flags, all of them on: names and what they stand for.
    fn feature_flags(&self) -> &'static [(&'static str, &'static str)];
    /// The disk space of this node's journal.
    fn journal_space(&self) -> leveret_stats::JournalSpace {
        leveret_stats::JournalSpace::default()
    }
    /// The cluster version and each node's build. Asks no other node.
    fn versions(&self) -> VersionReport {
        VersionReport::default()
    }
    /// The number of this node's slices of work that took over 100 ms, by operation.
    fn long_slices(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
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
    /// Certificates that listeners show: port, file, and when it ends in milliseconds since 1970; `None` if it cannot be read.
    fn certificate_ends(&self) -> Vec<(u16, String, Option<u64>)>;
}
