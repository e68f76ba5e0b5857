//! The accept loops, and what a connection goes through before AMQP.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_config::{ListenerSettings, NetConfig};
use leveret_host::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::bind::{BindError, set_options};
use crate::binding::{Binding, Place, Socket, Transport};
use crate::gate::Gate;
use crate::locality::Locality;
use crate::overflow::Overflow;
use crate::preface::{HealthCheck, Origin, serve_hello_check};
use crate::proxy::{self, canonical};
use crate::refusal_log::{Ending, RefusalLog, Refused};
use crate::stats::{ConnectionLimit, ConnectionSlot, Counters, Stats};
use crate::stream::Stream;
use crate::tls::{Handshakes, TlsError, TlsInfo, TlsState, info};

/// A connection on which AMQP can begin.
#[derive(Debug)]
pub struct Accepted {
    /// The byte stream.
    pub stream: Stream,
    /// The addresses. A plain connection may still begin with an optional PROXY header.
    pub origin: Origin,
    /// The settings of the listener that has accepted the connection.
    pub net: Arc<NetConfig>,
    /// The TLS session, if it is one.
    pub tls: Option<TlsInfo>,
    /// The connection counts as open until this is dropped.
    pub slot: ConnectionSlot,
}

/// The listeners could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// An address could not be listened on.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificates cannot be used.
    #[error("TLS: {0}")]
    Tls(#[from] TlsError),
}

/// An address that is listened on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalAddr {
    /// With the port that the system chose, if it was to choose.
    pub address: SocketAddr,
    /// Whether connections to it begin with TLS.
    pub tls: bool,
}

/// The addresses of one service, and their sockets.
///
/// New settings make a [successor](Listeners::new), which shares the sockets that stay. These never
/// refuse a client, and dropping the successor undoes the change.
#[derive(Debug)]
pub struct Listeners {
    bindings: Vec<Binding>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    net: Arc<NetConfig>,
    /// The settings for the Unix socket. The trusted networks do not apply to it.
    unix_net: Arc<NetConfig>,
    /// Set if any socket uses TLS.
    tls: Option<Arc<TlsState>>,
    handshakes: Arc<Handshakes>,
    gate: Gate,
    stats: Arc<Stats>,
    /// The limit that these listeners share with others.
    outer_limit: OnceLock<ConnectionLimit>,
    /// Set if TLS connections may come through a load balancer.
    health_check: OnceLock<HealthCheck>,
    overflow: Overflow,
    refusal_log: OnceLock<Arc<RefusalLog>>,
}

impl Shared {
    fn log(&self, ending: Ending, peer: SocketAddr, reason: String) {
        let log = self.refusal_log.get_or_init(Arc::default);
        log.report(Refused::of_peer(ending, canonical(peer), reason));
    }
}

impl Listeners {
    /// Listens on every address of `settings`, and reads the certificates if any is for TLS.
    ///
    /// # Errors
    /// The first address or file that cannot be used.
    pub async fn bind(settings: &ListenerSettings) -> Result<Listeners, ListenError> {
        let mut listeners = Listeners::new(settings, None)?;
        listeners.listen(&[]).await?;
        Ok(listeners)
    }

