//! Peer connections, failure detection and RPC.
//!
//! Each node dials every other, with one connection per [`Purpose`], and accepts as many. A node
//! sends requests on the connections that it dialled ([`Link`]). Requests from peers arrive on
//! theirs ([`Inbound`]) and go to the purpose's [`Handler`]. A broken connection is redialled at
//! once, then with a backoff that doubles from 10 ms to 500 ms. Without a direct link, connections
//! may use a relay ([`Peers::reach_through`]).
//!
//! A node sends a heartbeat on its `raft` connections every 100 ms, and whenever its status
//! changes. The status is a few opaque bytes that the caller sets. Heartbeats and connection
//! closures determine each [`PeerState`]; `docs/internals/failover.md` describes the consequences.
//! A dedicated thread keeps a busy node reachable and measures round trips:
//! [`Peers::start_heartbeat_thread`].
//!
//! Until it is a member, a node has only [`Purpose::Founding`] connections, through [`Peers::ask`]
//! and that purpose's handler.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_host::net::TcpListener;
use litemap::LiteMap;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::name::NodeAddress;
use crate::wire::encryption::Encryption;
use crate::wire::frame::Frame;
use crate::wire::hello::{Cookie, Hello, Purpose};
use crate::wire::sender::{Lane, LaneBounds};

mod complaints;
mod config;
mod dial;
mod entry;
mod events;
mod exits;
mod handlers;
mod handshakes;
mod inbound;
mod link;
mod listen;
mod liveness;
mod open;
mod places;
mod pulse;
mod rejection;
mod relay;
pub(crate) mod repeats;
mod reverse;
mod throttle;
mod versions;

pub use config::{Me, Peer, PeersConfig, Timing};
pub use dial::DialError;
pub use events::{PeerEvent, PeerEvents, PeerState, Status};
pub use handlers::{Handler, Handlers, Nobody, OnStatus};
pub use inbound::{Answers, Inbound};
pub use link::{Answer, Link, PeerId, RequestError};
pub use versions::Release;

use entry::{Entry, slot};
use events::Board;
use liveness::{ContactRecorder, heartbeat, heartbeats, watch};
use places::Places;
use rejection::{NotReady, Rejection};
use versions::Versions;

/// The maximum size of a status.
pub(crate) const STATUS_BYTES_MAX: usize = 4096;

/// Kinds of control frames.
pub(crate) mod kind {
    /// The first control kind. Handlers never see control frames.
    pub const OF_CONNECTIONS: u8 = 240;
    /// With the sender's status on `raft` connections, empty on others.
    pub const HEARTBEAT: u8 = 240;
    /// The sender's process is about to end. The body is empty, or one byte after a failure.
    pub const GOODBYE: u8 = 241;
    /// The port where the sender listens, u16, on `raft` connections.
    pub const LISTENS: u8 = 242;
    /// The sender's version range and build, on `raft` connections.
    pub const RELEASE: u8 = 243;
    /// Asks the dialler of a `raft` connection for a reverse connection.
    pub const REVERSE: u8 = 244;
    /// The sender's measurements, on `stream` connections.
    pub const PULSE: u8 = 248;
    /// The reply to a pulse.
    pub const ECHO: u8 = 249;
}

struct Inner {
    me: RwLock<Me>,
    port: Option<u16>,
    cookie: Cookie,
    encryption: Encryption,
    throttle: Mutex<throttle::Throttle>,
    timing: Timing,
    bounds: LaneBounds,
    handlers: Handlers,
    entries: RwLock<LiteMap<NodeId, Arc<Entry>>>,
    /// Members that were removed for good.
    forgotten: RwLock<BTreeSet<NodeId>>,
    /// The last working IP address of each host.
    hosts: Mutex<LiteMap<String, IpAddr>>,
    board: Arc<Board>,
    status: RwLock<Bytes>,
    status_changed: Notify,
    versions: Versions,
    repeat_finder: OnceLock<repeats::RepeatFinder>,
    own: pulse::Own,
    /// Slots for the connections that this node relays.
    relays: Arc<Semaphore>,
    start: Instant,
    stopping: AtomicBool,
    runtime: Handle,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// Each listener holds a receiver until its socket is closed.
    listeners: tokio::sync::watch::Sender<()>,
}

