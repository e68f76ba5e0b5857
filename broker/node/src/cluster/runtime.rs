//! [`ClusterNode`]: the state that the modules of the cluster runtime share, and its life cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use leveret_cluster::peers::Peers;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::member_id;
use leveret_cluster::{GroupId, MIRRORED_DURABLE, MIRRORED_TRANSIENT};
use leveret_queue::SessionId;
use leveret_replication::leader::{GroupHost, ReplicatedGroup};
use leveret_replication::proposals::{Carrier, Proposals};
use leveret_replication::session::{Leader, Session, Transport};
use leveret_topology::{Command, NodeInfo, Outcome, Refusal};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::Node;
use crate::cluster::compare::CheckState;
use crate::cluster::failover_log::FailoverLog;
use crate::cluster::generations::Generations;
use crate::cluster::leadership::changes::Changes;
use crate::cluster::raft_slot::RaftSlot;
use crate::cluster::rounds::Rounds;
use crate::cluster::rpc::PendingRequests;
use crate::cluster::rpc::transport::ClusterTransport;
use crate::cluster::{clocks, lag, leadership};
use crate::membership::{fork, roster};
use crate::pending_reply::Orphans;

/// Timeout for shutting down the Raft groups.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's part in one replicated queue group.
pub struct Mirrored {
    /// The replica's state, and the leader logic that runs while this node leads.
    pub group: Arc<ReplicatedGroup>,
    /// The group's Raft instance.
    pub raft: RaftSlot,
    /// This node's session with the group's leader.
    pub session: Arc<Session>,
    /// Leader changes that this node observed.
    pub(super) changes: Changes,
    /// The leader with which the session last reattached its consumers, and the connections that it
    /// used.
    pub(super) via: Mutex<Option<(Leader, ConnectionPair)>>,
    /// End of the cached leader lease, in milliseconds since the runtime was created.
    pub(super) lease_until_ms: AtomicU64,
}

/// The numbers of the inbound connection from a leader and of the outbound connection to it.
type ConnectionPair = (u64, u64);

impl Mirrored {
    pub(super) fn new(
        id: GroupId,
        session: SessionId,
        bodies: &Arc<leveret_replication::BodyStore>,
        transport: &Arc<ClusterTransport>,
    ) -> Mirrored {
        Mirrored {
            group: Arc::new(ReplicatedGroup::new(
                id,
                session.node,
                leveret_queue::Replica::new(),
                Arc::clone(bodies),
                Arc::clone(transport) as Arc<dyn GroupHost>,
            )),
            raft: RaftSlot::default(),
            changes: Changes::default(),
            via: Mutex::default(),
            lease_until_ms: AtomicU64::new(0),
            session: Arc::new(Session::new(
                session,
                id,
                Arc::clone(transport) as Arc<dyn Transport>,
            )),
        }
    }

    /// Clears the cached leader lease.
    pub(crate) fn clear_leader_lease(&self) {
        self.lease_until_ms.store(0, Ordering::Relaxed);
    }
}

