//! The addresses and the socket options of listeners.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use crate::TlsConfig;
use crate::macros::settings;

settings! {
    /// Sockets.
    struct NetConfig {
        /// Plain listeners.
        pub tcp_listeners: Vec<ListenAddr> = vec![ListenAddr::loopback(5672)],
        /// TLS listeners.
        pub tls_listeners: Vec<ListenAddr>,
        /// The Unix socket.
        pub unix: UnixSocket,
        /// From the accepted (and, with TLS, encrypted) socket to `connection.open-ok`, in
        /// milliseconds; `None` is unlimited.
        pub handshake_timeout_ms: Option<u64> = Some(10_000),
        /// The whole of the TLS handshake, in milliseconds. A PROXY header has the same time.
        pub tls_handshake_timeout_ms: u64 = 5_000,
        /// Connections open at once on this node; `None` is unlimited.
        pub connection_max: Option<u64>,
        /// Every connection begins with a PROXY protocol header (version 1 or 2).
        pub proxy_protocol: bool,
        /// Networks that may send PROXY headers; others are disconnected. Empty trusts all
        /// networks.
        pub proxy_trusted: Vec<Network>,
        /// Options of the listening and accepted sockets.
        pub tcp: TcpOptions,
    }

    /// A listener in the file system.
    #[derive(Eq)]
    struct UnixSocket {
        /// The socket's file; `None` if the service has no such listener.
        pub path: Option<PathBuf>,
        /// The file's permissions.
        pub mode: u32 = 0o600,
        /// Every connection begins with a PROXY header.
        pub proxy_protocol: bool,
    }

    /// TCP options.
    #[derive(Eq)]
    struct TcpOptions {
        /// Connections that wait to be accepted.
        pub backlog: u32 = 128,
        /// TCP_NODELAY.
        pub nodelay: bool = true,
        /// SO_KEEPALIVE.
        pub keepalive: bool,
        /// SO_SNDBUF in bytes; `None` leaves the system's.
        pub send_buffer_bytes: Option<u32>,
        /// SO_RCVBUF in bytes; `None` leaves the system's.
        pub receive_buffer_bytes: Option<u32>,
        /// Send timeout in milliseconds (TCP_USER_TIMEOUT). It has no key; HTTP listeners set it.
        pub unread_timeout_ms: Option<u64>,
    }
}

/// The settings of one protocol's listeners.
#[derive(Debug, Clone, PartialEq)]
pub struct ListenerSettings {
    /// The addresses and the socket options.
    pub net: NetConfig,
    /// The certificates and the limits of TLS.
    pub tls: TlsConfig,
}

/// An address to listen on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenAddr {
    /// The interface.
    pub host: ListenHost,
    /// The port; 0 takes any free one.
    pub port: u16,
}

/// The interface of a [`ListenAddr`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenHost {
    /// A port was given alone: every interface, IPv6 and IPv4.
    All,
    /// One address.
    Ip(IpAddr),
    /// A name, resolved when the socket is bound.
    Name(String),
}

impl ListenAddr {
    /// An address of the loopback interface.
    pub fn loopback(port: u16) -> Self {
        Self {
            host: ListenHost::Ip(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            port,
        }
    }
}

impl std::fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.host {
            ListenHost::All => write!(f, "{}", self.port),
            ListenHost::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]:{}", self.port),
            ListenHost::Ip(ip) => write!(f, "{ip}:{}", self.port),
            ListenHost::Name(name) => write!(f, "{name}:{}", self.port),
        }
    }
}

/// An IP network, `address/prefix`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    /// Any address of the network.
    pub address: IpAddr,
    /// Leading bits that count: at most 32 or 128.
    pub prefix: u8,
}

impl Network {
    /// Whether `ip` is in the network. An IPv4 address mapped into IPv6 counts as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let bits = |ip: IpAddr| match ip.to_canonical() {
            IpAddr::V4(v4) => (u128::from(v4.to_bits()) << 96, 32),
            IpAddr::V6(v6) => (v6.to_bits(), 128),
        };
        let ((network, width), (address, address_width)) = (bits(self.address), bits(ip));
        let ignored = 128 - u32::from(self.prefix).min(width);
        width == address_width && (network ^ address).checked_shr(ignored).unwrap_or(0) == 0
    }
}