    /// Reads the certificates, and binds nothing. The open connections of `previous` count towards
    /// the limit, and its sockets and certificates are shared where their settings are the same.
    ///
    /// # Errors
    /// The first file that cannot be used, or an expired certificate in place of valid ones.
    pub fn new(
        settings: &ListenerSettings,
        previous: Option<&Listeners>,
    ) -> Result<Listeners, ListenError> {
        let (net, old) = (&settings.net, previous.map(|previous| &*previous.shared));
        let tls = match old.and_then(|old| old.tls.as_ref()) {
            _ if net.tls_listeners.is_empty() => None,
            Some(loaded) if *loaded.config() == settings.tls => Some(Arc::clone(loaded)),
            loaded => {
                let state = TlsState::load(&settings.tls)?;
                if let Some(flaw) = state.flaw()
                    && loaded.is_some_and(|loaded| loaded.flaw().is_none())
                {
                    return Err(TlsError::from(flaw).into());
                }
                Some(Arc::new(state))
            }
        };
        let stats = old.map_or_else(Arc::default, |old| Arc::clone(&old.stats));
        let shared = Shared {
            net: Arc::new(net.clone()),
            unix_net: Arc::new(NetConfig {
                proxy_protocol: net.unix.proxy_protocol,
                proxy_trusted: Vec::new(),
                ..net.clone()
            }),
            tls,
            handshakes: old.map_or_else(|| Handshakes::new().into(), |old| old.handshakes.clone()),
            gate: old.map_or_else(|| Gate::new(&stats), |old| old.gate.clone()),
            stats,
            outer_limit: OnceLock::new(),
            health_check: OnceLock::new(),
            overflow: Overflow::default(),
            refusal_log: OnceLock::new(),
        };
        if old.is_none() {
            shared.stats.set_max(net.connection_max);
        }
        let mut bindings = Binding::all_of(net);
        let mut unclaimed = Vec::from_iter(previous.iter().flat_map(|old| &old.bindings));
        for binding in &mut bindings {
            // Port 0 stands for a different port in each binding.
            let is_same = |old: &&Binding| old.place == binding.place;
            let is_alike = |old: &&Binding| is_same(old) && old.transport == binding.transport;
            let found = unclaimed.iter().position(is_alike);
            if let Some(at) = found.or_else(|| unclaimed.iter().position(is_same)) {
                binding.sockets = unclaimed.remove(at).sockets.clone();
            }
        }
        let shared = Arc::new(shared);
        Ok(Listeners { bindings, shared })
    }

    /// Binds the addresses that are not bound, except those that collide with one of `held`.
    ///
    /// # Errors
    /// The first address that cannot be used.
    pub async fn listen(&mut self, held: &[Place]) -> Result<(), ListenError> {
        for binding in &mut self.bindings {
            if !binding.is_bound() && !held.iter().any(|it| it.collides_with(&binding.place)) {
                binding.bind().await?;
            }
        }
        Ok(())
    }

    /// The addresses that are not bound.
    pub fn unbound(&self) -> impl Iterator<Item = &Place> {
        let unbound = self.bindings.iter().filter(|binding| !binding.is_bound());
        unbound.map(|binding| &binding.place)
    }

    /// The bound addresses whose sockets `successor` does not share.
    pub fn left_by(&self, successor: Option<&Listeners>) -> Vec<Place> {
        let is_left = |own: &&Binding| {
            let mut theirs = successor.iter().flat_map(|next| &next.bindings);
            own.is_bound() && !theirs.any(|binding| binding.shares_sockets_with(own))
        };
        let left = self.bindings.iter().filter(is_left);
        left.map(|binding| binding.place.clone()).collect()
    }

    /// Gives up the sockets of the chosen addresses. They close once nothing accepts from them.
    /// The counts and the certificates stay for the next [`Listeners::listen`].
    pub fn close(&mut self, is_chosen: impl Fn(&Place) -> bool) {
        for binding in self.bindings.iter_mut().filter(|it| is_chosen(&it.place)) {
            binding.sockets.clear();
        }
    }

    fn sockets(&self) -> impl Iterator<Item = (&Arc<Socket>, Transport)> {
        self.bindings.iter().flat_map(|binding| {
            let sockets = binding.sockets.iter();
            sockets.map(|socket| (socket, binding.transport))
        })
    }

    /// The TCP addresses that are listened on.
    pub fn local_addrs(&self) -> Vec<LocalAddr> {
        let local = |(socket, transport): (&Arc<Socket>, Transport)| {
            Some(LocalAddr {
                address: socket.tcp_address()?,
                tls: transport == Transport::Tls,
            })
        };
        self.sockets().filter_map(local).collect()
    }

    /// The admission state of these listeners.
    pub fn gate(&self) -> Gate {
        self.shared.gate.clone()
    }

    /// The limit on the connections of these listeners.
    pub fn limit(&self) -> ConnectionLimit {
        ConnectionLimit(Arc::clone(&self.shared.stats))
    }