impl Inner {
    fn clock(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn entry(&self, node: NodeId) -> Option<Arc<Entry>> {
        self.entries.read().get(&node).cloned()
    }

    /// Validates a peer's hello. Except for bootstrap connections, it must come from a known member
    /// of this cluster.
    fn judge(&self, hello: &Hello) -> Result<(), String> {
        let me = self.me.read();
        // Boot numbers come from clocks, so two nodes may have the same one.
        if (hello.boot, hello.disk_id) == (me.boot, me.disk_id) {
            return Err("the address leads to this node itself".into());
        }
        if hello.name == me.name {
            return Err(format!("both nodes are named {}", me.name));
        }
        if hello.purpose == Purpose::Founding {
            return Ok(());
        }
        // A peer can get its cluster's id between sending its hello and judging that of this node.
        for (name, cluster) in [(&me.name, me.cluster), (&hello.name, hello.cluster)] {
            if cluster == [0; 16] {
                return Err(format!("{name} {}", NotReady::NoCluster.text()));
            }
        }
        if hello.cluster != me.cluster {
            return Err(format!("{} is a member of another cluster", me.name));
        }
        let entries = self.entries.read();
        let Some(entry) = entries.get(&hello.node) else {
            if self.forgotten.read().contains(&hello.node) {
                return Err(format!(
                    "{} was removed from the cluster (forget_cluster_node)",
                    hello.name
                ));
            }
            return Err(if entries.is_empty() {
                format!("{} {}", me.name, NotReady::NoMembers.text())
            } else {
                format!(
                    "{} {} {}",
                    me.name,
                    NotReady::UnknownMember.text(),
                    hello.node
                )
            });
        };
        if entry.peer.address.name != hello.name {
            let known = &entry.peer.address.name;
            return Err(format!(
                "node id {} belongs to {known} according to {}",
                hello.node, me.name
            ));
        }
        match entry.peer.disk_id {
            Some(known) if known != hello.disk_id => Err(format!(
                "{} has another disk than the one that {} knows. Run forget_cluster_node for it \
                 on a member first",
                hello.name, me.name
            )),
            _ => {
                entry.record_hello(hello);
                let peer = (hello.name.as_str(), hello.versions());
                self.versions.own().check(me.name.as_str(), peer)
            }
        }
    }

    /// Whether a hello, which need not be authenticated, has the ids of a member.
    fn names_member(&self, hello: &Hello) -> bool {
        let is_of_cluster = hello.cluster == self.me.read().cluster;
        let entry = self.entry(hello.node).filter(|_| is_of_cluster);
        entry.is_some_and(|entry| entry.peer.disk_id.is_none_or(|id| id == hello.disk_id))
    }

    /// This node's hello.
    fn hello(&self, purpose: Purpose) -> std::io::Result<Hello> {
        let prefers_plain = self.encryption.is_off();
        self.me
            .read()
            .hello(purpose, self.versions.own(), prefers_plain)
    }
}

/// A shared handle to this node's peer connections. [`Peers::stop`] shuts them down.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

impl Peers {
    /// Starts without peers. Must be called on the tokio runtime that is to run its tasks.
    pub fn new(config: PeersConfig, handlers: Handlers) -> Peers {
        let runtime = Handle::current();
        let peers = Peers(Arc::new(Inner {
            me: RwLock::new(config.me),
            port: config.port,
            cookie: config.cookie,
            encryption: config.encryption,
            throttle: Mutex::default(),
            timing: config.timing,
            bounds: config.bounds,
            handlers,
            entries: RwLock::default(),
            forgotten: RwLock::default(),
            hosts: Mutex::default(),
            board: Arc::new(Board::new()),
            status: RwLock::default(),
            status_changed: Notify::new(),
            versions: Versions::default(),
            repeat_finder: OnceLock::new(),
            own: pulse::Own::default(),
            relays: Arc::new(Semaphore::new(relay::RELAYS_MAX)),
            start: Instant::now(),
            stopping: AtomicBool::new(false),
            runtime,
            tasks: Mutex::default(),
            listeners: tokio::sync::watch::Sender::new(()),
        }));
        peers.spawn(heartbeats(Arc::clone(&peers.0)));
        peers.spawn(watch(Arc::clone(&peers.0)));
        peers
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0
            .tasks
            .lock()
            .push(leveret_host::spawn_on(&self.0.runtime, task));
    }