/// The cluster runtime: all state that a cluster member has and a standalone node lacks.
pub struct ClusterNode {
    pub(crate) node: OnceLock<Weak<Node>>,
    /// This node's id.
    pub(super) id: u64,
    /// This process as peers identify it: node id and boot number.
    pub(crate) session: SessionId,
    /// Number of queue groups per durability class.
    pub(super) groups_per_class: u32,
    /// The base groups, which are on every node.
    pub(super) groups: Vec<Mirrored>,
    /// The rounds of proposals of the non-durable and of the durable groups.
    pub(super) rounds: [Arc<Rounds>; 2],
    pub(super) placed: super::placed::PlacedHandles,
    /// The work in flight on this node's replicas of placed groups.
    pub(crate) replicas: crate::placement::LocalReplicas,
    /// Large messages that leaders on other nodes have delivered to this one.
    pub(super) received_bodies: leveret_replication::message::ReceivedBodies,
    pub(super) metadata: OnceLock<Arc<NodeGroup>>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) peers: OnceLock<Peers>,
    /// State of membership changes.
    pub(crate) membership: crate::membership::Changes,
    pub(crate) directory: Arc<super::directory::Directory>,
    /// The recent reports to the group table, kept to rate-limit retries.
    pub(super) placement_reports: Mutex<Vec<(leveret_topology::PlacementChange, Instant)>>,
    /// Log epochs and group generations of the transient groups.
    pub generations: Generations,
    /// State for repairs from peers. A runtime without it restricts nothing.
    pub(super) repair: OnceLock<crate::cluster::repair::Repair>,
    /// The term in which this node leads the metadata group and accepts commands; 0 otherwise.
    pub(crate) leads_metadata: AtomicU64,
    pub(crate) applied: AtomicU64,
    /// When this node noticed that it cannot reach a majority; `None` while it can.
    pub(super) minority_since: Mutex<Option<Instant>>,
    pub(super) stalled: AtomicBool,
    /// The lease that allows this node to route by its own metadata.
    pub(super) lease: crate::lease::MetadataLease,
    /// The lease that allows this node to write deliveries without the redelivered flag.
    pub(crate) delivery_lease: super::delivery_lease::DeliveryLease,
    /// Clock offsets to the peers.
    pub(super) clocks: clocks::Clocks,
    /// Members that lag far behind in a group's log.
    pub(super) lagging: lag::LagReports,
    /// What is known of the nodes' alarms and latencies.
    pub(super) health: super::health::Health,
    /// The outcome of recent leadership transfers, per target node.
    pub(super) transfers: Mutex<leadership::balance::TransferHistory>,
    /// The failover that is in progress, for the log.
    pub(super) failover: Mutex<FailoverLog>,
    /// Consumers of this node that were attached but that no channel took over.
    pub(super) orphans: Arc<Orphans>,
    /// Nodes whose frames were still being processed after they were declared lost.
    pub(super) late_peers: Mutex<BTreeSet<u64>>,
    pub(super) runtime: OnceLock<tokio::runtime::Handle>,
    /// Requests to peers that await a response.
    pub(super) requests: PendingRequests,
    /// State of `check_mirrors`: the check counter and the recent metadata digests.
    pub(super) checks: CheckState,
    /// The local metadata has caught up with what the cluster had when this process joined.
    pub(crate) ready: AtomicBool,
    /// Raft refused a metadata command while this node led the metadata group.
    pub(crate) refused: Arc<AtomicBool>,
    /// This process is shutting down and is transferring its leaderships.
    pub(super) shutting_down: AtomicBool,
    /// When this node last failed to read a message that a follower needs.
    pub(super) last_read_failure: Mutex<Option<Instant>>,
    /// The Raft groups are being shut down.
    pub(super) stopping: AtomicBool,
    pub(super) started: Instant,
    /// Counter that numbers the `session` connections. `outbound` has the current number per peer.
    pub(super) connections: AtomicU64,
    pub(super) outbound: Mutex<BTreeMap<u64, u64>>,
}

impl std::fmt::Debug for ClusterNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterNode(node {})", self.id)
    }
}