    /// Makes the connections count towards `limit` too. Reopened listeners keep their first one.
    pub fn within(&self, limit: ConnectionLimit) -> &Self {
        self.shared.outer_limit.get_or_init(|| limit);
        self
    }

    /// Prepares the TLS listeners for a load balancer: they take an optional PROXY header, and
    /// answer `check`. A plain connection is left to the handler, which has its own timeout.
    pub fn behind_balancer(&self, check: HealthCheck) -> &Self {
        self.shared.health_check.get_or_init(|| check);
        self
    }

    /// Reports the refused sockets to a node's `log`, which sums up their repeats.
    pub fn logging_to(&self, log: &Arc<RefusalLog>) -> &Self {
        self.shared.refusal_log.get_or_init(|| Arc::clone(log));
        self
    }

    /// Begins to accept. `handler` is called once for every connection that AMQP can begin on, and
    /// what it returns runs in the connection's own task. With TLS, the files of certificates are
    /// watched, and read again on SIGHUP.
    ///
    /// # Panics
    /// Outside of a Tokio runtime with I/O and time.
    pub fn accept<H, F>(&self, handler: H) -> Serving
    where
        H: Fn(Accepted) -> F + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let addresses = self.local_addrs();
        let (stop, stopped) = watch::channel(());
        let handler = Arc::new(handler);
        self.shared.stats.set_max(self.shared.net.connection_max);
        let mut tasks = Vec::new();
        for (socket, transport) in self.sockets() {
            let (shared, handler) = (Arc::clone(&self.shared), Arc::clone(&handler));
            tasks.push(leveret_host::spawn(accept_loop(
                Arc::clone(socket),
                transport,
                shared,
                handler,
                stopped.clone(),
            )));
        }
        if let Some(tls) = &self.shared.tls {
            tls.watch();
        }
        Serving {
            addresses,
            stats: Arc::clone(&self.shared.stats),
            stop,
            tasks,
        }
    }
}

/// Listeners that accept. Dropping it stops them without waiting.
#[derive(Debug)]
pub struct Serving {
    addresses: Vec<LocalAddr>,
    stats: Arc<Stats>,
    /// A value ends the accept loops. Dropping it without one also ends the handshakes.
    stop: watch::Sender<()>,
    tasks: Vec<JoinHandle<()>>,
}

impl Serving {
    /// The addresses that are listened on.
    pub fn local_addrs(&self) -> &[LocalAddr] {
        &self.addresses
    }

    /// The current counters.
    pub fn counters(&self) -> Counters {
        self.stats.counters()
    }

    /// Stops accepting, and lets the accepted connections finish their handshakes.
    pub async fn hand_over(self) {
        self.stop.send_replace(());
        self.stop().await;
    }

    /// Stops accepting, and closes unfinished handshakes. Connections that reached the handler stay
    /// open.
    pub async fn stop(self) {
        drop(self.stop);
        for task in self.tasks {
            // An accept loop does not panic and is not aborted; if it were, it has ended as well.
            let _ = task.await;
        }
    }
}

async fn accept_loop<H, F>(
    socket: Arc<Socket>,
    transport: Transport,
    shared: Arc<Shared>,
    handler: Arc<H>,
    mut stopped: watch::Receiver<()>,
) where
    H: Fn(Accepted) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let mut failures = 0;
    loop {
        let accepted = tokio::select! {
            accepted = socket.accept() => accepted,
            _ = stopped.changed() => return,
        };
        match accepted {
            Ok((stream, peer)) => {
                failures = 0;
                begin(stream, peer, transport, &shared, &handler, &stopped);
            }
            Err(error) => {
                shared.stats.accept_errors.fetch_add(1, Ordering::Relaxed);
                failures += 1;
                let pause = pause_after(&error, failures);
                if failures.is_power_of_two() {
                    tracing::error!(
                        %error,
                        failures,
                        "cannot accept connections; retrying. Check the open-file limit"
                    );
                }
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    _ = stopped.changed() => return,
                }
            }
        }
    }
}

