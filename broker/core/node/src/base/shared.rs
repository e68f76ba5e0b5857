//! The bottom row of a node's parts, which all other parts share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use leveret_body_store::BodyStore;
use leveret_bytes::{HasClusterVersion, HasDataVersion, Location, NodeId};
use leveret_cluster::LogStore;
use leveret_cluster::version::Version;
use leveret_config::Config;
use leveret_host::machine::host_name;
use leveret_net::RefusalLog;
use leveret_stats::Logins;
use leveret_topology::{Budget, Compatibility, QuorumRules, Routing, Topology};
use leveret_trace::Tracing;
use parking_lot::RwLockReadGuard;
use tokio::sync::Notify;

use crate::base::alarms::Blocker;
use crate::base::call_views::CallViews;
use crate::base::clock::Clock;
use crate::base::current_config::CurrentConfig;
use crate::base::event_backlog::Events;
use crate::base::listeners::ListenerAddresses;
use crate::base::long_work::LongWork;
use crate::base::scheduler::Scheduler;
use crate::base::topology::SharedTopology;
use crate::{
    Alarms, Connections, Counters, ExchangeFlows, QueueTime, Readiness, ServingState, Stop,
};

/// The error text for a client's change that is refused because the disk is full.
pub(crate) const DISK_FULL: &str = "no room on the disk";

/// The maximum size of a message body in a cluster.
pub(crate) const CLUSTER_MESSAGE_BYTES_MAX: u64 = leveret_config::CLUSTER_MESSAGE_BYTES_MAX;

/// A node's configuration, clocks, stores, topology, alarms and counters. It knows no queue group
/// and no peer, and each field guards its own state.
pub struct Base {
    /// The configuration of the start. Read only the settings that need a restart here, and all
    /// others from [`Base::current_config()`].
    pub(crate) config: Arc<Config>,
    pub(crate) current_config: CurrentConfig,
    pub(crate) name: String,
    pub(crate) clock: Clock,
    pub(crate) queue_time: QueueTime,
    pub(crate) store: Arc<LogStore>,
    pub(crate) bodies: Arc<BodyStore>,
    pub(crate) topology: SharedTopology,
    pub(crate) counters: Counters,
    pub(crate) exchange_flows: ExchangeFlows,
    pub(crate) connections: Arc<Connections>,
    pub(crate) alarms: Arc<Alarms>,
    pub(crate) blocker: Blocker,
    pub(crate) logins: Logins,
    pub(crate) refusal_log: Arc<RefusalLog>,
    pub(crate) audit: leveret_audit::Trail,
    pub(crate) events: Arc<Events>,
    pub(crate) serving_state: ServingState,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) tracing: Arc<Tracing>,
    pub(crate) call_views: CallViews,
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) long_work: LongWork,
    /// Whether any queue has had the rules of RabbitMQ 4.3 since the node started.
    pub(crate) has_seen_rabbitmq_43_queue: AtomicBool,
    pub(crate) addresses: ListenerAddresses,
    /// The bound addresses of the inter-node listener.
    pub(crate) inter_node_addresses: parking_lot::Mutex<Vec<std::net::SocketAddr>>,
    /// Notified when a group's next timer moves earlier.
    pub(crate) timer: Notify,
    pub(crate) stop: Arc<Stop>,
}

impl std::fmt::Debug for Base {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Base({})", self.name)
    }
}

impl HasClusterVersion for Base {
    #[inline]
    fn cluster_version(&self) -> u16 {
        Base::cluster_version(self)
    }
}

impl HasDataVersion for Base {
    #[inline]
    fn data_version(&self) -> u16 {
        self.store.data_version()
    }
}

impl Base {
    /// The configuration after the latest reload. This takes a lock; on a message's path, use the
    /// session's copy.
    pub fn current_config(&self) -> Arc<Config> {
        self.current_config.get()
    }

    /// The ports of AMQP and of the HTTP API, by which the CLI finds one from the URL of the other.
    /// Each is a word such as `amqp:5672` or `https:15671/prefix`.
    pub fn ports(&self) -> String {
        let config = self.current_config();
        let prefix = config.management.path.trim_matches('/');
        let amqp = self
            .addresses
            .listeners()
            .into_iter()
            .map(|(address, is_tls)| {
                format!(
                    "{}:{}",
                    if is_tls { "amqps" } else { "amqp" },
                    address.port()
                )
            });
        let http = self.addresses.http_listeners().into_iter();
        let http = http
            .filter(|(_, protocol)| matches!(protocol.as_str(), "http" | "https"))
            .map(|(address, scheme)| format!("{scheme}:{}/{prefix}", address.port()));
        let mut words = Vec::from_iter(amqp.chain(http));
        words.dedup();
        words.join(" ")
    }

    /// The addresses on which other nodes can reach this one.
    pub fn inter_node_addresses(&self) -> Vec<std::net::SocketAddr> {
        self.inter_node_addresses.lock().clone()
    }

    /// Whether the quorum queues that this node declares behave as in RabbitMQ 4.
    pub fn declares_rabbitmq_4(&self) -> bool {
        self.config.compatibility().quorum_rules != QuorumRules::RabbitMq3
    }

