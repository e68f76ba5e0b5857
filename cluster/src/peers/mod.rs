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

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use leveret_host::net::TcpListener;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, MissedTickBehavior};

use crate::grid::{next_line, on_second_line};
use crate::name::{NodeAddress, NodeName};
use crate::pace::ROUND_TRIP_MAX;
use crate::silence::{CONNECTION_ENDS_AFTER, Silence};
use crate::version::VersionRange;
use crate::wire::frame::{Frame, Header, OutFrame};
use crate::wire::hello::{ClusterId, Cookie, Hello, NodeId, Purpose, nonce, random_u64};
use crate::wire::sender::{Lane, LaneBounds};
use crate::wire::tls::Tls;

mod complaints;
mod dial;
mod events;
mod inbound;
mod link;
mod listen;
mod open;
mod places;
mod pulse;
mod relay;
mod versions;

pub use dial::DialError;
pub use events::{PeerEvent, PeerEvents, PeerState, Status};
pub use inbound::{Answers, Inbound};
pub use link::{Answer, Link, PeerId, REQUESTS_MAX, RequestError};
pub use versions::Release;

use events::Board;
use places::Places;
use versions::Versions;

/// The maximum size of a status.
pub const STATUS_BYTES_MAX: usize = 4096;

/// The poll interval of the failure detector.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// A longer gap between polls means that this process was paused, which must not make peers
/// unreachable.
const STALL: Duration = Duration::from_millis(500);
/// The keepalive interval of connections other than `raft`, in heartbeats.
const KEEPALIVE_HEARTBEATS: u32 = 10;

/// Kinds of control frames.
pub(crate) mod kind {
    /// The first control kind. Handlers never see control frames.
    pub const OF_CONNECTIONS: u8 = 240;
    /// With the sender's status on `raft` connections, empty on others.
    pub const HEARTBEAT: u8 = 240;
    /// The sender's process is about to end.
    pub const GOODBYE: u8 = 241;
    /// The port where the sender listens, u16, on `raft` connections.
    pub const LISTENS: u8 = 242;
    /// The sender's version range and build, on `raft` connections. Release 0.1.0 ignores it.
    pub const RELEASE: u8 = 243;
    /// The sender's measurements, on `stream` connections, from data version 3.
    pub const PULSE: u8 = 248;
    /// The reply to a pulse.
    pub const ECHO: u8 = 249;
}

/// The identity that this node presents to peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Me {
    /// Its cluster; zero before it has one.
    pub cluster: ClusterId,
    /// The node id; zero until assigned.
    pub node: NodeId,
    /// The node's disk id.
    pub incarnation: u64,
    /// The boot number of this process. On a cluster member it must rise with every start (see
    /// [`crate::boot`]); only [`Me::without_cluster`] draws a random one.
    pub boot: u64,
    /// Its name.
    pub name: NodeName,
}

impl Me {
    /// An identity for a process that has no cluster, or does not know it yet.
    ///
    /// # Errors
    /// The system's random source failed.
    pub fn without_cluster(name: NodeName) -> std::io::Result<Me> {
        Ok(Me {
            cluster: [0; 16],
            node: 0,
            incarnation: random_u64()?,
            boot: random_u64()?,
            name,
        })
    }

    fn hello(&self, purpose: Purpose, versions: VersionRange) -> std::io::Result<Hello> {
        Ok(Hello {
            purpose,
            cluster: self.cluster,
            node: self.node,
            incarnation: self.incarnation,
            boot: self.boot,
            name: self.name.clone(),
            nonce: nonce(versions)?,
        })
    }
}

/// Another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node id.
    pub node: NodeId,
    /// The disk id that the peer must present. `None` if unknown, which accepts any.
    pub incarnation: Option<u64>,
    /// Its name and where it listens.
    pub address: NodeAddress,
}

/// Timeouts and intervals of connections and failure detection.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The failure-detection timeout.
    pub silent: Duration,
    /// The initial reconnect backoff.
    pub redial_min: Duration,
    /// The maximum reconnect backoff.
    pub redial_max: Duration,
    /// The connect timeout for each of a host's addresses, excluding the handshake.
    pub connect: Duration,
    /// The handshake timeout.
    pub handshake: Duration,
    /// The TCP user timeout: a connection closes if sent data stays unacknowledged for this long.
    pub unacknowledged: Duration,
    /// The idle timeout of incoming connections. The dialler sends a frame at least once a second.
    pub idle: Duration,
    /// How often a direct connection to a relayed peer is retried.
    pub straight: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing::of(Silence::SHORTEST)
    }
}

