//! The broker node: metadata, queue groups, the log store and the state that connections share.
//!
//! Connections, the timer task and the maintenance thread call into it.
//!
//! Lock order: the metadata lock, the topology, at most one queue group (a transaction locks
//! several, in ascending order), then an outbox. Follow-up work that a group returns (`FollowUp`)
//! never runs under a group's lock.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use leveret_cluster::LogStore;
use leveret_config::Config;
use leveret_stats::Logins;
use leveret_storage::Location;
use leveret_topology::{Command, SetGlobalParameter, Topology};
use leveret_trace::Tracing;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::Notify;

use crate::Stop;
use crate::admin::{AdminHandler, ParameterValidator};
use crate::clock::Clock;
use crate::cluster::ClusterNode;
use crate::extensions::Extensions;
use crate::{
    AdminLock, Alarms, Connections, Counters, ExchangeFlows, InFlightBudget, Metadata, QueueGroup,
    ReplyRoutes, ServingState,
};

/// The global parameter that holds the default name of the cluster. Its prefix keeps it out of
/// exports and backups.
const KEPT_CLUSTER_NAME: &str = "internal_default_cluster_name";
use leveret_replication::BodyStore;

/// The error text for a client's change that is refused because the disk is full.
pub(crate) const DISK_FULL: &str = "no room on the disk";

/// The maximum size of a message body in a cluster. See [`Node::message_bytes_max`].
pub(crate) const CLUSTER_MESSAGE_BYTES_MAX: u64 = 60 << 20;

/// One broker node, standalone or a member of a cluster. All connections share it.
pub struct Node {
    pub(crate) config: Config,
    pub(crate) rules: crate::restrictions::Rules,
    pub(crate) clock: Clock,
    pub(crate) queue_time: crate::QueueTime,
    pub(crate) name: String,
    pub(crate) store: Arc<LogStore>,
    pub(crate) bodies: Arc<BodyStore>,
    pub(crate) metadata: Mutex<Metadata>,
    pub(crate) topology: RwLock<Topology>,
    pub(crate) version: AtomicU64,
    /// Added to the topology's version, so that versions never repeat after the whole topology is
    /// replaced by a snapshot.
    pub(crate) version_epoch: AtomicU64,
    /// Log index of the last replicated metadata command that was applied to the topology.
    pub(crate) latest_command: AtomicU64,
    pub(crate) groups: Vec<Arc<QueueGroup>>,
    pub(crate) counters: Counters,
    pub(crate) dead_letters: crate::queues::dead_letter::DeadLetters,
    pub(crate) exchange_flows: ExchangeFlows,
    pub(crate) reply_routes: ReplyRoutes,
    pub(crate) connections: Connections,
    pub(crate) in_flight_budget: InFlightBudget,
    pub(crate) incoming: Arc<crate::resources::incoming::IncomingBodies>,
    pub(crate) alarms: Alarms,
    pub(crate) damage: crate::damage::Damage,
    /// The cluster runtime. Unset on a standalone node.
    pub(crate) cluster: OnceLock<Arc<ClusterNode>>,
    /// Cluster startup is complete. From then on a blocking metadata change fails at once without a
    /// majority, instead of waiting for one.
    pub(crate) cluster_started: AtomicBool,
    /// The reason why the node does not serve clients yet.
    pub(crate) not_ready_reason: Mutex<Option<String>>,
    /// Cluster bootstrap is waiting for other initial members.
    pub(crate) awaits_initial_members: AtomicBool,
    /// AMQP listener addresses, each with a flag for TLS.
    pub(crate) listeners: Mutex<Vec<(SocketAddr, bool)>>,
    /// HTTP listener addresses, each with its protocol name.
    pub(crate) http_listeners: Mutex<Vec<(SocketAddr, String)>>,
    /// State that higher layers keep for this node.
    pub(crate) extensions: Extensions,
    /// Answers the admin requests that arrive from other nodes.
    pub(crate) admin: OnceLock<Arc<dyn AdminHandler>>,
    /// Checks each command of a definitions import.
    pub(crate) validate_parameter: ParameterValidator,
    pub(crate) logins: Logins,
    pub(crate) audit: leveret_audit::Trail,
    pub(crate) events: crate::events::Events,
    /// Counts the requests to discard the samples from which rates are computed.
    pub(crate) sample_resets: AtomicU64,
    pub(crate) serving_state: ServingState,
    pub(crate) admin_lock: AdminLock,
    pub(crate) tracing: Arc<Tracing>,
    /// Notified when a group's next timer moves earlier.
    pub(crate) timer: Notify,
    /// The stop request and its reason.
    pub(crate) stop: Arc<Stop>,
    pub(crate) next_id: AtomicU64,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.name)
    }
}