    /// The RabbitMQ version that clients and tools see.
    pub fn rabbitmq_version(&self) -> &'static str {
        self.compatibility().version
    }

    /// The mode that this node follows.
    pub(crate) fn compatibility(&self) -> &'static Compatibility {
        self.config.compatibility()
    }

    /// The node's name, `name@host`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Steady time, in milliseconds since the Unix epoch. It ignores steps of the host's clock; use
    /// [`wall_ms`](crate::wall_ms) for a date.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// The time by which messages age.
    pub fn queue_time(&self) -> &QueueTime {
        &self.queue_time
    }

    /// Locks the topology for reading.
    #[inline]
    pub fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    /// Completes a routing. Returns `false` if it is over budget. The caller must not hold the
    /// topology's lock.
    pub(crate) fn complete_routing(&self, routing: &mut Routing<'_>, budget: &mut Budget) -> bool {
        let slice = |budget: &mut Budget| routing.resume(&self.topology(), budget);
        self.long_work.run(budget, slice).is_some()
    }

    /// Increases with every metadata change that can invalidate a cached route or permission.
    #[inline]
    pub fn version(&self) -> u64 {
        self.topology.version()
    }

    /// The index of the last applied metadata entry.
    pub fn metadata_index(&self) -> u64 {
        self.topology.metadata_index()
    }

    /// The shovels that have changed since the last call, by virtual host and name. `None` says that
    /// any may have. Only the shovel supervisor calls this.
    pub fn take_shovel_changes(
        &self,
    ) -> Option<std::collections::BTreeSet<(leveret_topology::Name, leveret_topology::Name)>> {
        self.topology.shovel_changes.lock().take()
    }

    /// Waits for a command that sets, clears, pauses or resumes a shovel.
    pub async fn shovels_changed(&self) {
        self.topology.shovels_changed.notified().await;
    }

    /// Waits until the topology may differ from that at [`Base::metadata_index`] `index`.
    pub async fn metadata_changed(&self, index: u64) {
        let changed = self.topology.changed.notified();
        if self.metadata_index() == index {
            changed.await;
        }
    }

    /// The log store.
    pub fn store(&self) -> &Arc<LogStore> {
        &self.store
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

    /// Shares the worker threads among the connections.
    #[inline]
    pub fn scheduler(&self) -> &Arc<Scheduler> {
        &self.scheduler
    }

    /// The registry of open connections.
    pub fn connections(&self) -> &Connections {
        &self.connections
    }

    /// The node's resource alarms.
    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// Records a peer's alarms, and blocks or unblocks this node's publishers.
    pub fn set_peer_alarms(&self, node: NodeId, memory: bool, disk: bool) {
        self.blocker.set_peer_alarms(node, memory, disk);
    }

    /// This node's audit trail.
    pub fn audit(&self) -> &leveret_audit::Trail {
        &self.audit
    }

    /// This node's part of the event exchange.
    #[inline]
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Login attempts on this node, for throttling.
    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    /// The log of the connections, channels and consumers that the broker ends.
    pub fn refusal_log(&self) -> &Arc<RefusalLog> {
        &self.refusal_log
    }

    /// Whether the operator wants this node to serve clients.
    pub fn serving_state(&self) -> &ServingState {
        &self.serving_state
    }

    /// The message tracing state of this node.
    #[inline]
    pub(crate) fn tracing(&self) -> &Tracing {
        &self.tracing
    }

    /// The stop signal that the server waits for.
    pub fn stop(&self) -> &Arc<Stop> {
        &self.stop
    }

    /// Whether the node has finished starting.
    pub fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    /// The cluster's name: the one an operator set, else the configured one, else the name of the
    /// first node, so that all nodes agree.
    pub fn cluster_name(&self) -> String {
        let topology = self.topology();
        let set = topology.global_parameter("cluster_name");
        let name = set.and_then(|name| name.as_str());
        let first = topology.nodes().next().map(|node| &*node.name);
        name.or(self.config.node.cluster_name.as_deref())
            .or(topology.kept_cluster_name())
            .or(first)
            .unwrap_or(&self.name)
            .to_owned()
    }

    /// Seconds since the node started.
    pub fn uptime_s(&self) -> u32 {
        (self.clock.uptime_ms() / 1000) as u32
    }

    /// Converts a result of [`Self::now_ms`] to seconds since the node started.
    #[inline]
    pub(crate) fn uptime_s_at(&self, now_ms: u64) -> u32 {
        (self.clock.uptime_ms_at(now_ms) / 1000) as u32
    }

    /// The journal location below which every record is durable.
    #[inline]
    pub fn durable(&self) -> Location {
        self.store.journal().durable()
    }

    /// Calls `notify` once the record at `at` is durable. The caller must check [`Self::durable`]
    /// again after registering.
    pub fn wait_durable(&self, at: Location, notify: Arc<dyn leveret_cluster::Notify>) {
        self.store.watch().wait(at, notify);
    }

    /// The newest version whose commands, entries, messages and files may be used.
    pub fn cluster_version(&self) -> Version {
        if self.store.mode().clustered {
            self.topology().cluster_version()
        } else {
            self.store.data_version()
        }
    }

    /// Wakes the timer task because a group's next timer moved earlier.
    pub(crate) fn wake_timers(&self) {
        self.timer.notify_one();
    }
}

/// The default node name: `leveret@` and the short host name.
pub(crate) fn default_name() -> String {
    let host = host_name();
    format!("leveret@{}", host.split('.').next().unwrap_or_default())
}