impl Timing {
    /// The timing for a given failure-detection timeout.
    pub fn of(silence: Silence) -> Timing {
        Timing {
            heartbeat: Duration::from_millis(100),
            silent: silence.duration(),
            redial_min: Duration::from_millis(10),
            redial_max: Duration::from_millis(500),
            connect: Duration::from_secs(1),
            handshake: crate::wire::handshake::TIME_MAX,
            unacknowledged: silence.duration() + CONNECTION_ENDS_AFTER,
            idle: Duration::from_secs(10),
            straight: Duration::from_secs(5),
        }
    }
}

/// Handles the connections of one purpose.
pub trait Handler: Send + Sync + 'static {
    /// Serves an incoming connection. When the future ends, the connection closes and unsent frames
    /// are dropped, so it should run until [`Inbound::next`] yields no more frames. It must read
    /// promptly, because that call also processes the peer's heartbeats.
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()>;

    /// Called when an outgoing connection is established, before any frame is read from it.
    fn connected(&self, _link: &Link) {}

    /// Called when an outgoing connection has ended.
    fn disconnected(&self, _link: &Link) {}

    /// Called when a peer reconnects while its previous connection of the same purpose still seems
    /// open. That connection's unread frames and its [`Handler::serve`] future have been dropped.
    fn replaced(&self, _peer: &PeerId) {}

    /// Called in order for each frame on an outgoing connection that is not a reply. Must not
    /// block.
    fn pushed(&self, _link: &Link, _frame: Frame) {}
}

/// A handler that discards all frames.
#[derive(Clone, Copy, Debug, Default)]
pub struct Nobody;

impl Handler for Nobody {
    fn serve(self: Arc<Self>, mut inbound: Inbound) -> BoxFuture<'static, ()> {
        // Keep reading, so that control frames are processed.
        Box::pin(async move { while let Ok(Some(_)) = inbound.next().await {} })
    }
}

/// Called with each heartbeat that comes, on the connection's task. Must not block.
pub type OnStatus = Box<dyn Fn(NodeId, &Status) + Send + Sync>;

/// The handlers of all purposes.
pub struct Handlers {
    /// The handler of [`Purpose::Raft`].
    pub raft: Arc<dyn Handler>,
    /// The handler of [`Purpose::Session`].
    pub session: Arc<dyn Handler>,
    /// The handler of [`Purpose::Stream`].
    pub stream: Arc<dyn Handler>,
    /// The handler of [`Purpose::Founding`].
    pub founding: Arc<dyn Handler>,
    /// The callback for peer statuses.
    pub on_status: OnStatus,
}

impl Default for Handlers {
    fn default() -> Self {
        Handlers {
            raft: Arc::new(Nobody),
            session: Arc::new(Nobody),
            stream: Arc::new(Nobody),
            founding: Arc::new(Nobody),
            on_status: Box::new(|_, _| ()),
        }
    }
}

impl Handlers {
    fn of(&self, purpose: Purpose) -> &Arc<dyn Handler> {
        match purpose {
            Purpose::Raft => &self.raft,
            Purpose::Session => &self.session,
            Purpose::Stream => &self.stream,
            // Relay connections never reach a handler.
            Purpose::Founding | Purpose::Relay => &self.founding,
        }
    }
}

/// The configuration of [`Peers`].
pub struct PeersConfig {
    /// This node's identity. [`Peers::set_me`] changes it.
    pub me: Me,
    /// The listening port to announce, if any, for peers that know an outdated one.
    pub port: Option<u16>,
    /// The cluster's secret.
    pub cookie: Cookie,
    /// The TLS configuration, or `None` for unencrypted connections.
    pub tls: Option<Arc<Tls>>,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The send queue limits of each connection.
    pub bounds: LaneBounds,
}

impl PeersConfig {
    /// The default timing and limits, without TLS.
    pub fn new(me: Me, cookie: Cookie) -> PeersConfig {
        PeersConfig {
            me,
            port: None,
            cookie,
            tls: None,
            timing: Timing::default(),
            bounds: LaneBounds::default(),
        }
    }
}

/// A connection that a peer dialled.
struct Served {
    /// The peer's boot number.
    boot: u64,
    task: JoinHandle<()>,
}