    /// Accepts connections from `listener` until stopped.
    pub fn listen(&self, listener: impl Into<TcpListener>) {
        let open = self.0.listeners.subscribe();
        let accepting = listen::listen(Arc::clone(&self.0), listener.into());
        self.spawn(async move {
            let _open = open;
            accepting.await;
        });
    }

    /// This node's identity.
    pub fn me(&self) -> Me {
        self.0.me.read().clone()
    }

    /// Sets this node's identity once it is a member. Call it before [`Peers::set_peers`].
    pub fn set_me(&self, me: Me) {
        *self.0.me.write() = me;
    }

    /// Sets the member list, which may include this node. New peers are dialled and removed ones
    /// are disconnected. A changed host or disk id causes a reconnect, but a newly learned disk id
    /// does not. A new port is tried when the current one fails.
    pub fn set_peers(&self, peers: impl IntoIterator<Item = Peer>) {
        let me = self.0.me.read().node;
        let wanted: LiteMap<NodeId, Peer> = peers
            .into_iter()
            .filter(|peer| peer.node != me)
            .map(|peer| (peer.node, peer))
            .collect();
        let mut entries = self.0.entries.write();
        entries.retain(|node, entry| {
            let stays = wanted.get(node).is_some_and(|peer| {
                let disk_id = entry.peer.disk_id.and(peer.disk_id);
                let (known, announced) = (&entry.peer.address, &peer.address);
                (&known.name, &known.host) == (&announced.name, &announced.host)
                    && entry.peer.disk_id == disk_id
            });
            if !stays {
                entry.end();
            }
            if !wanted.contains_key(node) {
                self.0.board.forget(*node);
            }
            stays
        });
        for (node, peer) in wanted {
            if let Some(entry) = entries.get(&node) {
                entry.places.said(peer.address.port);
                continue;
            }
            let entry = Arc::new(Entry {
                places: Places::new(peer.address.port),
                peer,
                links: Mutex::default(),
                last_contact_ms: AtomicU64::new(self.0.clock()),
                wake: Notify::new(),
                tasks: Mutex::default(),
                dialling: Mutex::default(),
                served: Mutex::default(),
                source: Mutex::default(),
                through: AtomicU64::new(0),
                release: Mutex::default(),
                measured: Mutex::default(),
                rejection: Mutex::default(),
                reverse: reverse::Reverse::default(),
            });
            entries.insert(node, Arc::clone(&entry));
            entry.dial(&self.0, None);
        }
    }

    /// Sets the removed members, whose handshakes are then rejected with that reason.
    pub fn set_forgotten(&self, nodes: BTreeSet<NodeId>) {
        *self.0.forgotten.write() = nodes;
    }

    /// The node ids of the peers, without this node.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.entries.read().keys().copied().collect()
    }

    /// Subscribes to peer state changes, starting with the current states.
    pub fn subscribe(&self) -> PeerEvents {
        self.0.board.subscribe()
    }

    /// A peer's state and the process that it applies to.
    pub fn state(&self, node: NodeId) -> (PeerState, Option<PeerId>) {
        self.0.board.state(node)
    }

    /// Whether the process `boot` of a peer has said goodbye, and has not failed.
    pub fn has_stopped_as_planned(&self, node: NodeId, boot: u64) -> bool {
        self.0.board.stopped_boot(node) == Some(boot)
    }

    /// Whether a lost peer is up again, or its next process has connected to this node. That
    /// process can send requests before this node reaches it.
    pub fn is_back(&self, node: NodeId) -> bool {
        let served = self.0.entry(node).and_then(|it| it.served_boot());
        let (state, known) = self.state(node);
        state == PeerState::Up || served > known.map(|it| it.boot)
    }

    /// Why handshakes keep failing with a peer that accepts connections.
    pub fn rejection(&self, node: NodeId) -> Option<String> {
        self.0.entry(node)?.rejection.lock().lasting_reason()
    }

    /// Whether a peer runs, and refuses this node until it has finished starting.
    pub fn is_starting(&self, node: NodeId) -> bool {
        let entry = self.0.entry(node);
        entry.is_some_and(|it| matches!(*it.rejection.lock(), Rejection::Starting))
    }

    /// The status in a peer's last heartbeat.
    pub fn status(&self, node: NodeId) -> Option<Status> {
        self.0.board.status(node)
    }