impl Node {
    /// The node's configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The node's name, `name@host`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The cluster's name: the one an operator set, else the configured one, else the name of the
    /// first node, so that all nodes agree. [`Node::keep_cluster_name`] fixes that default.
    pub fn cluster_name(&self) -> String {
        let topology = self.topology();
        let set = topology.global_parameter("cluster_name");
        let name = set.and_then(|name| name.as_str());
        let kept = topology.global_parameter(KEPT_CLUSTER_NAME);
        let first = topology.nodes().next().map(|node| &*node.name);
        name.or(self.config.node.cluster_name.as_deref())
            .or(kept.and_then(|name| name.as_str()))
            .or(first)
            .unwrap_or(&self.name)
            .to_owned()
    }

    /// Stores the cluster's name if it is the default, so that it outlasts the first node. Needs
    /// cluster version 5, and does not wait for the outcome.
    pub fn keep_cluster_name(&self) {
        let is_stored = |name| self.topology().global_parameter(name).is_some();
        let is_given = is_stored("cluster_name") || self.config.node.cluster_name.is_some();
        if !is_given && !is_stored(KEPT_CLUSTER_NAME) {
            self.propose_quietly(&Command::SetGlobalParameter(SetGlobalParameter {
                name: KEPT_CLUSTER_NAME.into(),
                value: self.cluster_name().into(),
            }));
        }
    }

    /// The time by which messages age.
    pub fn queue_time(&self) -> &crate::QueueTime {
        &self.queue_time
    }

    /// Steady time, in milliseconds since the Unix epoch. It ignores steps of the host's clock; use
    /// [`wall_ms`](crate::wall_ms) for a date.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// The maximum size of a message body, which must fit into one journal record.
    ///
    /// The limit is lower in a cluster. A leader that briefly loses its majority starts a new era
    /// every 50 ms and is sent all uncommitted data again each time; larger messages would starve
    /// the heartbeats between nodes.
    pub fn message_bytes_max(&self) -> u64 {
        const STANDALONE_MAX: u64 = 240 << 20;
        let configured = self.config.limits.max_message_size;
        match self.cluster.get() {
            Some(_) => configured.min(CLUSTER_MESSAGE_BYTES_MAX),
            None => configured.min(STANDALONE_MAX),
        }
    }

    /// Seconds since the node started.
    pub fn uptime_s(&self) -> u32 {
        (self.clock.uptime_ms() / 1000) as u32
    }

    /// Converts a result of [`Node::now_ms`] to seconds since the node started.
    #[inline]
    pub fn uptime_s_at(&self, now_ms: u64) -> u32 {
        (self.clock.uptime_ms_at(now_ms) / 1000) as u32
    }

    /// Locks the topology for reading.
    pub fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    /// Increases with every metadata change that can invalidate a cached route or permission.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The journal location below which every record is durable.
    #[inline]
    pub fn durable(&self) -> Location {
        self.store.journal().durable()
    }

    /// The log store.
    pub fn store(&self) -> &Arc<LogStore> {
        &self.store
    }

    /// Closes the store and, in a cluster, records the clean shutdown: logs that are written
    /// without fsync are then known to be complete, even after a reboot of the host. Blocks.
    pub fn close_store(&self) {
        self.audit.wait_written();
        self.store.close();
        let journal = self.store.journal();
        if let Some(cluster) = self.cluster()
            && journal.durable() >= journal.end()
        {
            cluster.generations.mark_clean_shutdown();
        }
    }

    /// Closes the store cleanly. A standalone node first writes a checkpoint, so that the next
    /// start knows which messages were delivered. Blocks.
    pub fn checkpoint_and_close_store(&self) {
        if self.cluster().is_none()
            && let Err(error) = self.checkpoint()
        {
            tracing::warn!(
                %error,
                "cannot write a checkpoint at shutdown; no message is lost, but the next start \
                 is slower and marks messages as redelivered. Check the disk"
            );
            // Without the clean mark, the next start treats every message as possibly delivered.
            self.store().journal().close_unmarked();
        }
        self.close_store();
    }

    /// The store of message bodies, in memory and in the pager.
    pub fn bodies(&self) -> &Arc<BodyStore> {
        &self.bodies
    }