/// The state of one current peer.
struct Entry {
    /// The peer as first registered. Its port may have changed since.
    peer: Peer,
    places: Places,
    /// Outgoing connections, indexed like [`Purpose::OF_MEMBERS`].
    links: Mutex<[Option<Link>; 3]>,
    /// The time of the last traffic from the peer, in ms of [`Inner::clock`].
    heard_ms: AtomicU64,
    /// Interrupts the reconnect backoff when the peer shows that it is running.
    wake: Notify,
    tasks: Mutex<Vec<AbortHandle>>,
    /// The tasks that maintain `links`.
    dialling: Mutex<[Option<JoinHandle<()>>; 3]>,
    /// Incoming connections, indexed like `links`.
    served: Mutex<[Option<Served>; 3]>,
    /// The relay's node id, or zero for a direct link.
    through: AtomicU64,
    /// Its build and version range, once it has connected.
    release: Mutex<Option<Release>>,
    measured: Mutex<pulse::Measured>,
}

impl Entry {
    /// The peer's last working address.
    fn address(&self) -> NodeAddress {
        let port = self.places.first();
        NodeAddress {
            port,
            ..self.peer.address.clone()
        }
    }

    fn keep(&self, task: AbortHandle) {
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Serves an incoming connection. An earlier one from the same process is aborted first, so
    /// that their frames cannot interleave. One from an earlier process may still deliver its last
    /// frames.
    fn serve(
        &self,
        purpose: Purpose,
        peer: PeerId,
        handler: Arc<dyn Handler>,
        served: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut places = self.served.lock();
        let Some(place) = slot(purpose).and_then(|slot| places.get_mut(slot)) else {
            return;
        };
        let boot = peer.boot;
        let earlier = place.take().filter(|earlier| earlier.boot == boot);
        let task = leveret_host::spawn(async move {
            if let Some(earlier) = earlier {
                earlier.task.abort();
                if earlier.task.await.is_err() {
                    handler.replaced(&peer);
                }
            }
            served.await;
        });
        self.keep(task.abort_handle());
        *place = Some(Served { boot, task });
    }

    fn links(&self) -> Vec<Link> {
        self.links.lock().iter().flatten().cloned().collect()
    }

    /// Starts a reconnecting task for each purpose, replacing the previous tasks and their
    /// connections.
    fn dial(self: &Arc<Self>, inner: &Arc<Inner>, third: Option<NodeId>) {
        let mut dialling = self.dialling.lock();
        self.through.store(third.unwrap_or(0), Ordering::Relaxed);
        for (place, purpose) in dialling.iter_mut().zip(Purpose::OF_MEMBERS) {
            let before = place.take();
            let reached = before.as_ref().and(inner.board.state(self.peer.node).1);
            let keep = dial::keep(Arc::clone(inner), Arc::clone(self), purpose, third, reached);
            let heartbeats = inner.own.runtime.get();
            let runtime = heartbeats.filter(|_| purpose == Purpose::Stream);
            let task = leveret_host::spawn_on(runtime.unwrap_or(&inner.runtime), async move {
                if let Some(before) = before {
                    before.abort();
                    // Report the old connection's end before the new one starts.
                    let _ = before.await;
                }
                keep.await;
            });
            self.keep(task.abort_handle());
            *place = Some(task);
        }
    }

    /// Clears the relay `third`, which has failed or is no longer needed.
    fn no_more_through(&self, third: Option<NodeId>) {
        if let Some(third) = third {
            // Another relay may already be in use.
            let _ = self
                .through
                .compare_exchange(third, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Ends all its connections.
    fn end(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

fn slot(purpose: Purpose) -> Option<usize> {
    Purpose::OF_MEMBERS.iter().position(|p| *p == purpose)
}

struct Inner {
    me: RwLock<Me>,
    port: Option<u16>,
    cookie: Cookie,
    tls: Option<Arc<Tls>>,
    timing: Timing,
    bounds: LaneBounds,
    handlers: Handlers,
    entries: RwLock<BTreeMap<NodeId, Arc<Entry>>>,
    /// Members that were removed for good.
    forgotten: RwLock<BTreeSet<NodeId>>,
    /// The last working IP address of each host.
    hosts: Mutex<BTreeMap<String, IpAddr>>,
    board: Arc<Board>,
    status: RwLock<Bytes>,
    status_changed: Notify,
    versions: Versions,
    own: pulse::Own,
    /// Slots for the connections that this node relays.
    relays: Arc<Semaphore>,
    start: Instant,
    stopping: AtomicBool,
    runtime: Handle,
    tasks: Mutex<Vec<JoinHandle<()>>>,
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
        if (hello.boot, hello.incarnation) == (me.boot, me.incarnation) {
            return Err("the address leads to this node itself".into());
        }
        if hello.name == me.name {
            return Err(format!("both nodes are named {}", me.name));
        }
        if hello.purpose == Purpose::Founding {
            return Ok(());
        }
        if me.cluster == [0; 16] {
            return Err(format!("{} is not a member of a cluster yet", me.name));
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
            return Err(format!(
                "{} has no member with node id {}",
                me.name, hello.node
            ));
        };
        if entry.peer.address.name != hello.name {
            let known = &entry.peer.address.name;
            return Err(format!(
                "node id {} belongs to {known} according to {}",
                hello.node, me.name
            ));
        }
        match entry.peer.incarnation {
            Some(known) if known != hello.incarnation => Err(format!(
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

    /// This node's hello.
    fn hello(&self, purpose: Purpose) -> std::io::Result<Hello> {
        self.me.read().hello(purpose, self.versions.own())
    }
}

/// Records a peer's liveness and control frames for one connection.
struct Heard {
    inner: Arc<Inner>,
    entry: Option<Arc<Entry>>,
    peer: PeerId,
    purpose: Purpose,
}

impl Heard {
    fn now(&self) {
        let Some(entry) = &self.entry else { return };
        let now_ms = self.inner.clock();
        let gap_ms = now_ms.saturating_sub(entry.heard_ms.swap(now_ms, Ordering::Relaxed));
        let silent_ms = self.inner.timing.silent.as_millis() as u64;
        if gap_ms > silent_ms / 2 && self.inner.board.state(self.peer.node).0 == PeerState::Up {
            tracing::info!(
                peer = %self.peer.name,
                gap_ms,
                silent_ms,
                "node was heard late; if this repeats, raise cluster.silence_ms to avoid \
                 needless failovers"
            );
        }
    }

    /// Handles a control frame.
    fn frame(&self, frame: Frame) {
        if let (Purpose::Stream, Some(entry)) = (self.purpose, &self.entry) {
            let mut measured = entry.measured.lock();
            match frame.header.kind {
                kind::PULSE => measured.record_pulse(&frame.body),
                kind::ECHO => measured.record_echo(&frame.body, self.inner.start.elapsed()),
                _ => {}
            }
        }
        if self.purpose != Purpose::Raft {
            return;
        }
        match frame.header.kind {
            kind::HEARTBEAT if frame.body.len() <= STATUS_BYTES_MAX => {
                let status = Status {
                    boot: self.peer.boot,
                    blob: frame.body,
                };
                (self.inner.handlers.on_status)(self.peer.node, &status);
                self.inner.board.set_status(self.peer.node, status);
            }
            kind::GOODBYE => self.inner.board.set(PeerState::Gone, &self.peer),
            kind::RELEASE => {
                if let Some(entry) = &self.entry {
                    entry.record_release(self.peer.boot, &frame.body);
                }
            }
            kind::LISTENS => {
                if let (Some(entry), Ok(port)) = (&self.entry, frame.body[..].try_into()) {
                    entry.places.said(u16::from_le_bytes(port));
                    entry.wake.notify_waiters();
                }
            }
            _ => {}
        }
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
            tls: config.tls,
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
            own: pulse::Own::default(),
            relays: Arc::new(Semaphore::new(relay::RELAYS_MAX)),
            start: Instant::now(),
            stopping: AtomicBool::new(false),
            runtime,
            tasks: Mutex::default(),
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
        self.spawn(listen::listen(Arc::clone(&self.0), listener.into()));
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
        let wanted: BTreeMap<NodeId, Peer> = peers
            .into_iter()
            .filter(|peer| peer.node != me)
            .map(|peer| (peer.node, peer))
            .collect();
        let mut entries = self.0.entries.write();
        entries.retain(|node, entry| {
            let stays = wanted.get(node).is_some_and(|peer| {
                let incarnation = entry.peer.incarnation.and(peer.incarnation);
                let (known, told) = (&entry.peer.address, &peer.address);
                (&known.name, &known.host) == (&told.name, &told.host)
                    && entry.peer.incarnation == incarnation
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
                heard_ms: AtomicU64::new(self.0.clock()),
                wake: Notify::new(),
                tasks: Mutex::default(),
                dialling: Mutex::default(),
                served: Mutex::default(),
                through: AtomicU64::new(0),
                release: Mutex::default(),
                measured: Mutex::default(),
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

    /// The status in a peer's last heartbeat.
    pub fn status(&self, node: NodeId) -> Option<Status> {
        self.0.board.status(node)
    }

    /// Sets this node's status, truncated to [`STATUS_BYTES_MAX`], and sends a change to all peers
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
    /// recovers.
    pub fn reach_through(&self, node: NodeId, third: NodeId) {
        if let Some(entry) = self.0.entry(node) {
            let relay = self.0.entry(third);
            tracing::warn!(
                peer = %entry.peer.address.name,
                relay = relay.as_ref().map(|relay| display(&relay.peer.address.name)),
                "direct link to a peer is broken; relaying through another node, and no message \
                 is lost. Repair the link"
            );
            entry.dial(&self.0, Some(third));
        }
    }

    /// The relay in use for a peer, if any.
    pub fn through(&self, node: NodeId) -> Option<NodeId> {
        let entry = self.0.entry(node)?;
        Some(entry.through.load(Ordering::Relaxed)).filter(|third| *third != 0)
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
        self.0.stopping.store(true, Ordering::Relaxed);
        let tasks = std::mem::take(&mut *self.0.tasks.lock());
        for task in &tasks {
            task.abort();
        }
        for task in tasks {
            // An aborted task ends promptly, because none runs long between awaits.
            let _ = task.await;
        }
        let entries: Vec<_> = self.0.entries.read().values().cloned().collect();
        let links: Vec<Link> = entries.iter().flat_map(|entry| entry.links()).collect();
        for link in &links {
            if link.purpose() == Purpose::Raft {
                // A peer that misses the goodbye detects the exit itself.
                let _ = link.push(Lane::Urgent, kind::GOODBYE, 0, Bytes::new());
            }
            link.sender().close();
        }
        let told = async {
            for link in &links {
                link.sender().ended().await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), told).await;
        for entry in entries {
            entry.end();
        }
    }
}

fn heartbeat(status: Bytes) -> Option<OutFrame> {
    let header = Header {
        kind: kind::HEARTBEAT,
        ..Header::default()
    };
    OutFrame::new(header, status).ok()
}

/// Sends heartbeats on `raft` connections and keepalives on the others.
async fn heartbeats(inner: Arc<Inner>) {
    // Align with the Raft groups' heartbeats.
    let first = on_second_line(Instant::now());
    let mut ticks = tokio::time::interval_at(first, inner.timing.heartbeat);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut count = 0u32;
    loop {
        tokio::select! {
            _ = ticks.tick() => count = count.wrapping_add(1),
            () = inner.status_changed.notified() => {}
        }
        let status = inner.status.read().clone();
        let Some(full) = heartbeat(status) else {
            continue;
        };
        let entries: Vec<_> = inner.entries.read().values().cloned().collect();
        for link in entries.iter().flat_map(|entry| entry.links()) {
            let frame = match link.purpose() {
                Purpose::Raft => Some(full.clone()),
                _ if count.is_multiple_of(KEEPALIVE_HEARTBEATS) => heartbeat(Bytes::new()),
                _ => None,
            };
            if let Some(frame) = frame {
                // A full lane already has traffic that shows liveness.
                let _ = link.sender().try_send(Lane::Urgent, frame);
            }
        }
    }
}

/// Directly redials the peers behind an unreachable relay. Their connections would take seconds to
/// time out, and the direct links may have recovered.
fn dial_around(inner: &Arc<Inner>, third: NodeId) {
    for entry in inner.entries.read().values() {
        if entry.through.load(Ordering::Relaxed) == third {
            entry.dial(inner, None);
        }
    }
}

/// The failure detector: marks peers unreachable, and reachable again.
async fn watch(inner: Arc<Inner>) {
    let mut ticks = tokio::time::interval_at(next_line(), WATCH_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let silent = inner.timing.silent.as_millis() as u64;
    let mut last = inner.clock();
    loop {
        ticks.tick().await;
        let now = inner.clock();
        let gap = now.saturating_sub(last);
        last = now;
        inner.own.workers_ran(now);
        let entries: Vec<_> = inner.entries.read().values().cloned().collect();
        for entry in entries {
            if entry.is_outdated(&inner) {
                entry.links().iter().for_each(|link| link.sender().abort());
            }
            let (state, peer) = inner.board.state(entry.peer.node);
            if gap > STALL.as_millis() as u64 && state == PeerState::Up {
                entry
                    .heard_ms
                    .fetch_max(now.saturating_sub(silent / 2), Ordering::Relaxed);
            }
            // A lost packet holds up a connection for about two round trips.
            let round_trip = entry.measured.lock().round_trip().min(ROUND_TRIP_MAX);
            let timeout = silent + 2 * round_trip.as_millis() as u64;
            let quiet = now.saturating_sub(entry.heard_ms.load(Ordering::Relaxed)) > timeout;
            match (state, peer) {
                (PeerState::Up, Some(peer)) if quiet => {
                    inner.board.set(PeerState::Silent, &peer);
                    dial_around(&inner, peer.node);
                }
                (PeerState::Silent, Some(peer)) if !quiet => inner.board.set(PeerState::Up, &peer),
                _ => {}
            }
        }
    }
}
