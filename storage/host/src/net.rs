//! TCP connections, listeners and name lookups.
//!
//! The types mirror tokio's. A simulated host supplies a [`Network`]; otherwise they use tokio's
//! sockets, at the cost of one branch for each system call.

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::current;

/// A pending [`Network::connect`].
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Socket>>> + Send>>;

/// A simulated network, as one process sees it.
pub trait Network {
    /// Connects. Callers take `ConnectionRefused` as proof that no process listens there.
    fn connect(&self, address: SocketAddr) -> Connecting;
    /// Listens on `address`, whose IP address may be unspecified, until the result is dropped.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Acceptor>>;
    /// Resolves a host name that is not an IP address.
    fn lookup(&self, host: &str) -> io::Result<Vec<IpAddr>>;
}

/// One end of a simulated connection. Dropping it closes the connection.
pub trait Socket: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {
    /// The address of this end.
    fn local_addr(&self) -> SocketAddr;
    /// The address of the other end.
    fn peer_addr(&self) -> SocketAddr;
    /// See [`TcpStream::set_user_timeout`].
    fn set_user_timeout(&self, timeout: Duration);
    /// See [`TcpStream::set_keepalive`].
    fn set_keepalive(&self, interval: Duration);
}

/// A simulated listening socket.
pub trait Acceptor: Debug + Send + Sync {
    /// Takes the next connection.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Box<dyn Socket>>>;
    /// The address that the socket listens on.
    fn local_addr(&self) -> SocketAddr;
}

/// Resolves a host name or an IP address.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    match current().map(|it| it.network().lookup(host)) {
        Some(found) => Ok(found?.into_iter().map(|ip| (ip, port).into()).collect()),
        None => Ok(tokio::net::lookup_host((host, port)).await?.collect()),
    }
}

/// A listening socket.
#[derive(Debug)]
pub enum TcpListener {
    /// A socket of the operating system.
    Os(tokio::net::TcpListener),
    /// A socket of a simulated host.
    Simulated(Box<dyn Acceptor>),
}

impl From<tokio::net::TcpListener> for TcpListener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self::Os(listener)
    }
}

impl TcpListener {
    /// Listens on `address`. `configure` sets the options of an operating system's socket before
    /// it is bound.
    pub fn bind(
        address: SocketAddr,
        backlog: i32,
        configure: impl FnOnce(&socket2::Socket) -> io::Result<()>,
    ) -> io::Result<Self> {
        if let Some(listener) = current().map(|host| host.network().listen(address)) {
            return listener.map(Self::Simulated);
        }
        let domain = socket2::Domain::for_address(address);
        let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None)?;
        configure(&socket)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(backlog)?;
        tokio::net::TcpListener::from_std(socket.into()).map(Self::Os)
    }

    /// Waits for a connection, and returns it with the peer's address. Cancelling loses none.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Os(listener) => listener.accept().await.map(|(it, peer)| (it.into(), peer)),
            Self::Simulated(listener) => {
                let socket = std::future::poll_fn(|cx| listener.poll_accept(cx)).await?;
                let peer = socket.peer_addr();
                Ok((TcpStream::Simulated(socket), peer))
            }
        }
    }

    /// The address that the socket listens on.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(listener) => listener.local_addr(),
            Self::Simulated(listener) => Ok(listener.local_addr()),
        }
    }
}

/// A TCP connection.
#[derive(Debug)]
pub enum TcpStream {
    /// A socket of the operating system.
    Os(tokio::net::TcpStream),
    /// A socket of a simulated host.
    Simulated(Box<dyn Socket>),
}

impl From<tokio::net::TcpStream> for TcpStream {
    fn from(stream: tokio::net::TcpStream) -> Self {
        Self::Os(stream)
    }
}

impl TcpStream {
    /// Connects to an address.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        match current().map(|host| host.network().connect(address)) {
            Some(connecting) => connecting.await.map(Self::Simulated),
            None => tokio::net::TcpStream::connect(address).await.map(Self::Os),
        }
    }

    /// Tries the addresses of `host` in order. Returns the last error if none accepts.
    pub async fn connect_to_host(host: &str, port: u16) -> io::Result<Self> {
        let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
        for address in lookup(host, port).await? {
            match Self::connect(address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// The address of this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(stream) => stream.local_addr(),
            Self::Simulated(socket) => Ok(socket.local_addr()),
        }
    }

    /// The address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(stream) => stream.peer_addr(),
            Self::Simulated(socket) => Ok(socket.peer_addr()),
        }
    }

    /// Makes the connection fail, and discard its unsent bytes, once sent bytes stay
    /// unacknowledged for `timeout` (`TCP_USER_TIMEOUT`).
    pub fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        if let Self::Simulated(socket) = self {
            socket.set_user_timeout(timeout);
        }
        self.configure(|socket| crate::os::set_user_timeout(socket, Some(timeout)))
    }

    /// Sends a TCP keepalive probe every `interval` while the connection is idle. The connection
    /// fails if the peer has rebooted, or answers no probe within the user timeout.
    pub fn set_keepalive(&self, interval: Duration) -> io::Result<()> {
        if let Self::Simulated(socket) = self {
            socket.set_keepalive(interval);
        }
        let keepalive = socket2::TcpKeepalive::new().with_time(interval);
        self.configure(|socket| socket.set_tcp_keepalive(&keepalive.with_interval(interval)))
    }

    /// Sets options of an operating system's socket. A simulated socket has none.
    pub fn configure(
        &self,
        set: impl FnOnce(&socket2::Socket) -> io::Result<()>,
    ) -> io::Result<()> {
        match self {
            Self::Os(stream) => set(&socket2::SockRef::from(stream)),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Returns the operating system's socket. Fails with `Unsupported` for a simulated one.
    pub fn into_os(self) -> io::Result<tokio::net::TcpStream> {
        match self {
            Self::Os(stream) => Ok(stream),
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

macro_rules! delegate {
    ($stream:ident.$method:ident($($argument:ident),*)) => {
        match $stream.get_mut() {
            TcpStream::Os(stream) => Pin::new(stream).$method($($argument),*),
            TcpStream::Simulated(socket) => Pin::new(socket).$method($($argument),*),
        }
    };
}

type Polled<T> = Poll<io::Result<T>>;

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Polled<()> {
        delegate!(self.poll_read(cx, buf))
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        delegate!(self.poll_write(cx, buf))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Polled<usize> {
        delegate!(self.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        delegate!(self.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        delegate!(self.poll_shutdown(cx))
    }
}
