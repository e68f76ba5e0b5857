//! Outgoing connections and reconnection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_host::limit_unsent_bytes;
use leveret_host::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::exits::{SUSPECT_REDIAL_MAX, is_suspected};
use super::link::{Link, PeerId, RequestError};
use super::open::open;
use super::rejection::may_pass;
use super::repeats::Repeats;
use super::{
    ContactRecorder, Entry, Inner, Peer, PeerState, heartbeat, kind, pulse, relay, reverse, slot,
};
use crate::name::NodeAddress;
use crate::wire::frame::{FrameReader, flags};
use crate::wire::handshake::{self, Connected, HandshakeError};
use crate::wire::hello::{Cookie, Hello, Purpose};
use crate::wire::sender::{FrameSender, Lane};
use crate::wire::{Stream, split};

/// A connection that lasted this long is redialled without backoff.
const LONG: std::time::Duration = std::time::Duration::from_secs(1);
/// The socket send buffer of `raft` connections, if the system cannot limit their unsent bytes. A
/// heartbeat may queue behind this much data.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// Why a node was not reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The connection was refused.
    #[error("connection refused by {0}")]
    Nobody(NodeAddress),
    /// Connecting failed for another reason.
    #[error("cannot connect to {address}: {source}")]
    Connect {
        /// The target.
        address: NodeAddress,
        /// The underlying error.
        source: io::Error,
    },
    /// Connecting through a relay failed.
    #[error("cannot reach {address} through a relay: {reason}")]
    Through {
        /// The target.
        address: NodeAddress,
        /// The relay's node id.
        third: NodeId,
        /// The cause.
        reason: String,
    },
    /// The handshake failed, or either side rejected the other.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    /// The request failed after connecting.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The attempt timed out.
    #[error("timed out")]
    TimedOut,
}

/// Calls `dial` with each of the node's cookies, for as long as the peer refuses them.
async fn with_each_cookie<T, F>(inner: &Inner, dial: impl Fn(Cookie) -> F) -> Result<T, DialError>
where
    F: Future<Output = Result<T, DialError>>,
{
    let mut result = Err(DialError::TimedOut);
    for cookie in inner.cookie.candidates() {
        result = dial(cookie).await;
        // A peer refuses a cookie by closing the connection.
        if !matches!(result, Err(DialError::Handshake(HandshakeError::Stream(_)))) {
            break;
        }
    }
    result
}

/// Connects and runs the handshake. If `known` has the last working socket address, only that is
/// tried, and a failure clears it.
async fn connect(
    inner: &Inner,
    address: &NodeAddress,
    purpose: Purpose,
    known: &mut Option<SocketAddr>,
    judge: impl Fn(&Hello) -> Result<(), String>,
) -> Result<Connected, DialError> {
    let failed = |source: io::Error| match source.kind() {
        io::ErrorKind::ConnectionRefused => DialError::Nobody(address.clone()),
        _ => DialError::Connect {
            address: address.clone(),
            source,
        },
    };
    let (last, judge) = (known.take(), &judge);
    let dial = |cookie| async move {
        let socket = match last {
            Some(last) => timeout(inner.timing.connect, TcpStream::connect(last)).await,
            None => open(inner, address).await,
        };
        let socket = socket.map_err(|_| DialError::TimedOut)?.map_err(failed)?;
        let place = socket.peer_addr().ok();
        configure(&socket, inner, purpose).map_err(failed)?;
        let shaken = shake(inner, split(socket), address, purpose, cookie, judge);
        Ok((shaken.await?, place))
    };
    let (connected, place) = with_each_cookie(inner, dial).await?;
    // Cache the address only after the handshake, because another node may have taken it.
    *known = place;
    let place = place.map(|place| (address.host.clone(), place.ip()));
    inner.hosts.lock().extend(place);
    Ok(connected)
}

