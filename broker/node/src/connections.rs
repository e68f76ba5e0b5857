//! The open connections of the node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use leveret_stats::{Counted, Flow, Look, Series, VhostReport, Window};
use leveret_topology::{Name, OwnerId, Topology};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::in_use::{InUse, Tally};
use crate::outbox::{ChannelReport, Event, Outbox};
use crate::traffic::channel::FlowTotals;
use crate::traffic::vhost::{VhostFlows, of_channel, of_connection};

/// How long it is told that publishes were held back: RabbitMQ's time.
const FLOW_MS: u64 = 5_000;
/// How long connections may take to tell of their channels.
const CHANNELS_TIMEOUT: Duration = Duration::from_secs(5);

/// Ports of connections that the broker makes to itself are up to this one: those that systems choose for clients are above.
const OWN_PORT_MAX: u16 = 32_767;

/// What others may know of a connection.
#[derive(Debug)]
pub struct ConnectionInfo {
    /// Its identity.
    pub id: OwnerId,
    /// The authenticated user.
    pub user: Name,
    /// The virtual host.
    pub vhost: Name,
    /// `peer -> local`, as RabbitMQ names connections.
    pub name: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// Our address.
    pub local: SocketAddr,
    /// TLS is spoken.
    pub tls: bool,
    /// A request of the HTTP API made it, and ends it.
    pub for_http: bool,
    /// The name that the client gave its connection.
    pub client_name: Option<Box<str>>,
    /// What the client said of itself, in JSON: that takes the least memory.
    pub client_properties: Box<str>,
    /// How the user was authenticated.
    pub auth_mechanism: &'static str,
    /// Most channels, as negotiated; 0 means no limit.
    pub channel_max: u16,
    /// Largest frame in bytes, as negotiated.
    pub frame_max: u32,
    /// Seconds between heartbeats, as negotiated; 0 means none.
    pub heartbeat_s: u16,
    /// When it was opened, milliseconds since 1970.
    pub opened_ms: u64,
    /// Open channels.
    pub channels: AtomicUsize,
    /// The client has hung up. What it sent before is still worked on.
    pub hung_up: AtomicBool,
    /// What went over it.
    pub traffic: Traffic,
    /// What went through its channels, by number.
    pub flows: Mutex<FxHashMap<u16, Arc<FlowTotals>>>,
    /// How to reach it.
    pub outbox: Arc<Outbox>,
}

/// What went over a connection's socket, and how it is. Written by its task only, but for what [`Traffic::look`] writes.
#[derive(Debug, Default)]
pub struct Traffic {
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    reads: AtomicU64,
    writes: AtomicU64,
    /// [`Flow`] as a number, at the last turn.
    flow: AtomicU8,
    /// When publishes were held back last because they came too fast, milliseconds since 1970.
    held_back_ms: AtomicU64,
    /// Bytes received and sent, over time.
    series: Mutex<Series<2>>,
}

/// [`Traffic`] at a moment.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TrafficNow {
    /// Bytes from the client.
    pub received_bytes: Counted,
    /// Bytes to the client.
    pub sent_bytes: Counted,
    /// Reads that brought something.
    pub reads: u64,
    /// Writes that took something.
    pub writes: u64,
    /// How its publishes go on.
    pub flow: Flow,
}

