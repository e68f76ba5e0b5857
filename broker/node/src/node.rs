//! A node: the metadata, the queue groups, the store, and what runs beside them.
//!
//! Called by connections (publish, consume, declare, ...), by the timers and by the maintenance thread. Lock order: the metadata
//! lock, then the topology, then at most one group (a transaction: several, in ascending order), then an outbox. Nothing
//! that is done after a group's lock was released ([`After`]) happens under another one.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use leveret_cluster::{GroupId, LogStore};
use leveret_config::Config;
use leveret_queue::{EntryBuilder, Waiter};
use leveret_replication::session::Session;
use leveret_stats::Logins;
use leveret_storage::{AppendError, Location};
use leveret_topology::Topology;
use leveret_trace::Tracing;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::Notify;

use crate::admin::{AdminHandler, ParameterValidator};
use crate::clock::Clock;
use crate::cluster::Mirror;
use crate::extensions::Extensions;
use crate::{
    After, Alarms, Away, Connections, Counters, ExchangeFlows, Metadata, Presence, QueueGroup,
    ReplyRoutes, Sharers, Submitted, Turns,
};
use leveret_queue::SettleRange;
use leveret_replication::BodyStore;

/// Why a client's change is not made.
pub(crate) const NO_ROOM: &str = "no room on the disk";

/// See the module.
pub struct Node {
    pub(crate) config: Config,
    pub(crate) clock: Clock,
    pub(crate) name: String,
    pub(crate) store: Arc<LogStore>,
    pub(crate) bodies: Arc<BodyStore>,
    pub(crate) metadata: Mutex<Metadata>,
    pub(crate) topology: RwLock<Topology>,
    pub(crate) version: AtomicU64,
    /// Added to the versions of the topology, so that one that was replaced as a whole has none of the old ones.
    pub(crate) version_epoch: AtomicU64,
    /// Index of the last command of a cluster's metadata that is in the topology.
    pub(crate) latest: AtomicU64,
    pub(crate) groups: Vec<Arc<QueueGroup>>,
    pub(crate) counters: Counters,
    pub(crate) exchange_flows: ExchangeFlows,
    pub(crate) reply_routes: ReplyRoutes,
    pub(crate) connections: Connections,
    pub(crate) sharers: Sharers,
    pub(crate) alarms: Alarms,
    /// What this node has to do with others, if there are any.
    pub(crate) mirror: OnceLock<Arc<Mirror>>,
    /// The first content of its cluster is there: whoever changes something does not wait for a majority that is not there.
    pub(crate) settled: AtomicBool,
    /// Why it does not serve yet.
    pub(crate) waiting: Mutex<Option<String>>,
    /// It waits for other founders of its cluster.
    pub(crate) founders_missing: AtomicBool,
    /// Addresses that are listened on, and whether with TLS.
    pub(crate) listeners: Mutex<Vec<(SocketAddr, bool)>>,
    /// Addresses that HTTP is listened for on, and what is spoken there.
    pub(crate) http_listeners: Mutex<Vec<(SocketAddr, String)>>,
    /// State that higher layers keep for this node.
    pub(crate) extensions: Extensions,
    /// Answers the admin requests that arrive from other nodes.
    pub(crate) admin: OnceLock<Arc<dyn AdminHandler>>,
    /// Checks each command of a definitions import.
    pub(crate) validate_parameter: ParameterValidator,
    pub(crate) logins: Logins,
    /// How often what rates are made of was to be forgotten.
    pub(crate) samples_forgotten: AtomicU64,
    pub(crate) away: Away,
    pub(crate) turns: Turns,
    pub(crate) tracing: Arc<Tracing>,
    /// Rung when a group's next timer is earlier than it was.
    pub(crate) timer: Notify,
    /// Rung when the node must stop, with the reason.
    pub(crate) stop: Arc<Stop>,
    pub(crate) names: AtomicU64,
    pub(crate) name_seed: u64,
}

/// Tells the server that the node must stop.
#[derive(Debug, Default)]
pub struct Stop {
    reason: Mutex<Option<String>>,
    bell: Notify,
    next: Mutex<Next>,
}

/// What becomes of the process when the node has stopped.
#[derive(Debug, Default)]
struct Next {
    /// It begins anew, and then wants this.
    anew: Option<Presence>,
    /// It ends, whatever else was wanted or will be.
    ends: bool,
}

