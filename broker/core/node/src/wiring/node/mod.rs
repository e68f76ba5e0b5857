//! [`Node`] builds the parts of a broker node and hands them out. No part refers back to it.
//! `ARCHITECTURE.md` lists the parts and the order of their locks.

pub(crate) mod admin_handler;
mod member;
pub mod query_table;
pub(crate) mod reconfigure;
mod wiring;

use std::any::Any;
use std::sync::{Arc, OnceLock};

use leveret_body_store::BodyStore;
use leveret_bytes::GroupId;
use leveret_cluster::LogStore;
use leveret_config::Config;
use leveret_stats::Logins;
use leveret_topology::Topology;
use leveret_trace::Tracing;
use parking_lot::RwLockReadGuard;

use self::admin_handler::AdminHandler;
use crate::admin::Admin;
use crate::base::Base;
use crate::membership::formation::Formation;
use crate::membership::placement::ReplicaCommands;
use crate::recovery::local_damage::{Damage, Scrubber};
use crate::replicas::leadership::assignment::{Assignment, serves_jobs};
use crate::replicas::mode::{ClusterParts, Mode};
use crate::session::Sessions;
use crate::tools::calls::Calls;
use crate::wiring::cluster_node::ClusterNode;
use crate::wiring::extensions::Extensions;
use crate::{
    Alarms, Backup, Connections, Counters, Definitions, EventExchange, ExchangeFlows, Maintenance,
    MetadataLog, QueueReports, Queues, ResourceMonitor, Rules, ServingState, Stop, Storage,
    Upgrade,
};

/// One broker node, standalone or a member of a cluster. All connections share it.
pub struct Node {
    pub(crate) base: Arc<Base>,
    pub(crate) rules: Arc<Rules>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) metadata: Arc<MetadataLog>,
    pub(crate) queue_reports: Arc<QueueReports>,
    pub(crate) vhost_bytes: Arc<crate::VhostBytes>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) backup: Arc<Backup>,
    pub(crate) messages: Arc<crate::tools::messages::Messages>,
    pub(crate) event_exchange: Arc<EventExchange>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) incoming: Arc<crate::base::resources::incoming::IncomingBodies>,
    pub(crate) damage: Arc<Damage>,
    pub(crate) monitor: Arc<ResourceMonitor>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) scrubber: Arc<Scrubber>,
    pub(crate) upgrade: Arc<Upgrade>,
    pub(crate) replica_commands: Arc<ReplicaCommands>,
    pub(crate) formation: Arc<Formation>,
    pub(crate) mode: Arc<Mode>,
    /// Owns the parts of the second phase. Empty while the node is not a member; only `mode` says
    /// whether it is standalone.
    pub(crate) cluster: Arc<OnceLock<Arc<ClusterNode>>>,
    pub(crate) admin: Admin,
    /// State that higher layers keep for this node.
    pub(crate) extensions: Extensions,
    /// Answers the admin requests that arrive from other nodes. Empty until the binary, which
    /// is a higher layer, calls [`admin_handler::set_admin_handler`].
    pub(crate) admin_handler: OnceLock<Arc<dyn AdminHandler>>,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.base.name)
    }
}

impl Node {
    /// The node's view of calls.
    pub fn calls(&self) -> &Arc<Calls> {
        &self.calls
    }

    /// The node's configuration after the latest reload.
    pub fn config(&self) -> Arc<Config> {
        self.base.current_config()
    }

    /// The parts that all others share.
    #[inline]
    pub fn base(&self) -> &Arc<Base> {
        &self.base
    }

    /// The configured restrictions and authentication backends.
    #[inline]
    pub fn rules(&self) -> &Arc<Rules> {
        &self.rules
    }

    /// The queues.
    #[inline]
    pub fn queues(&self) -> &Arc<Queues> {
        &self.queues
    }

    /// The log of metadata changes.
    #[inline]
    pub fn metadata(&self) -> &Arc<MetadataLog> {
        &self.metadata
    }

    /// Read-only queries on queues.
    #[inline]
    pub fn queue_reports(&self) -> &Arc<QueueReports> {
        &self.queue_reports
    }

    /// The limit `max-bytes` of virtual hosts.
    pub fn vhost_bytes(&self) -> &Arc<crate::VhostBytes> {
        &self.vhost_bytes
    }

    /// The import of definitions.
    #[inline]
    pub fn definitions(&self) -> &Arc<Definitions> {
        &self.definitions
    }

    /// The tools that search, move and delete messages.
    pub fn messages(&self) -> &Arc<crate::tools::messages::Messages> {
        &self.messages
    }

    /// The node's part in backup and restore.
    #[inline]
    pub fn backup(&self) -> &Arc<Backup> {
        &self.backup
    }

    /// The event exchange.
    #[inline]
    pub fn event_exchange(&self) -> &Arc<EventExchange> {
        &self.event_exchange
    }

    /// The limits on memory and disk space.
    pub fn monitor(&self) -> &Arc<ResourceMonitor> {
        &self.monitor
    }