impl Traffic {
    /// All of it, since the connection was accepted.
    pub fn set(&self, received: (u64, u64), sent: (u64, u64), flow: Flow, now_ms: u64) {
        self.received_bytes.store(received.0, Ordering::Relaxed);
        self.reads.store(received.1, Ordering::Relaxed);
        self.sent_bytes.store(sent.0, Ordering::Relaxed);
        self.writes.store(sent.1, Ordering::Relaxed);
        self.flow.store(flow as u8, Ordering::Relaxed);
        if flow == Flow::Flow {
            self.held_back_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Bytes received and sent.
    pub fn bytes(&self) -> [u64; 2] {
        [&self.received_bytes, &self.sent_bytes].map(|bytes| bytes.load(Ordering::Relaxed))
    }

    /// Looks how much it became.
    pub fn look(&self, look: &mut Look) {
        self.series.lock().look(look, self.bytes());
    }

    /// How publishes go on. That they were held back is told for a while, as nobody would see it otherwise.
    pub fn flow(&self, now_ms: u64) -> Flow {
        let all = [Flow::Running, Flow::Flow, Flow::Blocking, Flow::Blocked];
        let last = usize::from(self.flow.load(Ordering::Relaxed));
        let since = now_ms.saturating_sub(self.held_back_ms.load(Ordering::Relaxed));
        match all.get(last) {
            Some(Flow::Running) if since < FLOW_MS => Flow::Flow,
            found => found.copied().unwrap_or_default(),
        }
    }

    /// What there is to tell, with the bytes at the times of a window.
    pub fn now(&self, now_ms: u64, window: Option<Window>) -> TrafficNow {
        let [received, sent] = self.bytes();
        let series = self.series.lock();
        TrafficNow {
            received_bytes: series.counted(0, received, window),
            sent_bytes: series.counted(1, sent, window),
            reads: self.reads.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            flow: self.flow(now_ms),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Connections {
    all: Mutex<FxHashMap<OwnerId, Arc<ConnectionInfo>>>,
    /// Locked before `all`, and before the channels of a connection.
    vhosts: Mutex<VhostFlows>,
    /// How many there are, by user and virtual host.
    tally: Mutex<Tally>,
    closing: AtomicBool,
    /// Counts the connections that the broker made to itself.
    own: AtomicU16,
}

impl Connections {
    /// Adds one that is open, unless `admit` refuses it, given what is open on this node.
    pub fn insert<E>(
        &self,
        info: Arc<ConnectionInfo>,
        admit: impl FnOnce(InUse) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut tally = self.tally.lock();
        admit(tally.of(&info.user, &info.vhost))?;
        tally.connections(&info.user, &info.vhost, 1);
        drop(tally);
        self.all.lock().insert(info.id, info);
        Ok(())
    }

    /// What this node has open of a user and in a virtual host.
    pub fn in_use(&self, user: &str, vhost: &str) -> InUse {
        self.tally.lock().of(user, vhost)
    }

    /// One that is open has so many channels now.
    pub fn set_channels(&self, info: &ConnectionInfo, open: usize) {
        let before = info.channels.swap(open, Ordering::Relaxed);
        let change = open as i64 - before as i64;
        self.tally.lock().channels(&info.user, change);
    }

    /// Closes all of them, and those that open from now on (they ask [`Connections::is_closing`]).
    pub fn close_all(&self, reason: &str) {
        self.closing.store(true, Ordering::SeqCst);
        self.close_where(|_| true, reason);
    }

    /// The node stops: a connection that has just been inserted must close itself.
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::SeqCst)
    }

    /// Forgets one that is closed.
    pub fn remove(&self, id: OwnerId) {
        let mut vhosts = self.vhosts.lock();
        let removed = self.all.lock().remove(&id);
        if let Some(info) = removed {
            self.set_channels(&info, 0);
            self.tally.lock().connections(&info.user, &info.vhost, -1);
            vhosts.keep(&info.vhost, of_connection(&info));
        }
    }

    /// Forgets a channel that is closed, of a connection that is open.
    pub fn remove_channel(&self, info: &ConnectionInfo, number: u16) {
        let mut vhosts = self.vhosts.lock();
        let removed = info.flows.lock().remove(&number);
        if let Some(flow) = removed {
            vhosts.keep(&info.vhost, of_channel(&flow.stats()));
        }
    }

    /// Looks how much went through virtual hosts.
    pub fn look_at_vhosts(&self, look: &mut Look, topology: &Topology) {
        let mut vhosts = self.vhosts.lock();
        vhosts.look(look, &self.list(), topology);
    }

    /// What went through virtual hosts, with the bytes at the times of one window and the messages at those of another.
    pub fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport> {
        let mut vhosts = self.vhosts.lock();
        vhosts.reports(&self.list(), bytes, messages)
    }

    /// An address for a connection that the broker makes to itself. None that is open has it.
    pub fn own_address(&self) -> SocketAddr {
        let next = || {
            let port = self.own.fetch_add(1, Ordering::Relaxed) % OWN_PORT_MAX + 1;
            SocketAddr::from((Ipv4Addr::LOCALHOST, port))
        };
        let all = self.all.lock();
        let is_taken = |address| all.values().any(|connection| connection.peer == address);
        let mut tried = (0..OWN_PORT_MAX).map(|_| next());
        let free = tried.find(|address| !is_taken(*address));
        free.unwrap_or_else(next)
    }

    /// The name of one that is open.
    pub fn name_of(&self, id: OwnerId) -> Option<String> {
        self.all.lock().get(&id).map(|info| info.name.clone())
    }

    /// Whether one is open, and its client has not hung up.
    pub fn is_open(&self, id: OwnerId) -> bool {
        let all = self.all.lock();
        let info = all.get(&id);
        info.is_some_and(|info| !info.hung_up.load(Ordering::Relaxed))
    }

    /// How many are open.
    pub fn len(&self) -> usize {
        self.all.lock().len()
    }

    /// None is open.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All of them, by their identity.
    pub fn sorted(&self) -> Vec<Arc<ConnectionInfo>> {
        let mut all = self.list();
        all.sort_unstable_by_key(|connection| connection.id);
        all
    }

    /// Asks every connection for its channels, by its identity. One that has not answered after 5 s is left out. Blocks.
    pub fn channels(&self) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>)> {
        self.channels_where(|_| true)
    }

    /// The same of those for which `wanted` holds.
    pub fn channels_where(
        &self,
        wanted: impl Fn(&ConnectionInfo) -> bool,
    ) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>)> {
        let mut connections = self.sorted();
        connections.retain(|connection| wanted(connection));
        let (sender, receiver) = channel();
        for connection in &connections {
            connection.outbox.push(Event::Report(sender.clone()));
        }
        drop(sender);
        let until = Instant::now() + CHANNELS_TIMEOUT;
        let mut told = FxHashMap::default();
        while told.len() < connections.len() {
            let left = until.saturating_duration_since(Instant::now());
            match receiver.recv_timeout(left) {
                Ok((id, channels)) => told.insert(id, channels),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            };
        }
        let all = connections.into_iter();
        all.filter_map(|connection| {
            let channels = told.remove(&connection.id)?;
            Some((connection, channels))
        })
        .collect()
    }

    /// All of them.
    pub fn list(&self) -> Vec<Arc<ConnectionInfo>> {
        self.all.lock().values().cloned().collect()
    }

    /// Closes those for which `wanted` holds, 320 CONNECTION_FORCED.
    pub fn close_where(&self, wanted: impl Fn(&ConnectionInfo) -> bool, reason: &str) {
        for connection in self.list() {
            if wanted(&connection) {
                connection.outbox.push(Event::Close(reason.to_owned()));
            }
        }
    }

    /// Tells all of them.
    pub fn tell(&self, mut event: impl FnMut() -> Event) {
        for connection in self.list() {
            connection.outbox.push(event());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_between_looks() {
        let (traffic, mut look) = (Traffic::default(), Look::default());
        traffic.set((1000, 1), (10, 1), Flow::Running, 5_000);
        look.begin(5_000, false);
        traffic.look(&mut look);
        assert_eq!(traffic.now(5_000, None).received_bytes.rate, 0.0);
        traffic.set((11_000, 3), (510, 2), Flow::Running, 10_000);
        look.begin(10_000, false);
        traffic.look(&mut look);
        let now = traffic.now(10_000, None);
        let (received, sent) = (now.received_bytes, now.sent_bytes);
        assert_eq!((received.rate, sent.rate), (2000.0, 100.0));
        assert_eq!(
            (received.count, now.reads, sent.count, now.writes),
            (11_000, 3, 510, 2)
        );
    }

    #[test]
    fn that_publishes_were_held_back_is_told_for_a_while() {
        let traffic = Traffic::default();
        let at = |flow, now_ms| {
            traffic.set((0, 0), (0, 0), flow, now_ms);
            traffic.flow(now_ms)
        };
        assert_eq!(at(Flow::Running, 50_000), Flow::Running);
        assert_eq!(at(Flow::Flow, 50_000), Flow::Flow);
        assert_eq!(traffic.flow(90_000), Flow::Flow);
        assert_eq!(at(Flow::Running, 54_999), Flow::Flow);
        assert_eq!(at(Flow::Blocked, 54_999), Flow::Blocked);
        assert_eq!(at(Flow::Blocking, 54_999), Flow::Blocking);
        assert_eq!(at(Flow::Running, 55_000), Flow::Running);
    }
}