    /// The node's counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Message counters per exchange.
    pub fn exchange_flows(&self) -> &ExchangeFlows {
        &self.exchange_flows
    }

    /// The direct reply-to consumers on this node.
    pub fn reply_routes(&self) -> &ReplyRoutes {
        &self.reply_routes
    }

    /// The registry of open connections.
    pub fn connections(&self) -> &Connections {
        &self.connections
    }

    /// The node-wide budget for published bytes that are not yet durable or committed.
    pub fn in_flight_budget(&self) -> &InFlightBudget {
        &self.in_flight_budget
    }

    /// The node's resource alarms.
    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// AMQP listener addresses, each with a flag for TLS.
    pub fn listeners(&self) -> Vec<(SocketAddr, bool)> {
        self.listeners.lock().clone()
    }

    /// Records the server's AMQP listener addresses, each with a flag for TLS.
    pub fn set_listeners(&self, listeners: Vec<(SocketAddr, bool)>) {
        *self.listeners.lock() = listeners;
    }

    /// HTTP listener addresses, each with RabbitMQ's name for its protocol.
    pub fn http_listeners(&self) -> Vec<(SocketAddr, String)> {
        self.http_listeners.lock().clone()
    }

    /// Records the server's HTTP listener addresses.
    pub fn set_http_listeners(&self, listeners: Vec<(SocketAddr, String)>) {
        *self.http_listeners.lock() = listeners;
    }

    /// This node's audit trail.
    pub fn audit(&self) -> &leveret_audit::Trail {
        &self.audit
    }

    /// This node's part of the event exchange.
    #[inline]
    pub fn events(&self) -> &crate::events::Events {
        &self.events
    }

    /// Login attempts on this node, for throttling.
    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    /// Counts the requests to discard the samples from which the API computes rates.
    pub fn sample_resets(&self) -> &AtomicU64 {
        &self.sample_resets
    }

    /// Whether the operator wants this node to serve clients.
    pub fn serving_state(&self) -> &ServingState {
        &self.serving_state
    }

    /// The lock that keeps conflicting admin commands apart.
    pub fn admin_lock(&self) -> &AdminLock {
        &self.admin_lock
    }

    /// The message tracing state of this node.
    #[inline]
    pub fn tracing(&self) -> &Tracing {
        &self.tracing
    }

    /// The stop signal that the server waits for.
    pub fn stop(&self) -> &Arc<Stop> {
        &self.stop
    }

    /// Calls `notify` once the record at `at` is durable. The caller must check [`Node::durable`]
    /// again after registering.
    pub fn wait_durable(&self, at: Location, notify: Arc<dyn leveret_cluster::Notify>) {
        self.store.watch().wait(at, notify);
    }

    /// Generates a unique name: `prefix` followed by 22 random characters.
    pub fn new_name(&self, prefix: &str) -> String {
        crate::random::name(prefix)
    }

    /// The cluster runtime, or `None` on a standalone node.
    pub fn cluster(&self) -> Option<&Arc<ClusterNode>> {
        self.cluster.get()
    }

    /// The reason why this node does not serve clients yet, while it forms or joins a cluster.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.not_ready_reason.lock().clone()
    }

    /// Sets the reason why this node does not serve clients yet. `None` means that it serves.
    pub fn set_not_ready_reason(&self, why: Option<String>) {
        self.awaits_initial_members.store(false, Ordering::Relaxed);
        *self.not_ready_reason.lock() = why;
    }

    /// Records that cluster bootstrap is waiting for other initial members.
    pub fn set_awaits_initial_members(&self, why: String) {
        self.set_not_ready_reason(Some(why));
        self.awaits_initial_members.store(true, Ordering::Relaxed);
    }

    /// Whether this node is ready and bootstrap waits only for other initial members.
    pub fn awaits_initial_members(&self) -> bool {
        self.awaits_initial_members.load(Ordering::Relaxed)
    }

    /// Makes this node a cluster member.
    pub fn set_cluster(&self, cluster: Arc<ClusterNode>) {
        // Called once, before any client is served.
        let _ = self.cluster.set(cluster);
    }

    /// Allocates the id of a new connection.
    pub fn new_owner(&self) -> leveret_topology::OwnerId {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        match self.cluster.get() {
            Some(cluster) => {
                let process = cluster.session_id();
                leveret_topology::OwnerId::of_node(process.node, process.incarnation, number)
            }
            None => leveret_topology::OwnerId::of_node(0, self.now_ms(), number),
        }
    }
}
