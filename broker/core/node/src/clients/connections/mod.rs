//! The registry of this node's open connections, and their traffic counters.

mod publishers;
mod readers;
pub(crate) mod streams;
pub(crate) mod unacked;
mod vhost;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_config::Protocol;
use leveret_stats::{Counted, Flow, Look, ProtocolName, Series, VhostReport, Window};
use leveret_topology::{Name, OwnerId, Topology};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::in_use::{InUse, Tally};
use crate::clients::outbox::{ChannelReport, CloseCause, ConsumerCheck, Event, Outbox};
use crate::clients::traffic::channel::FlowTotals;
use vhost::{VhostFlows, of_channel, of_connection};

/// How long a connection is reported as in `flow` after it was throttled. RabbitMQ uses the same
/// time.
const FLOW_MS: u64 = 5_000;
/// Timeout for connections to report their channels.
const CHANNELS_TIMEOUT: Duration = Duration::from_secs(5);

/// The highest port number given to an in-process connection. Ephemeral ports of real clients are
/// above it.
const IN_PROCESS_PORT_MAX: u16 = 32_767;

/// The state of a connection that the rest of the node can see.
#[derive(Debug)]
pub struct ConnectionInfo {
    /// The connection's id, which also marks the exclusive queues that it owns.
    pub id: OwnerId,
    /// The authenticated user.
    pub user: Name,
    /// The virtual host.
    pub vhost: Name,
    /// `peer -> local`, as RabbitMQ names connections.
    pub name: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
    /// The connection uses TLS.
    pub tls: bool,
    /// The connection serves one HTTP API request and ends with it.
    pub for_http: bool,
    /// The name that the client gave its connection.
    pub client_name: Option<Box<str>>,
    /// The client properties as JSON text, the most compact form to keep.
    pub client_properties: Box<str>,
    /// The SASL mechanism that authenticated the user.
    pub auth_mechanism: &'static str,
    /// The [id](leveret_topology::PasswordHash::id) of the stored password that the client has
    /// shown last, or 0.
    pub password_id: AtomicU64,
    /// The negotiated channel limit; 0 means none.
    pub channel_max: u16,
    /// The negotiated maximum frame size in bytes.
    pub frame_max: u32,
    /// The negotiated heartbeat interval in seconds; 0 disables heartbeats.
    pub heartbeat_s: u16,
    /// The time of opening, in milliseconds since the Unix epoch.
    pub opened_ms: u64,
    /// The number of open channels.
    pub channels: AtomicUsize,
    /// The client has closed its socket. Data that it sent before is still being processed.
    pub hung_up: AtomicBool,
    /// The socket's traffic counters.
    pub traffic: Traffic,
    /// The message counters of each channel, by channel number.
    pub flows: Mutex<FxHashMap<u16, Arc<FlowTotals>>>,
    /// The outbox through which the connection receives deliveries and events.
    pub outbox: Arc<Outbox>,
}

impl ConnectionInfo {
    /// The connection's protocol and version.
    pub fn protocol(&self) -> ProtocolName {
        self.traffic.protocol
    }

    /// The connection's publishers, as RabbitMQ counts them: the sending links of AMQP 1.0, or the
    /// channels that have published.
    pub fn publishers(&self) -> u64 {
        if self.protocol().label() == "amqp10" {
            return Arc::strong_count(&self.traffic.sending_links) as u64 - 1;
        }
        let flows = self.flows.lock();
        flows
            .values()
            .filter(|flow| flow.stats().publish > 0)
            .count() as u64
    }

    /// The channel limit as the handshake gave it. AMQP 1.0 gives the highest channel number.
    pub(crate) fn announced_channel_max(&self) -> u16 {
        let is_highest = self.protocol().label() == "amqp10";
        self.channel_max.saturating_sub(is_highest.into())
    }

    fn count_in(&self, tally: &mut Tally, change: i64) {
        tally.connections(&self.user, &self.vhost, change);
        if self.peer.ip() == Ipv4Addr::LOCALHOST && self.peer.port() <= IN_PROCESS_PORT_MAX {
            let pair = (self.peer.port(), self.id);
            if change > 0 {
                tally.low_ports.insert(pair)
            } else {
                tally.low_ports.remove(&pair)
            };
        }
        if !self.traffic.is_in_process {
            let sockets = tally
                .sockets
                .entry(listener_of(self.protocol()))
                .or_default();
            sockets.add(&self.vhost, change);
        }
    }
}