impl ClusterNode {
    /// Creates the runtime without peers or running groups. `incarnation` is the boot number and
    /// `groups_per_class` the number of queue groups per durability class.
    pub fn new(
        id: u64,
        incarnation: u64,
        groups_per_class: u32,
        bodies: &Arc<leveret_replication::BodyStore>,
    ) -> Arc<ClusterNode> {
        let transport = Arc::new(ClusterTransport(OnceLock::new()));
        let session = SessionId {
            node: id,
            incarnation,
        };
        let numbers = (0..groups_per_class)
            .map(|at| MIRRORED_DURABLE + at)
            .chain((0..groups_per_class).map(|at| MIRRORED_TRANSIENT + at));
        let groups = numbers
            .map(|number| Mirrored::new(number, session, bodies, &transport))
            .collect();
        let cluster = Arc::new(ClusterNode {
            node: OnceLock::new(),
            id,
            session,
            groups_per_class,
            groups,
            rounds: Default::default(),
            placed: super::placed::PlacedHandles::new(bodies, &transport),
            replicas: Default::default(),
            received_bodies: Default::default(),
            metadata: OnceLock::new(),
            proposals: Arc::new(Proposals::new(
                session,
                Arc::clone(&transport) as Arc<dyn Carrier>,
            )),
            peers: OnceLock::new(),
            membership: Default::default(),
            directory: Arc::default(),
            placement_reports: Mutex::default(),
            generations: Generations::default(),
            repair: OnceLock::new(),
            leads_metadata: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            minority_since: Mutex::new(Some(leveret_host::now())),
            stalled: AtomicBool::new(false),
            lease: crate::lease::MetadataLease::default(),
            delivery_lease: super::delivery_lease::DeliveryLease::default(),
            clocks: clocks::Clocks::default(),
            lagging: lag::LagReports::default(),
            health: Default::default(),
            transfers: Mutex::default(),
            failover: Mutex::default(),
            orphans: Arc::default(),
            late_peers: Mutex::default(),
            runtime: OnceLock::new(),
            requests: PendingRequests::default(),
            checks: CheckState::default(),
            ready: AtomicBool::new(false),
            refused: Arc::default(),
            shutting_down: AtomicBool::new(false),
            last_read_failure: Mutex::default(),
            stopping: AtomicBool::new(false),
            started: leveret_host::now(),
            connections: AtomicU64::new(0),
            outbound: Mutex::default(),
        });
        // Cannot fail: this is the only place that sets it.
        let _ = transport.0.set(Arc::downgrade(&cluster));
        cluster
    }

    /// Number of queue groups per durability class.
    pub(crate) fn queue_groups(&self) -> u8 {
        u8::try_from(self.groups_per_class).unwrap_or(u8::MAX)
    }

    /// Attaches the node and its peer connections.
    pub fn begin(&self, node: &Arc<Node>, peers: Peers) {
        // Cannot fail: startup calls this once.
        let _ = self.node.set(Arc::downgrade(node));
        let _ = self.peers.set(peers);
        let _ = self.runtime.set(tokio::runtime::Handle::current());
    }

    /// Registers the running metadata group.
    pub fn set_metadata(&self, raft: Arc<NodeGroup>) {
        let _ = self.metadata.set(raft);
    }

    /// Spawns the background tasks that track leaders, peers and membership. Call once all groups
    /// run.
    pub fn spawn_tasks(self: &Arc<Self>) {
        for at in 0..self.groups.len() {
            leveret_host::spawn(Arc::clone(self).follow_role(at));
        }
        for rounds in &self.rounds {
            leveret_host::spawn(Arc::clone(self).run_rounds(Arc::clone(rounds)));
        }
        leveret_host::spawn(Arc::clone(self).follow_metadata_role());
        leveret_host::spawn(Arc::clone(self).follow_peers());
        leveret_host::spawn(Arc::clone(self).run_ticks());
        leveret_host::spawn(Arc::clone(self).follow_versions());
        leveret_host::spawn(Arc::clone(self).watch_health());
        leveret_host::spawn(Arc::clone(self).drive_membership());
        leveret_host::spawn(Arc::clone(self).notify_replaced_nodes());
        leveret_host::spawn(roster::exchange_with_absent(Arc::clone(self)));
        leveret_host::spawn(fork::leave_forked_majority(Arc::clone(self)));
        leveret_host::spawn(Arc::clone(self).exchange_statuses());
        leveret_host::spawn(Arc::clone(self).fetch_entries());
    }