impl Stop {
    /// The node must stop; the first reason counts.
    pub fn now(&self, reason: &str) {
        self.reason.lock().get_or_insert_with(|| reason.to_owned());
        self.bell.notify_one();
    }

    /// When the node has stopped, the process is to begin anew, and to serve clients or not. If somebody wants it to end, it ends.
    pub fn begin_anew(&self, presence: Presence) {
        self.next.lock().anew = Some(presence);
    }

    /// The process is to end: a signal or an operator wants it.
    pub fn end(&self) {
        self.next.lock().ends = true;
    }

    /// Whether it is to end.
    pub fn ends(&self) -> bool {
        self.next.lock().ends
    }

    /// Whether the process is to begin anew, and what it wants then.
    pub fn anew(&self) -> Option<Presence> {
        let next = self.next.lock();
        next.anew.filter(|_| !next.ends)
    }

    /// Waits until the node must stop.
    pub async fn wait(&self) -> String {
        loop {
            if let Some(reason) = self.reason.lock().clone() {
                return reason;
            }
            self.bell.notified().await;
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.name)
    }
}

impl Node {
    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The node's name, `name@host`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The cluster's name: as an operator set it, as it is configured, or that of its first node, so that all nodes say the same.
    pub fn cluster_name(&self) -> String {
        let topology = self.topology();
        let set = topology.global_parameter("cluster_name");
        let name = set.and_then(|name| name.as_str());
        let first = topology.nodes().next().map(|node| &*node.name);
        name.or(self.config.node.cluster_name.as_deref())
            .or(first)
            .unwrap_or(&self.name)
            .to_owned()
    }

    /// Milliseconds since 1970.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Bytes of the largest body. It has to fit into a record of the journal.
    ///
    /// In a cluster a leader that lost its majority for a moment is sent all that is not committed in each new era,
    /// every 50 ms: what is larger would keep the nodes from hearing each other.
    pub fn message_bytes_max(&self) -> u64 {
        const CLUSTER_MAX: u64 = 60 << 20;
        const ALONE_MAX: u64 = 240 << 20;
        let configured = self.config.limits.max_message_size;
        match self.mirror.get() {
            Some(_) => configured.min(CLUSTER_MAX),
            None => configured.min(ALONE_MAX),
        }
    }

    /// Seconds since the start.
    pub fn uptime_s(&self) -> u32 {
        (self.clock.uptime_ms() / 1000) as u32
    }

    /// The metadata, for reading.
    pub fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    /// Grows with every change of the metadata that a cached route or permission may depend on.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Everything below is durable.
    #[inline]
    pub fn durable(&self) -> Location {
        self.store.journal().durable()
    }

    /// The store.
    pub fn store(&self) -> &Arc<LogStore> {
        &self.store
    }

    /// Ends the store in order, and says so: what was not waited for the disk with is there, whatever becomes of the machine. Blocks.
    pub fn close_store(&self) {
        self.store.close();
        let journal = self.store.journal();
        if let Some(mirror) = self.mirror()
            && journal.durable() >= journal.end()
        {
            mirror.generations.end_clean();
        }
    }

    /// Ends the store in order: the next start knows what was delivered. Blocks.
    pub fn end_store(&self) {
        if self.mirror().is_none()
            && let Err(error) = self.checkpoint()
        {
            tracing::warn!(%error, "no checkpoint at the end: the next start replays more");
            // Nor does it know what was delivered.
            self.store().journal().close_unmarked();
        }
        self.close_store();
    }

    /// Bodies in memory and in the pager.
    pub fn bodies(&self) -> &Arc<BodyStore> {
        &self.bodies
    }

    /// The node's numbers.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// What goes through exchanges.
    pub fn exchange_flows(&self) -> &ExchangeFlows {
        &self.exchange_flows
    }

    /// Consumers of direct replies.
    pub fn reply_routes(&self) -> &ReplyRoutes {
        &self.reply_routes
    }

    /// Open connections.
    pub fn connections(&self) -> &Connections {
        &self.connections
    }

    /// Connections of which much is not safe yet.
    pub fn sharers(&self) -> &Sharers {
        &self.sharers
    }