/// The kind of listener that serves a connection of `protocol`.
pub fn listener_of(protocol: ProtocolName) -> Protocol {
    match (protocol.family(), protocol.0.starts_with("Web ")) {
        ("mqtt", false) => Protocol::Mqtt,
        ("mqtt", true) => Protocol::WebMqtt,
        ("stomp", false) => Protocol::Stomp,
        ("stomp", true) => Protocol::WebStomp,
        ("stream", _) => Protocol::Stream,
        (_, true) => Protocol::WebAmqp,
        _ => Protocol::Amqp,
    }
}

/// A fact of a connection's handshakes, under the name of RabbitMQ's field.
pub(crate) type Fact = (&'static str, Box<str>);

/// A connection's socket counters and flow state. Only its task writes them, except for the samples
/// that [`Traffic::sample`] takes.
#[derive(Debug, Default)]
pub struct Traffic {
    protocol: ProtocolName,
    pub(crate) is_in_process: bool,
    pub(crate) facts: Box<[Fact]>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    reads: AtomicU64,
    writes: AtomicU64,
    /// The [`Flow`] state at the last poll, as a number.
    flow: AtomicU8,
    /// When the connection was last throttled, in milliseconds since the Unix epoch.
    throttled_ms: AtomicU64,
    /// Samples of the bytes received and sent.
    series: Mutex<Series<2>>,
    /// Each open AMQP 1.0 link that sends messages has a clone.
    pub(crate) sending_links: Arc<()>,
    /// A queue to which such a link has sent is deleted.
    pub(crate) has_lost_target: AtomicBool,
}

/// A snapshot of [`Traffic`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TrafficSnapshot {
    /// Bytes from the client.
    pub received_bytes: Counted,
    /// Bytes to the client.
    pub sent_bytes: Counted,
    /// Socket reads that returned data.
    pub reads: u64,
    /// Socket writes that accepted data.
    pub writes: u64,
    /// The flow-control state.
    pub flow: Flow,
}

impl Traffic {
    pub(crate) fn of(protocol: ProtocolName, is_in_process: bool, facts: &[Fact]) -> Traffic {
        Traffic {
            protocol,
            is_in_process,
            facts: facts.into(),
            ..Traffic::default()
        }
    }