/// Connects to a peer at its last working port, then at its other known ports. Returns the first
/// error if all fail.
pub(super) async fn connect_to(
    inner: &Inner,
    entry: &Entry,
    purpose: Purpose,
    known: &mut Option<SocketAddr>,
) -> Result<Connected, DialError> {
    let mut failed = None;
    for port in entry.places.all() {
        let address = NodeAddress {
            port,
            ..entry.peer.address.clone()
        };
        known.take_if(|known| known.port() != port);
        let judge = |hello: &Hello| fits(inner, &entry.peer, purpose, hello);
        match connect(inner, &address, purpose, known, judge).await {
            Ok(connected) => {
                if entry.places.reached(port) {
                    tracing::info!(peer = %address, "a peer listens on a new port");
                }
                return Ok(connected);
            }
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    Err(failed.unwrap_or(DialError::TimedOut))
}

/// Connects to a peer through the relay `third`, or by a reverse connection if that is the peer.
async fn connect_through(
    inner: &Inner,
    third: NodeId,
    wanted: &Entry,
    purpose: Purpose,
    cookie: Cookie,
) -> Result<Connected, DialError> {
    let peer = &wanted.peer;
    let address = &wanted.address();
    let failed = |reason: String| DialError::Through {
        address: address.clone(),
        third,
        reason,
    };
    let stream = if third == peer.node {
        let opened = reverse::request(inner, wanted).await;
        opened.map_err(|error| failed(format!("the peer opened no connection: {error}")))?
    } else {
        let entry = inner.entry(third);
        let entry =
            entry.ok_or_else(|| failed("the relay is not a member of the cluster".into()))?;
        let relay = connect_to(inner, &entry, Purpose::Relay, &mut None).await;
        let mut relay = relay.map_err(|error| failed(error.to_string()))?;
        let asked = relay::ask(inner, &mut relay.read, &mut relay.write, peer.node).await;
        asked.map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => DialError::Nobody(address.clone()),
            _ => failed(error.to_string()),
        })?;
        (relay.read, relay.write)
    };
    let judge = |hello: &Hello| fits(inner, peer, purpose, hello);
    shake(inner, stream, address, purpose, cookie, judge).await
}

/// Runs the handshake on a stream to `address`, under its timeout.
async fn shake(
    inner: &Inner,
    stream: Stream,
    address: &NodeAddress,
    purpose: Purpose,
    cookie: Cookie,
    judge: impl FnOnce(&Hello) -> Result<(), String>,
) -> Result<Connected, DialError> {
    let me = inner.hello(purpose).map_err(HandshakeError::Stream)?;
    let route = (address.host.as_str(), &inner.encryption);
    let shake = handshake::dial(stream, route, &me, &cookie, judge);
    match timeout(inner.timing.handshake, shake).await {
        Ok(shaken) => shaken.map_err(DialError::Handshake),
        Err(_) => Err(HandshakeError::TimedOut.into()),
    }
}

/// Sets the options of a socket between nodes.
pub(super) fn configure(socket: &TcpStream, inner: &Inner, purpose: Purpose) -> io::Result<()> {
    socket.configure(|it| it.set_tcp_nodelay(true))?;
    socket.set_user_timeout(match purpose {
        // A relay carries data for nodes that may rely on the shortest timeout.
        Purpose::Relay => super::Timing::default().unacknowledged,
        _ => inner.timing.unacknowledged,
    })?;
    if purpose == Purpose::Raft {
        /// A frame cannot overtake data that the kernel has taken.
        const UNSENT_BYTES_MAX: u32 = 256 << 10;
        // Other systems and some sandboxes lack the option. With it, the kernel may size the buffer
        // by rate and round trip.
        let limited = socket.configure(|socket| limit_unsent_bytes(socket, UNSENT_BYTES_MAX));
        if limited.is_err() {
            socket.configure(|socket| socket.set_send_buffer_size(SEND_BUFFER_BYTES))?;
        }
    }
    Ok(())
}

/// Checks that the responder is the peer that was dialled.
fn fits(inner: &Inner, peer: &Peer, purpose: Purpose, hello: &Hello) -> Result<(), String> {
    if hello.name != peer.address.name {
        let (wanted, found) = (&peer.address.name, &hello.name);
        return Err(format!("expected {wanted} at this address, found {found}"));
    }
    if hello.purpose != purpose {
        return Err("the peer answered for another type of connection".into());
    }
    inner.judge(hello)?;
    // The name may have been reused by a new node id, which has its own connections.
    if hello.node != peer.node {
        let (wanted, found) = (peer.node, hello.node);
        return Err(format!(
            "{} has node id {found}, expected {wanted}",
            hello.name
        ));
    }
    Ok(())
}