    /// Records that the local metadata has caught up with the cluster. Only then may this node lead
    /// queue groups.
    pub fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
        if let Some(repair) = self.repair.get() {
            repair.review();
        }
        self.directory.changed();
    }

    /// Whether the Raft groups are being shut down.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub(crate) fn node(&self) -> Option<Arc<Node>> {
        self.node.get()?.upgrade()
    }

    pub(crate) fn peers(&self) -> Option<&Peers> {
        self.peers.get()
    }

    pub(crate) fn runtime(&self) -> Option<&tokio::runtime::Handle> {
        self.runtime.get()
    }

    pub(crate) fn requests(&self) -> &PendingRequests {
        &self.requests
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.node().map_or(0, |node| node.now_ms())
    }

    /// This node's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// This process as the groups identify it: node id and boot number.
    pub fn session_id(&self) -> SessionId {
        self.session
    }

    /// The queue group with this id.
    #[inline]
    pub fn mirrored(&self, group: GroupId) -> Option<&Mirrored> {
        if leveret_cluster::is_placed(group) {
            return self.placed(group);
        }
        let at = match group.checked_sub(MIRRORED_TRANSIENT) {
            Some(at) => at.checked_add(self.groups_per_class)?,
            None => group.checked_sub(MIRRORED_DURABLE)?,
        };
        self.groups.get(at as usize)
    }

    /// The base groups, the durable ones first. See also [`Self::all_groups`].
    pub fn groups(&self) -> &[Mirrored] {
        &self.groups
    }

    /// This node's session with a group.
    #[inline]
    pub fn session(&self, group: GroupId) -> Option<&Arc<Session>> {
        self.mirrored(group).map(|m| &m.session)
    }

    /// Chooses the group of a new queue from the hash of its name, within its durability class.
    /// With `client_local`, prefers the groups that this node leads.
    pub fn choose_group(&self, hash: u64, durable: bool, client_local: bool) -> GroupId {
        let own = client_local.then(|| self.choose_own_group(hash, durable, usize::MAX));
        own.flatten().unwrap_or_else(|| {
            let groups = self.groups_of_class(durable);
            groups.start + (hash % groups.len() as u64) as GroupId
        })
    }

    fn groups_of_class(&self, durable: bool) -> Range<GroupId> {
        let first = match durable {
            true => MIRRORED_DURABLE,
            false => MIRRORED_TRANSIENT,
        };
        first..first + self.groups_per_class.max(1)
    }

    /// Chooses among the first `count` groups of a class that this node leads.
    ///
    /// Returns `None` unless the node leads its share. A node that has just started leads few
    /// groups, and all queues of its clients would stay in those few.
    pub(crate) fn choose_own_group(
        &self,
        hash: u64,
        durable: bool,
        count: usize,
    ) -> Option<GroupId> {
        let groups = self.groups_of_class(durable);
        let groups = groups.filter_map(|group| self.mirrored(group));
        let (own, others): (Vec<_>, Vec<_>) = groups.partition(|m| m.group.leader_term() > 0);
        let mut led: BTreeMap<u64, usize> = BTreeMap::new();
        for leader in others.iter().filter_map(|m| m.session.leader()) {
            *led.entry(leader.node).or_default() += 1;
        }
        let has_share = led.values().all(|count| *count <= own.len() + 1);
        let at = hash % own.len().min(count).max(1) as u64;
        let chosen = own.get(at as usize).filter(|_| has_share)?;
        Some(chosen.group.id())
    }

    /// Collects consumers that were attached but that no channel took over.
    pub fn orphans(&self) -> &Arc<Orphans> {
        &self.orphans
    }

    /// This node's pending metadata commands.
    pub fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// Whether this node knows a leader for every group.
    pub fn knows_all_leaders(&self) -> bool {
        let led = |m: &Mirrored| m.session.leader().is_some();
        self.proposals.leader().is_some() && self.groups.iter().all(led)
    }

    /// Tells all queue groups that a node has started with a new boot number.
    pub fn node_up(&self, life: SessionId) {
        let now_ms = self.now_ms();
        for mirrored in self.all_groups() {
            mirrored.group.node_up(life, now_ms);
            mirrored.session.node_restarted(life.node);
        }
        self.proposals.node_restarted(life.node);
    }

    /// Tells all sessions that the clients were disconnected because this node is cut off.
    pub fn clients_left(&self) {
        for mirrored in self.all_groups() {
            mirrored.session.clients_disconnected();
        }
    }

    /// The Raft instances that run on this node, the metadata group first.
    pub fn rafts(&self) -> impl Iterator<Item = Arc<NodeGroup>> {
        let queues = self.all_groups().filter_map(|m| m.raft.get());
        self.metadata.get().cloned().into_iter().chain(queues)
    }

    /// A node's name for messages, or `node <id>` if it is unknown.
    pub fn name_of(&self, id: u64) -> String {
        let node = self.node();
        let known = node
            .as_ref()
            .and_then(|n| n.topology().node(id).map(|i| i.name.to_string()));
        known.unwrap_or_else(|| format!("node {id}"))
    }

    /// The name of this node, or of a peer that has connected to it, for the log. Unlike
    /// [`Self::name_of`] it does not read the metadata, so the caller may hold any lock of the node.
    pub fn peer_name(&self, id: u64) -> String {
        let name = match id == self.id {
            true => self.node().map(|node| node.name().to_owned()),
            false => {
                let peer = self.peers.get().and_then(|peers| peers.state(id).1);
                peer.map(|peer| peer.name.to_string())
            }
        };
        name.unwrap_or_else(|| format!("node {id}"))
    }

    /// The node with this name.
    pub fn node_named(&self, name: &str) -> Option<NodeInfo> {
        let node = self.node()?;
        let topology = node.topology();
        topology.nodes().find(|n| n.name == name).cloned()
    }

    /// Proposes a metadata command and waits for its outcome, up to the given timeout.
    pub async fn propose(&self, command: &Command, timeout: Duration) -> Result<Outcome, Refusal> {
        let (sender, outcome) = oneshot::channel();
        let on_done = move |result| {
            // The caller may have timed out.
            let _ = sender.send(result);
        };
        self.proposals().propose(command, Box::new(on_done));
        match tokio::time::timeout(timeout, outcome).await {
            Ok(Ok(result)) => result,
            _ => Err(Refusal::precondition(
                "timed out waiting for the cluster to commit the change",
            )),
        }
    }

    /// Transfers this node's leaderships, then shuts down the groups and the peer connections.
    pub async fn stop(&self) {
        // Advertise the shutdown first, or a peer that now leads more groups would transfer one
        // back.
        self.shutting_down.store(true, Ordering::Release);
        self.advertise_reachability(&self.up_nodes());
        let _pauses = super::handover::before_stop(self).await;
        self.transfer_leaderships(|_| true).await;
        // Wait until peers have taken over, so that sessions do not just see their leader vanish.
        // Without peers, wait until this node's proposals are in its log.
        let until = leveret_host::now() + Duration::from_secs(2);
        let is_awaited = |m: &Mirrored| {
            let is_proposing =
                self.rounds_of(m.group.id()).is_holding() || !m.group.no_proposals_in_flight();
            m.group.leader_term() > 0 && (self.up_nodes().len() > 1 || is_proposing)
        };
        while self.all_groups().any(is_awaited) && leveret_host::now() < until {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.stopping.store(true, Ordering::Release);
        let ended = async {
            let rafts: Vec<_> = self.all_groups().filter_map(|m| m.raft.get()).collect();
            for raft in rafts {
                raft.shutdown().await;
            }
            if let Some(metadata) = self.metadata.get() {
                metadata.shutdown().await;
            }
        };
        // The groups do not stop while the disk is stalled, and peers must not wait for this node.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await;
        if let Some(peers) = self.peers.get() {
            peers.stop().await;
        }
    }

    /// The initial member ids of a group in which all of these nodes vote.
    pub fn members(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().map(|node| member_id(*node, 0)).collect()
    }
}