    /// Stores the totals since the connection was accepted. `received` is (bytes, reads) and `sent`
    /// is (bytes, writes).
    #[inline]
    pub fn set(&self, received: (u64, u64), sent: (u64, u64), flow: Flow, now_ms: u64) {
        self.received_bytes.store(received.0, Ordering::Relaxed);
        self.reads.store(received.1, Ordering::Relaxed);
        self.sent_bytes.store(sent.0, Ordering::Relaxed);
        self.writes.store(sent.1, Ordering::Relaxed);
        self.flow.store(flow as u8, Ordering::Relaxed);
        if flow == Flow::Flow {
            self.throttled_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// Bytes received and sent.
    pub fn bytes(&self) -> [u64; 2] {
        [&self.received_bytes, &self.sent_bytes].map(|bytes| bytes.load(Ordering::Relaxed))
    }

    /// Adds the bytes received and sent, and the reads and writes, to `sums`.
    fn add_to(&self, sums: &mut [u64; 4]) {
        let counters = [
            &self.received_bytes,
            &self.sent_bytes,
            &self.reads,
            &self.writes,
        ];
        for (sum, counter) in sums.iter_mut().zip(counters) {
            *sum += counter.load(Ordering::Relaxed);
        }
    }

    /// Samples the byte counters.
    pub fn sample(&self, look: &mut Look) {
        self.series.lock().look(look, self.bytes());
    }

    /// The flow-control state. Throttling is reported for 5 s after it ends, because it is too
    /// brief to observe otherwise.
    pub fn flow(&self, now_ms: u64) -> Flow {
        let all = [Flow::Running, Flow::Flow, Flow::Blocking, Flow::Blocked];
        let last = usize::from(self.flow.load(Ordering::Relaxed));
        let since = now_ms.saturating_sub(self.throttled_ms.load(Ordering::Relaxed));
        match all.get(last) {
            Some(Flow::Running) if since < FLOW_MS => Flow::Flow,
            found => found.copied().unwrap_or_default(),
        }
    }

    /// Takes a snapshot, with the byte samples that fall into `window`.
    pub(crate) fn snapshot(&self, now_ms: u64, window: Option<Window>) -> TrafficSnapshot {
        let [received, sent] = self.bytes();
        let series = self.series.lock();
        TrafficSnapshot {
            received_bytes: series.counted(0, received, window),
            sent_bytes: series.counted(1, sent, window),
            reads: self.reads.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            flow: self.flow(now_ms),
        }
    }
}

/// The open connections of a node.
#[derive(Debug, Default)]
pub struct Connections {
    all: Mutex<FxHashMap<OwnerId, Arc<ConnectionInfo>>>,
    /// Locked before `all` and before a connection's `flows`.
    vhosts: Mutex<VhostFlows>,
    /// Connection and channel counts per user and virtual host.
    tally: Mutex<Tally>,
    closing: AtomicBool,
    /// Counts in-process connections, to give each a port number.
    in_process: AtomicU16,
    /// Locked after `vhosts` and the topology, and before `all`.
    pub(crate) publishers: Mutex<publishers::Publishers>,
    /// The socket counters of closed connections. Locked after `vhosts`.
    closed_sockets: Mutex<[u64; 4]>,
    pub(crate) readers: Mutex<readers::Readers>,
    /// The connections with an AMQP 1.0 link that has sent to each queue.
    pub(crate) senders: Mutex<readers::Readers>,
    pub(crate) streams: streams::StreamRegistry,
    pub(crate) unacked: unacked::UnackedQueries,
}

impl Connections {
    /// Registers an open connection, unless `admit` refuses it given this node's current counts.
    pub fn insert<E>(
        &self,
        info: Arc<ConnectionInfo>,
        admit: impl FnOnce(InUse) -> Result<(), E>,
    ) -> Result<(), E> {
        self.insert_if(Arc::clone(&info), |tally| {
            admit(tally.of(&info.user, &info.vhost))
        })
    }

    /// Like [`Connections::insert`], with all counts of the node.
    pub(crate) fn insert_if<E>(
        &self,
        info: Arc<ConnectionInfo>,
        admit: impl FnOnce(&Tally) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut tally = self.tally.lock();
        admit(&tally)?;
        info.count_in(&mut tally, 1);
        drop(tally);
        self.all.lock().insert(info.id, info);
        Ok(())
    }

    /// This node's connection and channel counts for a user and a virtual host.
    pub(crate) fn in_use(&self, user: &str, vhost: &str) -> InUse {
        self.tally.lock().of(user, vhost)
    }

    /// The number of open channels on this node.
    pub(crate) fn channel_count(&self) -> u64 {
        self.tally.lock().all_channels
    }

    /// Updates a connection's number of open channels.
    pub(crate) fn set_channels(&self, info: &ConnectionInfo, open: usize) {
        let before = info.channels.swap(open, Ordering::Relaxed);
        let change = open as i64 - before as i64;
        let mut tally = self.tally.lock();
        tally.channels(&info.user, change);
        tally.vhost_channels.add(&info.vhost, change);
    }

    /// The open channels on this node, and those of them in `vhost`.
    pub(crate) fn channels_with(&self, vhost: &str) -> (u64, u64) {
        self.tally.lock().vhost_channels.all_and(vhost)
    }

    /// Closes all connections. Those that open later check [`Connections::is_closing`] and close
    /// themselves.
    pub fn close_all(&self, reason: &str) {
        self.closing.store(true, Ordering::SeqCst);
        self.close_where(|_| true, reason, CloseCause::Requested);
    }

    /// Whether the node is stopping. A connection that has just registered must then close itself.
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::SeqCst)
    }

    /// Removes a closed connection. Its virtual host keeps its counters.
    pub fn remove(&self, id: OwnerId) {
        self.readers.lock().remove_connection(id);
        self.senders.lock().remove_connection(id);
        self.streams.remove_connection(id);
        let mut vhosts = self.vhosts.lock();
        let removed = self.all.lock().remove(&id);
        if let Some(info) = removed {
            self.set_channels(&info, 0);
            info.count_in(&mut self.tally.lock(), -1);
            vhosts.add_closed(&info.vhost, of_connection(&info));
            info.traffic.add_to(&mut self.closed_sockets.lock());
            self.collect_publishes_of(&info);
        }
    }

    /// Removes a closed channel of an open connection. Its virtual host keeps its counters.
    pub fn remove_channel(&self, info: &ConnectionInfo, number: u16) {
        let mut vhosts = self.vhosts.lock();
        let removed = info.flows.lock().remove(&number);
        if let Some(flow) = removed {
            vhosts.add_closed(&info.vhost, of_channel(&flow.stats()));
            self.collect_channel(info, &flow);
        }
    }