/// Retries a direct connection until it succeeds, to replace a relayed one.
async fn straight(inner: &Inner, entry: &Entry, purpose: Purpose) -> Connected {
    loop {
        tokio::time::sleep(inner.timing.straight).await;
        if inner.own.is_stuck(inner.clock()) {
            continue;
        }
        let dialled = connect_to(inner, entry, purpose, &mut None).await;
        if let Ok(connected) = dialled {
            return connected;
        }
    }
}

/// Maintains a connection to a peer until the task is aborted or the node stops. The relay `third`
/// is used until it fails or a direct link works. `reached` is the last process connected to,
/// unless it is known to have exited.
pub(super) async fn keep(
    inner: Arc<Inner>,
    entry: Arc<Entry>,
    purpose: Purpose,
    mut third: Option<NodeId>,
    mut reached: Option<PeerId>,
) {
    let timing = inner.timing;
    let mut wait = timing.redial_min;
    let mut known = None;
    let mut complaint = String::new();
    // A direct connection that replaces the relayed one.
    let mut next = None;
    let mut has_broken = false;
    while !inner.stopping.load(Ordering::Relaxed) {
        if purpose == Purpose::Stream && inner.own.is_stuck(inner.clock()) {
            // The peer would take a new connection from the heartbeat thread for a recovery.
            tokio::time::sleep(pulse::INTERVAL).await;
            continue;
        }
        let is_first_since = std::mem::take(&mut has_broken);
        let dialled = match (next.take(), third) {
            (Some(connected), _) => Ok(connected),
            (None, Some(third)) => {
                let dial = |cookie| connect_through(&inner, third, &entry, purpose, cookie);
                with_each_cookie(&inner, dial).await
            }
            (None, None) => {
                let was_connected = reverse::is_connected(&inner, &entry);
                let dialled = connect_to(&inner, &entry, purpose, &mut known).await;
                (entry.reverse).record_attempt(was_connected, dialled.as_ref().err());
                dialled
            }
        };
        if purpose == Purpose::Raft {
            entry.rejection.lock().record(dialled.as_ref().err());
        }
        match dialled {
            Ok(connected) => {
                complaint.clear();
                let since = Instant::now();
                reached = Some(PeerId::from(&connected.hello));
                let ended = run(&inner, &entry, purpose, connected);
                if third.is_none() {
                    ended.await;
                } else {
                    next = tokio::select! {
                        // Poll this first: the peer closes the relayed connection once it has the
                        // direct one.
                        biased;
                        connected = straight(&inner, &entry, purpose) => Some(connected),
                        () = ended => None,
                    };
                }
                if next.is_some() {
                    tracing::info!(
                        peer = %entry.address(),
                        ?purpose,
                        "direct link to a peer is restored; the relay is not used any more"
                    );
                    entry.no_more_through(third.take());
                    continue;
                }
                if since.elapsed() >= LONG {
                    wait = timing.redial_min;
                    has_broken = true;
                    continue;
                }
            }
            // An exiting process may close its connections before its listener, which resets this
            // attempt. Retry at once, to see the refusal.
            Err(
                DialError::Connect { source, .. }
                | DialError::Handshake(HandshakeError::Stream(source)),
            ) if is_first_since && source.kind() == io::ErrorKind::ConnectionReset => {
                continue;
            }
            Err(error) => {
                entry.no_more_through(third.take());
                if let (DialError::Nobody(_), Purpose::Raft) = (&error, purpose)
                    && let Some(peer) = reached.take()
                {
                    let contact_ms = entry.last_contact_ms.load(Ordering::Relaxed);
                    inner.board.set_refused(&peer, contact_ms);
                }
                let text = error.to_string();
                // The exit of a peer has its own log line. After a planned one, its host may be off.
                let (state, process) = inner.board.state(entry.peer.node);
                let is_host_off = !matches!(error, DialError::Handshake(_))
                    && inner.board.stopped_boot(entry.peer.node) == process.map(|peer| peer.boot);
                let has_exited = state == PeerState::Gone
                    && (is_host_off || matches!(error, DialError::Nobody(_)));
                let may_pass = matches!(&error, DialError::Handshake(error) if may_pass(error))
                    && entry.rejection.lock().lasting_reason().is_none();
                if has_exited || may_pass || super::NotReady::of(&error).is_some() {
                    tracing::debug!(peer = %entry.address(), "{text}");
                } else if text != complaint && purpose == Purpose::Raft {
                    tracing::warn!(
                        peer = %entry.address(),
                        "cannot reach a peer: {text}; retrying. Check that it runs, and check \
                         its address, the firewall and the cookie"
                    );
                    complaint = text;
                }
            }
        }
        if is_suspected(&inner, entry.peer.node) {
            wait = wait.min(SUSPECT_REDIAL_MAX);
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => wait = (wait * 2).min(timing.redial_max),
            () = entry.wake.notified() => wait = timing.redial_min,
        }
    }
}