/// The pause after `failures` consecutive errors. An aborted connection needs none, but a lack of
/// descriptors or memory lasts.
fn pause_after(error: &io::Error, failures: u32) -> Duration {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    match error.kind() {
        ConnectionAborted | ConnectionReset | Interrupted if failures < 100 => Duration::ZERO,
        _ => Duration::from_millis(10 << failures.saturating_sub(1).min(7)).min(PAUSE_MAX),
    }
}

const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Gives a connection a slot and a task.
fn begin<H, F>(
    stream: TcpStream,
    peer: SocketAddr,
    transport: Transport,
    shared: &Arc<Shared>,
    handler: &Arc<H>,
    stopped: &watch::Receiver<()>,
) where
    H: Fn(Accepted) -> F + Send + Sync + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let tls = transport == Transport::Tls;
    shared.stats.accepted.fetch_add(1, Ordering::Relaxed);
    let slot = shared.gate.admit(match &stream {
        TcpStream::Os(socket) => socket.as_raw_fd() as u64,
        _ => 0,
    });
    let Some(slot) = slot.and_then(|it| it.within(shared.outer_limit.get())) else {
        let log = shared.refusal_log.get_or_init(Arc::default);
        let check = shared.health_check.get().copied();
        return shared.overflow.refuse(stream, peer, check, log);
    };
    let (shared, handler, mut stopped) = (Arc::clone(shared), Arc::clone(handler), stopped.clone());
    leveret_host::spawn(async move {
        // Boxed, so that an open connection's task does not keep this memory.
        let prepared = Box::pin(prepare(stream, peer, transport, &shared, slot));
        let prepared = tokio::select! {
            prepared = prepared => prepared,
            Err(_) = stopped.changed() => return,
        };
        match prepared {
            Ok(None) => {}
            Ok(Some(accepted)) => {
                shared.gate.note_handshake(tls, None);
                drop((stopped, shared));
                handler(accepted).await;
            }
            Err(failure) => {
                shared.stats.failed.fetch_add(1, Ordering::Relaxed);
                if failure.is_hangup() {
                    tracing::debug!(%peer, "connection closed before AMQP: {failure}");
                } else {
                    let reason = format!("{}: {failure}", canonical(peer).ip());
                    shared.gate.note_handshake(tls, Some(reason));
                    shared.log(Ending::Handshake, peer, failure.to_string());
                }
            }
        }
    });
}