    fn collect_channel(&self, info: &ConnectionInfo, channel: &FlowTotals) {
        let has_published = channel.routed.lock().is_some();
        if has_published {
            self.publishers.lock().collect(info, channel);
        }
    }

    fn collect_publishes_of(&self, info: &ConnectionInfo) {
        for channel in info.flows.lock().values() {
            self.collect_channel(info, channel);
        }
    }

    /// Brings the lists of publishers up to date.
    pub(crate) fn collect_publishes(&self) {
        self.list()
            .iter()
            .for_each(|info| self.collect_publishes_of(info));
        // A closing channel is in no list while its counts are collected under this lock.
        drop(self.vhosts.lock());
    }

    /// The bytes received and sent, and the reads and writes, of all connections since the start.
    pub(crate) fn socket_totals(&self) -> [u64; 4] {
        // No connection closes meanwhile, so each counts exactly once.
        let _vhosts = self.vhosts.lock();
        let mut sums = *self.closed_sockets.lock();
        self.list()
            .iter()
            .for_each(|info| info.traffic.add_to(&mut sums));
        sums
    }

    /// Samples the counters of all virtual hosts.
    pub fn sample_vhosts(&self, look: &mut Look, topology: &Topology) {
        let mut vhosts = self.vhosts.lock();
        vhosts.sample(look, &self.list(), topology);
    }

    /// Reports the counters of all virtual hosts, with separate sample windows for bytes and
    /// messages.
    pub fn vhosts(&self, bytes: Option<Window>, messages: Option<Window>) -> Vec<VhostReport> {
        let mut vhosts = self.vhosts.lock();
        vhosts.reports(&self.list(), bytes, messages)
    }

    /// The message counters of each virtual host that has had a connection, in the order of
    /// [`leveret_stats::MessageStats::NAMES`].
    pub fn vhost_messages(&self, window: Option<Window>) -> Vec<(String, Vec<Counted>)> {
        let mut vhosts = self.vhosts.lock();
        vhosts.messages(&self.list(), window)
    }

    /// Picks a peer address for an in-process connection that no open connection has.
    pub fn in_process_address(&self) -> SocketAddr {
        let next = || {
            let port = self.in_process.fetch_add(1, Ordering::Relaxed) % IN_PROCESS_PORT_MAX + 1;
            SocketAddr::from((Ipv4Addr::LOCALHOST, port))
        };
        let tally = self.tally.lock();
        let is_taken = |address: SocketAddr| {
            let mut from = tally.low_ports.range((address.port(), OwnerId(0))..);
            from.next().is_some_and(|it| it.0 == address.port())
        };
        let mut tried = (0..IN_PROCESS_PORT_MAX).map(|_| next());
        let free = tried.find(|address| !is_taken(*address));
        free.unwrap_or_else(next)
    }

    /// An open connection.
    pub fn get(&self, id: OwnerId) -> Option<Arc<ConnectionInfo>> {
        self.all.lock().get(&id).cloned()
    }

    /// The name of an open connection.
    pub fn name_of(&self, id: OwnerId) -> Option<String> {
        self.all.lock().get(&id).map(|info| info.name.clone())
    }

    /// The connection that has this outbox. It searches all connections.
    #[cold]
    pub(crate) fn owner_of(&self, outbox: &Arc<Outbox>) -> Option<Arc<ConnectionInfo>> {
        let all = self.all.lock();
        all.values()
            .find(|info| Arc::ptr_eq(&info.outbox, outbox))
            .cloned()
    }

    /// Whether a connection is open and its client has not closed the socket.
    pub fn is_open(&self, id: OwnerId) -> bool {
        let all = self.all.lock();
        let info = all.get(&id);
        info.is_some_and(|info| !info.hung_up.load(Ordering::Relaxed))
    }

    /// The number of open connections.
    pub fn len(&self) -> usize {
        self.all.lock().len()
    }

    /// Whether no connection is open.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All open connections, sorted by id.
    pub fn sorted(&self) -> Vec<Arc<ConnectionInfo>> {
        let mut all = self.list();
        all.sort_unstable_by_key(|connection| connection.id);
        all
    }