/// Unregisters a link when its connection ends for any reason.
struct Registered<'r> {
    inner: &'r Inner,
    entry: &'r Entry,
    link: Link,
    writer: JoinHandle<io::Result<()>>,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.link.end();
        self.writer.abort();
        let purpose = self.link.purpose();
        if let Some(slot) = slot(purpose) {
            let mut links = self.entry.links.lock();
            if links[slot].as_ref().is_some_and(|link| link.is(&self.link)) {
                links[slot] = None;
            }
        }
        self.inner.handlers.of(purpose).disconnected(&self.link);
    }
}

/// Serves one connection to its end.
async fn run(inner: &Arc<Inner>, entry: &Arc<Entry>, purpose: Purpose, connected: Connected) {
    let peer = PeerId::from(&connected.hello);
    let bounds = inner.bounds.of(purpose);
    let (sender, writer) = FrameSender::new(connected.write, bounds, connected.integrity);
    let link = Link::new(peer.clone(), purpose, sender, Repeats::new(inner));
    let contact = ContactRecorder {
        inner: Arc::clone(inner),
        entry: Some(Arc::clone(entry)),
        peer: peer.clone(),
        purpose,
    };
    contact.record();
    // Send this node's status first, ahead of any frame that depends on it.
    if let Some(frame) = heartbeat(inner.status.read().clone()) {
        let _ = link.sender().try_send(Lane::Urgent, frame);
    }
    if let (Purpose::Raft, Some(port)) = (purpose, inner.port) {
        let _ = link.push(Lane::Urgent, kind::LISTENS, 0, port.to_le_bytes().to_vec());
    }
    if let Some(slot) = slot(purpose) {
        entry.links.lock()[slot] = Some(link.clone());
    }
    // After the link is registered, so that it misses no change of the data version.
    inner.versions.announce(&link);
    let mut registered = Registered {
        inner,
        entry,
        link: link.clone(),
        writer: leveret_host::spawn(purpose.writer_to(peer.node).run(writer)),
    };
    let handler = inner.handlers.of(purpose);
    handler.connected(&link);
    if purpose == Purpose::Raft {
        inner.board.set(PeerState::Up, &peer);
    }
    let mut reader = FrameReader::new(connected.read, connected.integrity);
    let ended = async {
        loop {
            while let Some(frame) = reader.buffered()? {
                if frame.header.flags & flags::ANSWER != 0 {
                    link.answered(frame);
                } else if frame.header.kind >= kind::OF_CONNECTIONS {
                    contact.frame(frame);
                }
            }
            if !reader.advance().await? {
                return io::Result::Ok(());
            }
            contact.record();
        }
    };
    let ended: io::Result<()> = tokio::select! {
        ended = ended => ended,
        // The connection was closed locally. A paused or powered-off peer never closes its side.
        _ = &mut registered.writer => Ok(()),
    };
    drop(registered);
    match ended {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::error!(
                peer = %peer.name,
                ?purpose,
                %error,
                "invalid frame from a peer; reconnecting and resending what was in flight. Check \
                 the network, and that all nodes run the same version"
            );
        }
        Err(error) => tracing::debug!(peer = %peer.name, ?purpose, %error, "connection ended"),
        Ok(()) => tracing::debug!(peer = %peer.name, ?purpose, "connection ended"),
    }
}