    /// Alarms that are on.
    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// Addresses that are listened on, and whether with TLS.
    pub fn listeners(&self) -> Vec<(SocketAddr, bool)> {
        self.listeners.lock().clone()
    }

    /// The server listens on these addresses.
    pub fn set_listeners(&self, listeners: Vec<(SocketAddr, bool)>) {
        *self.listeners.lock() = listeners;
    }

    /// Addresses that HTTP is listened for on, and RabbitMQ's words for what is spoken there.
    pub fn http_listeners(&self) -> Vec<(SocketAddr, String)> {
        self.http_listeners.lock().clone()
    }

    /// HTTP is listened for on these addresses.
    pub fn set_http_listeners(&self, listeners: Vec<(SocketAddr, String)>) {
        *self.http_listeners.lock() = listeners;
    }

    /// Logins that were tried here.
    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    /// How often the API was to forget what rates are made of.
    pub fn samples_forgotten(&self) -> &AtomicU64 {
        &self.samples_forgotten
    }

    /// Whether it serves clients, as its operator wants it.
    pub fn away(&self) -> &Away {
        &self.away
    }

    /// Which of an operator's commands are under way.
    pub fn turns(&self) -> &Turns {
        &self.turns
    }

    /// What is traced here.
    #[inline]
    pub fn tracing(&self) -> &Tracing {
        &self.tracing
    }

    /// What the server waits for to stop.
    pub fn stop(&self) -> &Arc<Stop> {
        &self.stop
    }

    /// Calls `notify` once the record at `at` is durable; the caller looks at [`Node::durable`] again afterwards.
    pub fn wait_durable(&self, at: Location, notify: Arc<dyn leveret_cluster::Notify>) {
        self.store.watch().wait(at, notify);
    }

    /// A number that was not given before.
    pub fn next_number(&self) -> u128 {
        u128::from(self.names.fetch_add(1, Ordering::Relaxed))
    }

    /// A connection is gone: its exclusive queues go. `proposed`: something that it has asked for may still be on its way to the metadata, where
    /// this comes behind it.
    pub fn close_owner(&self, owner: leveret_topology::OwnerId, proposed: bool) {
        if !proposed && self.topology().queues_of_owner(owner).is_empty() {
            return;
        }
        let command =
            leveret_topology::Command::CloseConnection(leveret_topology::CloseConnection {
                connection: owner,
            });
        self.propose_quietly(&command);
    }

    /// [`Node::close_owner`] for a connection that waits until they are gone.
    pub fn close_owner_for(
        &self,
        owner: leveret_topology::OwnerId,
        ticket: &Arc<crate::pending_reply::Ticket>,
    ) -> Option<crate::pending_reply::Answer> {
        if self.topology().queues_of_owner(owner).is_empty() {
            return Some(crate::pending_reply::Answer::Ended);
        }
        let command =
            leveret_topology::Command::CloseConnection(leveret_topology::CloseConnection {
                connection: owner,
            });
        self.propose_for(&command, ticket)
    }

    /// A name that nobody else has: `prefix` and 22 characters.
    pub fn new_name(&self, prefix: &str) -> String {
        use std::hash::{BuildHasher, Hasher, RandomState};
        const ALPHABET: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let number = self.names.fetch_add(1, Ordering::Relaxed);
        let mut hasher = RandomState::new().build_hasher();
        hasher.write_u64(number);
        let mut bits = u128::from(hasher.finish()) << 64
            | u128::from(
                self.name_seed
                    .wrapping_add(number.wrapping_mul(0x9E37_79B9_7F4A_7C15)),
            );
        let mut name = String::with_capacity(prefix.len() + 22);
        name.push_str(prefix);
        for _ in 0..22 {
            name.push(char::from(ALPHABET[(bits & 63) as usize]));
            bits >>= 6;
        }
        name
    }

    /// What this node has to do with others; `None` on a node alone.
    pub fn mirror(&self) -> Option<&Arc<Mirror>> {
        self.mirror.get()
    }

    /// Why this node does not serve yet, while it looks for its place in a cluster.
    pub fn waiting(&self) -> Option<String> {
        self.waiting.lock().clone()
    }