    /// Asks every connection for its channels, and returns them sorted by connection id. A
    /// connection that does not answer within 5 s is left out. Blocks.
    pub fn channels(&self) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>)> {
        self.channels_where(|_| true)
    }

    /// Like [`Connections::channels`], for the connections that `wanted` selects.
    pub fn channels_where(
        &self,
        wanted: impl Fn(&ConnectionInfo) -> bool,
    ) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>)> {
        let mut connections = self.sorted();
        connections.retain(|connection| wanted(connection));
        Self::ask_for_channels(connections)
    }

    /// Like [`Connections::channels`], for the connections that have consumed or got from a queue.
    pub fn channels_of_readers(
        &self,
        queue: QueueId,
    ) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>)> {
        let readers = self.readers.lock().of(queue);
        Self::ask_for_channels(readers.iter().filter_map(|id| self.get(*id)).collect())
    }

    /// Has the connections that read from a queue apply its new policy to their consumers.
    pub(crate) fn check_consumers_of(&self, queue: QueueId, check: ConsumerCheck) {
        let readers = self.readers.lock().of(queue);
        for reader in readers.into_iter().filter_map(|id| self.get(id)) {
            reader.outbox.request_consumer_check(check);
        }
    }

    /// Forgets the readers of a deleted queue. Those of a stream are woken, because they include the
    /// publishers of the stream protocol, which have no consumer that could be cancelled. The
    /// queue's AMQP 1.0 senders are woken too.
    pub(crate) fn queue_deleted(&self, queue: &leveret_topology::QueueInfo) {
        let senders = self.senders.lock().remove_queue(queue.id);
        for sender in senders.into_iter().filter_map(|id| self.get(id)) {
            sender
                .traffic
                .has_lost_target
                .store(true, Ordering::Release);
            sender.outbox.wake();
        }
        let readers = self.readers.lock().remove_queue(queue.id);
        if queue.kind == leveret_topology::QueueType::Stream {
            for reader in readers.into_iter().filter_map(|id| self.get(id)) {
                reader.outbox.wake();
            }
        }
    }

    fn ask_for_channels(
        connections: Vec<Arc<ConnectionInfo>>,
    ) -> Vec<(Arc<ConnectionInfo>, Vec<ChannelReport>)> {
        let (sender, receiver) = channel();
        for connection in &connections {
            connection.outbox.push(Event::Report(sender.clone()));
        }
        drop(sender);
        let deadline = leveret_host::now() + CHANNELS_TIMEOUT;
        let mut reports = FxHashMap::default();
        while reports.len() < connections.len() {
            let remaining = deadline.saturating_duration_since(leveret_host::now());
            match leveret_host::sync::recv_timeout(&receiver, remaining) {
                Ok((id, channels)) => reports.insert(id, channels),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            };
        }
        let all = connections.into_iter();
        all.filter_map(|connection| {
            let channels = reports.remove(&connection.id)?;
            Some((connection, channels))
        })
        .collect()
    }

    /// All open connections, in no particular order.
    pub fn list(&self) -> Vec<Arc<ConnectionInfo>> {
        self.all.lock().values().cloned().collect()
    }

    /// Closes the connections that `wanted` selects, with 320 CONNECTION_FORCED.
    pub fn close_where(
        &self,
        wanted: impl Fn(&ConnectionInfo) -> bool,
        reason: &str,
        cause: CloseCause,
    ) {
        for connection in self.list() {
            if wanted(&connection) {
                connection
                    .outbox
                    .push(Event::Close(reason.to_owned(), cause));
            }
        }
    }

    /// Sends an event to every connection.
    pub(crate) fn broadcast(&self, mut event: impl FnMut() -> Event) {
        for connection in self.list() {
            connection.outbox.push(event());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_computed_between_samples() {
        let (traffic, mut look) = (Traffic::default(), Look::default());
        traffic.set((1000, 1), (10, 1), Flow::Running, 5_000);
        look.begin(5_000, false);
        traffic.sample(&mut look);
        assert_eq!(traffic.snapshot(5_000, None).received_bytes.rate, 0.0);
        traffic.set((11_000, 3), (510, 2), Flow::Running, 10_000);
        look.begin(10_000, false);
        traffic.sample(&mut look);
        let now = traffic.snapshot(10_000, None);
        let (received, sent) = (now.received_bytes, now.sent_bytes);
        assert_eq!((received.rate, sent.rate), (2000.0, 100.0));
        assert_eq!(
            (received.count, now.reads, sent.count, now.writes),
            (11_000, 3, 510, 2)
        );
    }

    #[test]
    fn flow_state_is_reported_for_five_seconds() {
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