/// Why a connection did not get to AMQP.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}")]
    Socket(#[from] io::Error),
    #[error("{0}")]
    Proxy(#[from] proxy::ProxyError),
    #[error("this address is not trusted to send PROXY headers")]
    NotTrusted,
    #[error("TLS handshake: {0}")]
    Tls(io::Error),
    #[error("{0} took longer than {1} ms")]
    Slow(&'static str, u128),
}

impl Failure {
    /// Whether the client left by itself, as the port check of a load balancer does.
    fn is_hangup(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        match self {
            Failure::Socket(_) | Failure::Proxy(proxy::ProxyError::Io(_)) => true,
            Failure::Tls(error) => {
                matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
            }
            _ => false,
        }
    }
}

/// Returns `None` for a health check, which has got its answer.
async fn prepare(
    mut stream: TcpStream,
    socket_peer: SocketAddr,
    transport: Transport,
    shared: &Shared,
    slot: ConnectionSlot,
) -> Result<Option<Accepted>, Failure> {
    let (tls, is_unix) = (transport == Transport::Tls, transport == Transport::Unix);
    let net = if is_unix {
        &shared.unix_net
    } else {
        &shared.net
    };
    let limit = Duration::from_millis(net.tls_handshake_timeout_ms);
    let socket_peer = canonical(socket_peer);
    let (local, locality) = if is_unix {
        (crate::unix::LOCAL_ADDRESS, Locality::Local)
    } else {
        set_options(&stream, &net.tcp)?;
        let local = canonical(stream.local_addr()?);
        (local, Locality::of_address(socket_peer.ip()))
    };
    let mut origin = Origin {
        peer: socket_peer,
        local,
        locality,
        is_unix,
    };
    if net.proxy_protocol {
        let trusted = &net.proxy_trusted;
        if !trusted.is_empty() && !trusted.iter().any(|net| net.contains(socket_peer.ip())) {
            return Err(Failure::NotTrusted);
        }
        let header = timeout(limit, proxy::read_header(&mut stream)).await;
        let header = header.map_err(|_| Failure::Slow("the PROXY header", limit.as_millis()))??;
        origin.believe(header, net);
    }
    if tls {
        let is_check = timeout(limit, async {
            if let Some(check) = shared.health_check.get() {
                if !net.proxy_protocol {
                    origin.read_optional_header(&mut stream, net).await?;
                }
                if check.serve(&mut stream).await? {
                    return Ok(true);
                }
            }
            Ok::<_, Failure>(serve_hello_check(&mut stream).await?)
        });
        let too_slow = |_| Failure::Slow("the TLS handshake", limit.as_millis());
        if is_check.await.map_err(too_slow)?? {
            return Ok(None);
        }
    }
    let (stream, tls) = match shared.tls.as_ref().filter(|_| tls) {
        None => (Stream::Tcp(stream), None),
        Some(state) => {
            let handshake = shared.handshakes.accept(stream, state, limit).await;
            let stream = handshake
                .map_err(|error| Failure::Tls(leveret_tls::explained(error)))?
                .ok_or(Failure::Slow("the TLS handshake", limit.as_millis()))?;
            let info = info(stream.get_ref().1, state.config());
            (Stream::Tls(Box::new(stream)), Some(info))
        }
    };
    Ok(Some(Accepted {
        stream,
        origin,
        net: Arc::clone(net),
        tls,
        slot,
    }))
}

#[cfg(test)]
mod tests {
    use leveret_config::{Config, ListenAddr};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::descriptors;

    #[tokio::test]
    async fn listener_uses_only_its_share_of_reserved_descriptors() {
        let mut config = Config::default();
        config.net.tcp_listeners = vec![ListenAddr::loopback(0)];
        let mut listeners = Listeners::bind(&config.amqp_listener()).await.unwrap();
        Arc::get_mut(&mut listeners.shared)
            .unwrap()
            .gate
            .descriptors = || 0;
        let gate = listeners.gate();
        assert_eq!(gate.full(), None);
        let address = listeners.local_addrs()[0].address;
        let serving = listeners.accept(|accepted| async move {
            let _accepted = accepted;
            std::future::pending::<()>().await;
        });
        let mut clients = Vec::new();
        for _ in 0..=descriptors::SHARE {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let mut last = clients.pop().unwrap();
        assert_eq!(last.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(gate.full(), Some(crate::Full::Descriptors));
        let counters = serving.counters();
        assert_eq!(
            (counters.open, counters.over_limit),
            (descriptors::SHARE, 1)
        );
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn client_that_does_not_read_is_disconnected() {
        let mut config = Config::default();
        config.net.tcp_listeners = vec![ListenAddr::loopback(0)];
        config.net.tcp.unread_timeout_ms = Some(500);
        let listeners = Listeners::bind(&config.amqp_listener()).await.unwrap();
        let address = listeners.local_addrs()[0].address;
        let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
        let _serving = listeners.accept(move |mut accepted| {
            let tell = tell.clone();
            async move {
                let written = accepted.stream.write_all(&vec![0; 64 << 20]).await;
                tell.send(written.is_err()).unwrap();
            }
        });
        let _client = TcpStream::connect(address).await.unwrap();
        let failed = timeout(Duration::from_secs(60), told.recv()).await;
        assert_eq!(failed.unwrap(), Some(true));
    }

    #[test]
    fn pauses_grow_to_a_second_and_no_further() {
        let full = io::Error::from_raw_os_error(24);
        let pauses: Vec<_> = (1..=9).map(|n| pause_after(&full, n).as_millis()).collect();
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 640, 1000, 1000]);
        assert_eq!(pause_after(&full, u32::MAX), PAUSE_MAX);
    }

    #[test]
    fn an_aborted_connection_costs_no_pause_until_it_never_ends() {
        let aborted = io::Error::from(io::ErrorKind::ConnectionAborted);
        assert_eq!(pause_after(&aborted, 1), Duration::ZERO);
        assert_eq!(pause_after(&aborted, 1000), PAUSE_MAX);
    }
}
