//! The bytes that a load balancer may send before a client's own: a PROXY header that the listener
//! does not require, or the request of a health check.
//!
//! One port serves proxied and direct clients, so these functions peek before they read. A header
//! from a network in `leveret.proxy_protocol.trusted` gives the connection its addresses. Any other
//! header is skipped, and the socket's addresses hold, but the client is not local.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_config::NetConfig;
use leveret_host::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};

use crate::locality::Locality;
use crate::proxy::{self, Addresses, ProxyError, V2_SIGNATURE};

/// The first bytes of a PROXY header of each version.
pub(crate) const PROXY_SIGNATURES: [&[u8]; 2] = [b"PROXY ", &V2_SIGNATURE];
/// The most bytes that decide whether a preface has begun.
const PEEK_BYTES_MAX: usize = V2_SIGNATURE.len();
/// The poll interval while only a part of a signature has arrived. The socket is readable then, so
/// it reports no further bytes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where a connection comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The client's address: the PROXY header's, or the socket's.
    pub peer: SocketAddr,
    /// The address that the client connected to, likewise.
    pub local: SocketAddr,
    /// Whether the client is local, as far as the socket and its PROXY header show.
    pub locality: Locality,
    /// The socket is a Unix socket, so it has no addresses and no options of TCP.
    pub is_unix: bool,
}

impl Origin {
    /// Applies a header that the socket's other end has sent, and that the listener believes.
    pub(crate) fn believe(&mut self, header: Option<Addresses>, net: &NetConfig) {
        let proxy = self.peer.ip();
        self.locality = Locality::behind_proxy(proxy, header, net);
        if let Some(addresses) = header {
            (self.peer, self.local) = addresses.seen_through(proxy);
        }
    }

    /// Reads the PROXY header of `socket`, if it begins with one. Waits for the client's first
    /// bytes, so the caller limits the time. Not cancel safe.
    ///
    /// # Errors
    /// The header is malformed, or the connection has failed.
    pub async fn read_optional_header(
        &mut self,
        socket: &mut TcpStream,
        net: &NetConfig,
    ) -> Result<(), ProxyError> {
        /// A proxy opens many connections, and the operator needs one line.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        if !begins_with(socket, &PROXY_SIGNATURES).await? {
            return Ok(());
        }
        let header = proxy::read_header(socket).await?;
        let proxy = self.peer.ip();
        let mut trusted = net.proxy_trusted.iter();
        if trusted.any(|network| network.contains(proxy)) {
            self.believe(header, net);
            return Ok(());
        }
        self.locality = Locality::Proxied;
        if !HAS_WARNED.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %proxy,
                "ignoring the PROXY headers of an untrusted address; its clients appear with that \
                 address. If it is your proxy, add it to leveret.proxy_protocol.trusted, or set \
                 listeners.unix.proxy_protocol for a Unix socket"
            );
        }
        Ok(())
    }
}

/// A load balancer's health check, which a TLS listener answers without a handshake.
///
/// The balancer then needs no certificate, and its checks neither count as failed handshakes nor
/// hide those of clients.
#[derive(Debug, Clone, Copy)]
pub struct HealthCheck {
    /// The balancer's request, which no TLS record begins with.
    pub request: [u8; 8],
    /// The listener's answer.
    pub answer: [u8; 8],
    /// Follows the answer while the listener is at its limit on connections.
    pub full_suffix: &'static [u8],
}

impl HealthCheck {
    /// Answers the request, and returns `true`, if `socket` begins with it. The caller limits the
    /// time.
    pub(crate) async fn serve(mut self, socket: &mut TcpStream) -> io::Result<bool> {
        if !begins_with(socket, &[&self.request]).await? {
            return Ok(false);
        }
        // Closing a socket with unread bytes would reset the connection.
        socket.read_exact(&mut self.request).await?;
        socket.write_all(&self.answer).await?;
        Ok(true)
    }
}

/// Answers HAProxy's `option ssl-hello-chk`, and returns `true`, if `socket` begins with it. That
/// check sends a fixed hello of SSL 3, and passes on an alert. The caller limits the time.
pub(crate) async fn serve_hello_check(socket: &mut TcpStream) -> io::Result<bool> {
    const HELLO_START: &[u8] = b"\x16\x03\x00\x00\x79\x01\x00\x00\x75\x03\x00";
    /// The record's header, and the length that it states.
    const HELLO_BYTES: usize = 5 + 0x79;
    const HANDSHAKE_FAILURE: &[u8] = b"\x15\x03\x00\x00\x02\x02\x28";
    if !begins_with(socket, &[HELLO_START]).await? {
        return Ok(false);
    }
    socket.read_exact(&mut [0; HELLO_BYTES]).await?;
    socket.write_all(HANDSHAKE_FAILURE).await?;
    Ok(true)
}

/// Whether the unread bytes of `socket` begin with one of the `signatures`. Reads none of them.
async fn begins_with(socket: &TcpStream, signatures: &[&[u8]]) -> io::Result<bool> {
    // The simulation has no load balancer.
    let TcpStream::Os(socket) = socket else {
        return Ok(false);
    };
    let mut buffer = [0; PEEK_BYTES_MAX];
    loop {
        let has_ended = socket.ready(Interest::READABLE).await?.is_read_closed();
        let length = socket.peek(&mut buffer).await?;
        let start = &buffer[..length];
        let is_complete = |signature: &&[u8]| start.starts_with(signature);
        let has_begun = |signature: &&[u8]| signature.starts_with(start);
        if signatures.iter().any(is_complete) {
            return Ok(true);
        }
        if has_ended || start.is_empty() || !signatures.iter().any(has_begun) {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