/// One request over a connection of its own.
pub(super) async fn ask(
    inner: &Arc<Inner>,
    address: &NodeAddress,
    kind: u8,
    body: Vec<u8>,
) -> Result<(PeerId, Bytes), DialError> {
    let judge = |hello: &Hello| {
        if hello.name != address.name {
            let found = &hello.name;
            return Err(format!("expected {address} at this address, found {found}"));
        }
        inner.judge(hello)
    };
    let connected = connect(inner, address, Purpose::Founding, &mut None, judge).await?;
    inner.versions.record_asked(&connected.hello);
    let peer = PeerId::from(&connected.hello);
    let (sender, writer) = FrameSender::new(connected.write, inner.bounds, connected.integrity);
    let link = Link::new(peer.clone(), Purpose::Founding, sender, Repeats::default());
    let mut reader = FrameReader::new(connected.read, connected.integrity);
    let answer = link.begin(Lane::Bulk, kind, 0, body)?;
    let read = async {
        while let Ok(Some(frame)) = reader.next().await {
            if frame.header.flags & flags::ANSWER != 0 {
                link.answered(frame);
            }
        }
        link.end();
    };
    let frame = tokio::select! {
        answered = answer => answered?,
        // If the reader and the writer both finish first, no reply can arrive.
        _ = async { tokio::join!(read, writer) } => return Err(RequestError::Broken.into()),
    };
    Ok((peer, frame.body))
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use tokio::net::TcpListener;

    use super::*;
    use crate::name::NodeName;
    use crate::peers::{Handlers, Me, Peers, PeersConfig};

    async fn node(name: &str) -> (Peers, NodeAddress) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let address = NodeAddress {
            name: NodeName::parse(name).expect("a name"),
            host: "127.0.0.1".into(),
            port,
        };
        let me = Me::without_cluster(address.name.clone()).expect("random values");
        let config = PeersConfig::new(me, Cookie::new("a secret"));
        let peers = Peers::new(config, Handlers::default());
        peers.listen(listener);
        (peers, address)
    }

    /// A peer of 0.2.0 takes the reply to its lease poll as the end of earlier deliveries, and that
    /// reply overtakes the frames that the kernel has not taken.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_raft_connections_limit_their_unsent_bytes() {
        let (peers, address) = node("a@h").await;
        for (purpose, is_limited) in [(Purpose::Raft, true), (Purpose::Session, false)] {
            let socket = tokio::net::TcpStream::connect(("127.0.0.1", address.port)).await;
            let socket = TcpStream::Os(socket.expect("a connection"));
            configure(&socket, &peers.0, purpose).expect("options");
            let checked = socket.configure(|it| {
                assert_eq!(it.tcp_notsent_lowat()? > 0, is_limited, "{purpose:?}");
                Ok(())
            });
            checked.expect("the option");
        }
    }

    /// Restarted containers may swap addresses.
    #[tokio::test]
    async fn cached_address_is_dropped_when_another_node_has_it() {
        let (here, _) = node("a@h").await;
        let (other, before) = node("b@h").await;
        let (wanted, address) = node("c@h").await;
        let judge = |hello: &Hello| {
            if hello.name == address.name {
                Ok(())
            } else {
                Err("another node".to_owned())
            }
        };
        let mut known = Some(SocketAddr::from(([127, 0, 0, 1], before.port)));
        let mut found = Vec::new();
        for _ in 0..2 {
            let dialled = connect(&here.0, &address, Purpose::Founding, &mut known, judge);
            found.push(dialled.await.is_ok());
        }
        assert_eq!(found, [false, true]);
        assert_eq!(known.map(|place| place.port()), Some(address.port));
        for peers in [here, other, wanted] {
            peers.stop().await;
        }
    }

    /// Regression: after a full network outage, DNS stayed down and no node could reconnect.
    #[tokio::test]
    async fn dns_failure_falls_back_to_last_address() {
        let (here, _) = node("a@h").await;
        let (there, mut address) = node("b@h").await;
        // The label is too long, so resolution fails without a DNS query.
        address.host = "h".repeat(64);
        let place = IpAddr::from([127, 0, 0, 1]);
        let mut found = Vec::new();
        for before in [None, Some((address.host.clone(), place))] {
            here.0.hosts.lock().extend(before);
            let known = &mut None;
            let dialled = connect(&here.0, &address, Purpose::Founding, known, |_| Ok(()));
            found.push(dialled.await.is_ok());
        }
        assert_eq!(found, [false, true]);
        for peers in [here, there] {
            peers.stop().await;
        }
    }
}