    /// Sets this node's status, truncated to `STATUS_BYTES_MAX`, and sends a change to all peers
    /// at once.
    pub fn set_status(&self, blob: Bytes) {
        let end = blob.len().min(STATUS_BYTES_MAX);
        let blob = blob.slice(..end);
        {
            let mut status = self.0.status.write();
            if *status == blob {
                return;
            }
            *status = blob;
        }
        self.0.status_changed.notify_one();
    }

    /// Closes the connections to `node` and redials them through the relay `third`. Relaying ends
    /// when the relay cannot reach the peer, the relay becomes unreachable, or the direct link
    /// recovers. If `third` is `node` itself, that node is asked to open the connections.
    pub fn reach_through(&self, node: NodeId, third: NodeId) {
        let Some(entry) = self.0.entry(node) else {
            return;
        };
        if third == node {
            tracing::warn!(
                peer = %entry.address(),
                "cannot connect to a running peer; asking it to open the connections, and no \
                 message is lost. Check the firewall and that peer's inter-node address"
            );
        } else {
            let relay = self.0.entry(third);
            tracing::warn!(
                peer = %entry.peer.address.name,
                relay = relay.as_ref().map(|relay| display(&relay.peer.address.name)),
                "direct link to a peer is broken; relaying through another node, and no message \
                 is lost. Repair the link"
            );
        }
        entry.dial(&self.0, Some(third));
    }

    /// The relay in use for a peer, if any.
    pub fn through(&self, node: NodeId) -> Option<NodeId> {
        let entry = self.0.entry(node)?;
        Some(entry.through.load(Ordering::Relaxed))
            .filter(|third| *third != 0)
            .map(NodeId)
    }

    /// The connection to a peer, if there is one.
    pub fn link(&self, node: NodeId, purpose: Purpose) -> Option<Link> {
        let entry = self.0.entry(node)?;
        let links = entry.links.lock();
        links.get(slot(purpose)?)?.clone()
    }

    /// Sends a request to a peer and waits for the reply.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn request(
        &self,
        node: NodeId,
        purpose: Purpose,
        lane: Lane,
        (kind, group): (u8, u16),
        body: impl Into<crate::wire::frame::Body>,
        timeout: Duration,
    ) -> Result<Frame, RequestError> {
        let link = self.link(node, purpose).ok_or(RequestError::NotConnected)?;
        link.request(lane, kind, group, body, timeout).await
    }

    /// One request to a node that need not be a member of the same cluster, over a connection of
    /// its own for [`Purpose::Founding`], within `timeout`.
    ///
    /// # Errors
    /// [`DialError`].
    pub async fn ask(
        &self,
        address: &NodeAddress,
        kind: u8,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<(PeerId, Bytes), DialError> {
        let asked = dial::ask(&self.0, address, kind, body);
        match tokio::time::timeout(timeout, asked).await {
            Ok(answered) => answered,
            Err(_) => Err(DialError::TimedOut),
        }
    }

    /// Stops accepting and dialling, sends a goodbye to all peers, and closes all connections.
    /// Takes at most a second. The listening address is free afterwards.
    pub async fn stop(&self) {
        self.stop_with(Bytes::new()).await;
    }

    /// Like [`Peers::stop`], and tells the peers that this node has failed.
    pub async fn stop_after_failure(&self) {
        self.stop_with(Bytes::from_static(&[1])).await;
    }

    async fn stop_with(&self, goodbye: Bytes) {
        self.0.stopping.store(true, Ordering::Relaxed);
        let tasks = std::mem::take(&mut *self.0.tasks.lock());
        for task in &tasks {
            task.abort();
        }
        for task in tasks {
            // An aborted task ends promptly, because none runs long between awaits.
            let _ = task.await;
        }
        // A simulated host drops an aborted task only after it has reported the task's end.
        self.0.listeners.closed().await;
        let entries: Vec<_> = self.0.entries.read().values().cloned().collect();
        let links: Vec<Link> = entries.iter().flat_map(|entry| entry.links()).collect();
        for link in &links {
            if link.purpose() == Purpose::Raft {
                // A peer that misses the goodbye detects the exit itself.
                let _ = link.push(Lane::Urgent, kind::GOODBYE, 0, goodbye.clone());
            }
            link.sender().close();
        }
        let all_ended = async {
            for link in &links {
                link.sender().ended().await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), all_ended).await;
        for entry in entries {
            entry.end();
        }
    }
}