    /// Checkpoints and the shutdown of the store.
    pub fn storage(&self) -> &Arc<Storage> {
        &self.storage
    }

    /// The search for damage, and its handling.
    pub fn scrubber(&self) -> &Arc<Scrubber> {
        &self.scrubber
    }

    /// The cluster version.
    pub fn upgrade(&self) -> &Arc<Upgrade> {
        &self.upgrade
    }

    /// The operator's commands on replicas.
    pub fn replica_commands(&self) -> &Arc<ReplicaCommands> {
        &self.replica_commands
    }

    /// The ways into a cluster.
    pub fn formation(&self) -> &Arc<Formation> {
        &self.formation
    }

    /// The node's record of damage.
    pub fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Checks the alarms, and starts the background threads.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn start_maintenance(&self) -> std::io::Result<Maintenance> {
        Maintenance::start_threads(
            &self.storage,
            &self.monitor,
            &self.incoming,
            &self.scrubber,
            &self.damage,
        )
    }

    /// The node's name, `name@host`.
    pub fn name(&self) -> &str {
        &self.base.name
    }

    /// The time by which messages age.
    pub fn queue_time(&self) -> &crate::QueueTime {
        &self.base.queue_time
    }

    /// Steady time, in milliseconds since the Unix epoch. It ignores steps of the host's clock; use
    /// [`wall_ms`](crate::wall_ms) for a date.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.base.clock.now_ms()
    }

    /// Locks the topology for reading.
    pub fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.base.topology.read()
    }

    /// Increases with every metadata change that can invalidate a cached route or permission.
    #[inline]
    pub fn version(&self) -> u64 {
        self.base.topology.version()
    }

    /// The log store.
    pub fn store(&self) -> &Arc<LogStore> {
        &self.base.store
    }

    /// The store of message bodies, in memory and in the pager.
    pub fn bodies(&self) -> &Arc<BodyStore> {
        &self.base.bodies
    }

    /// The node's counters.
    pub fn counters(&self) -> &Counters {
        &self.base.counters
    }

    /// Message counters per exchange.
    pub fn exchange_flows(&self) -> &ExchangeFlows {
        &self.base.exchange_flows
    }

    /// The way in for client protocols.
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.sessions
    }

    /// The registry of open connections.
    pub fn connections(&self) -> &Connections {
        &self.base.connections
    }

    /// The node's resource alarms.
    pub fn alarms(&self) -> &Alarms {
        &self.base.alarms
    }

    /// This node's audit trail.
    pub fn audit(&self) -> &leveret_audit::Trail {
        &self.base.audit
    }

    /// This node's part of the event exchange.
    #[inline]
    pub fn events(&self) -> &crate::base::event_backlog::Events {
        &self.base.events
    }

    /// Login attempts on this node, for throttling.
    pub fn logins(&self) -> &Logins {
        &self.base.logins
    }

    /// Whether the operator wants this node to serve clients.
    pub fn serving_state(&self) -> &ServingState {
        &self.base.serving_state
    }

    /// The operator's interface.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// Returns this node's value of type `T`, which the first call creates.
    ///
    /// # Panics
    /// Panics if the higher layers attach more than 16 types.
    pub fn extension<T: Any + Default + Send + Sync>(&self) -> &T {
        self.extensions.get()
    }

    /// The message tracing state of this node.
    #[inline]
    pub(crate) fn tracing(&self) -> &Tracing {
        &self.base.tracing
    }

    /// The stop signal that the server waits for.
    pub fn stop(&self) -> &Arc<Stop> {
        &self.base.stop
    }

    /// Generates a unique name: `prefix` followed by 22 random characters.
    pub fn new_name(&self, prefix: &str) -> String {
        crate::base::random::name(prefix)
    }

    /// The cluster runtime. `None` while the node is not a member, which includes the time in which
    /// it looks for its cluster. [`Queues::is_replicated`] says whether it is configured for one.
    pub fn cluster(&self) -> Option<&Arc<ClusterNode>> {
        self.cluster.get()
    }

    /// The current assignment of background jobs to nodes.
    pub fn assignment(&self) -> Assignment {
        Assignment::current(&self.base, self.mode.member().map(|it| &*it.leadership))
    }

    /// Whether this node serves the queues of a group, and runs the jobs that follow a queue.
    pub fn runs_jobs_of_group(&self, group: GroupId) -> bool {
        let leads = |cluster: &ClusterParts| match cluster.majorities.leader_id(group) {
            Some(leader) => leader == cluster.groups.id(),
            // The switch of a move leaves a group between two eras of the same leader.
            None => {
                !cluster.detector.is_cut_off()
                    && cluster
                        .groups
                        .hosted(group)
                        .is_some_and(|hosted| cluster.groups.has_leader_lease(hosted))
            }
        };
        serves_jobs(&self.base, self.mode.member().map(|it| &*it.leadership))
            && self.mode.is_standalone_or(leads)
    }
}