    /// Says why this node does not serve yet; nothing when it does.
    pub fn set_waiting(&self, why: Option<String>) {
        self.founders_missing.store(false, Ordering::Relaxed);
        *self.waiting.lock() = why;
    }

    /// Says that this node does not serve yet as its cluster cannot be founded: founders are not there.
    pub fn set_founders_missing(&self, why: String) {
        self.set_waiting(Some(why));
        self.founders_missing.store(true, Ordering::Relaxed);
    }

    /// Whether nothing but other founders is missing: this node has done all that it can.
    pub fn founders_missing(&self) -> bool {
        self.founders_missing.load(Ordering::Relaxed)
    }

    /// This node is one of a cluster.
    pub fn set_mirror(&self, mirror: Arc<Mirror>) {
        // Once, before anybody is served.
        let _ = self.mirror.set(mirror);
    }

    /// The identity of a new connection.
    pub fn new_owner(&self) -> leveret_topology::OwnerId {
        let number = self.names.fetch_add(1, Ordering::Relaxed);
        match self.mirror.get() {
            Some(mirror) => {
                let process = mirror.session_id();
                leveret_topology::OwnerId::of_node(process.node, process.incarnation, number)
            }
            None => leveret_topology::OwnerId::of_node(0, self.now_ms(), number),
        }
    }

    /// The next timer is earlier than it was.
    pub fn ring_timer(&self) {
        self.timer.notify_one();
    }

    /// This node's session with a group of mirrored queues; `None` on a node alone, where every group is its own.
    #[inline]
    pub fn session(&self, group: GroupId) -> Option<&Arc<Session>> {
        self.mirror.get()?.session(group)
    }

    #[inline]
    pub(crate) fn group(&self, id: GroupId) -> Option<&Arc<QueueGroup>> {
        self.groups.get((id as usize).checked_sub(1)?)
    }

    /// All queue groups.
    pub fn groups(&self) -> &[Arc<QueueGroup>] {
        &self.groups
    }

    /// Submits what a connection collected for one group. What the disk has no room for is refused, as by queues that are full: no alarm may have blocked it.
    ///
    /// # Errors
    /// The journal is poisoned: nothing was applied.
    #[inline]
    pub fn submit(
        &self,
        group: GroupId,
        mut entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        sync: bool,
        now_ms: u64,
    ) -> Result<Submitted, AppendError> {
        let Some(group) = self.group(group) else {
            return Ok(Submitted::default());
        };
        let journal = self.store.journal();
        let refused = entry.take_if(|e| !journal.has_room(e.len() as u64) && group.keeps(e));
        let (mut submitted, after) = group.submit(entry, settles, sync, now_ms)?;
        if let Some(refused) = refused {
            if !journal.is_starved() {
                // Else the journal has told why.
                tracing::warn!(bytes = refused.len(), "a publish was refused: {NO_ROOM}");
            }
            submitted.refused = (0..refused.ops()).collect();
        }
        self.after(after, now_ms);
        Ok(submitted)
    }

    /// Resumes consumers that waited for room or for a window.
    pub fn resume(&self, waiters: impl IntoIterator<Item = Waiter>, now_ms: u64) {
        let mut after = After::default();
        for waiter in waiters {
            match self.session(waiter.group) {
                Some(session) => session.resume(waiter.consumer),
                None => after.wakes.push(waiter),
            }
        }
        self.after(after, now_ms);
    }

    /// Does what a call of a group left to do. Each step may leave more.
    #[inline]
    pub fn after(&self, after: After, now_ms: u64) {
        if !after.is_empty() {
            self.do_after(after, now_ms);
        }
    }

    fn do_after(&self, mut after: After, now_ms: u64) {
        // A cycle of consumers that wake each other ends because each wake-up moves a message.
        while !after.is_empty() {
            if std::mem::take(&mut after.timer) {
                self.timer.notify_one();
            }
            let mut more = After::default();
            for waiter in std::mem::take(&mut after.wakes) {
                if let Some(group) = self.group(waiter.group) {
                    more.merge(group.resume(waiter, now_ms));
                }
            }
            for dead in std::mem::take(&mut after.dead) {
                more.merge(self.dead_letter(dead, now_ms));
            }
            for queue in std::mem::take(&mut after.unused) {
                self.delete_unused(queue);
            }
            after = more;
        }
    }
}
