//! The PROXY protocol, versions 1 and 2 (HAProxy's `proxy-protocol.txt`).
//!
//! This module finds the end of a header, and the crate `ppp` parses it. A header is at most 107
//! bytes (version 1) or 16 + 65535 (version 2, of which 232 are kept); nothing after it is read.
//! Checksums and other extensions of version 2 are skipped.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The addresses of the connection that the proxy accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// The client's.
    pub source: SocketAddr,
    /// The proxy's, that the client connected to.
    pub destination: SocketAddr,
}

impl Addresses {
    /// The client's and the local address as the node sees them, if the header came from `proxy`.
    ///
    /// A client on the loopback of another host gets that host's address. It must not count as
    /// local for `loopback_users`.
    pub fn seen_through(self, proxy: IpAddr) -> (SocketAddr, SocketAddr) {
        let mut source = canonical(self.source);
        if source.ip().is_loopback() && !proxy.is_loopback() {
            source.set_ip(proxy);
        }
        (source, canonical(self.destination))
    }
}

/// An IPv4 client of a listener for both families has its IPv4 address, as in RabbitMQ.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// The connection does not begin with a PROXY header.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The bytes are not a header, with the reason.
    #[error("malformed PROXY header: {0}")]
    Malformed(String),
    /// The connection ended in it.
    #[error("no PROXY header: {0}")]
    Io(#[from] io::Error),
}

fn malformed(reason: impl ToString) -> ProxyError {
    // One error of `ppp` quotes a line end, which would split a line of the log.
    ProxyError::Malformed(reason.to_string().replace("\r\n", "CR LF"))
}

/// Longest header of version 1, its line end included.
const V1_BYTES_MAX: usize = 107;
/// The signature of a version 2 header.
pub const V2_SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// The bytes of a version 2 header up to the end of its length field.
const V2_FIXED_BYTES: usize = 16;
/// The longest addresses of a version 2 header: two paths of Unix sockets.
const V2_ADDRESS_BYTES_MAX: u16 = 216;
/// The byte after the signature in a header of the proxy's own connection.
const V2_LOCAL: u8 = 0x20;

/// Reads the header that `stream` begins with, and not a byte more. `None` is a connection of the proxy
/// itself, or of a family that has no IP address: the socket's own addresses hold.
///
/// Unlimited in time; the caller limits it. Not cancel safe.
///
/// # Errors
/// [`ProxyError`]; the connection is of no use then.
pub async fn read_header(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<Addresses>, ProxyError> {
    // No header of either version is shorter.
    let mut start = [0; 12];
    stream.read_exact(&mut start).await?;
    match start {
        V2_SIGNATURE => read_v2(stream).await,
        [b'P', b'R', b'O', b'X', b'Y', b' ', ..] => read_v1(start, stream).await,
        _ => Err(malformed("the signature is not that of version 1 or 2")),
    }
}

async fn read_v1(
    start: [u8; 12],
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<Addresses>, ProxyError> {
    let mut line = start.to_vec();
    // A byte at a time: the header has no length, and what follows it is not ours.
    while !line.ends_with(b"\n") {
        if line.len() >= V1_BYTES_MAX {
            return Err(malformed("longer than 107 bytes"));
        }
        line.push(stream.read_u8().await?);
    }
    // `ppp` also takes a space for the CR, and a sign before a port.
    if !line.ends_with(b"\r\n") {
        return Err(malformed("the line does not end with CR LF"));
    }
    let header = v1::Header::try_from(line.as_slice()).map_err(malformed)?;
    match header.addresses {
        v1::Addresses::Unknown => Ok(None),
        _ if line.contains(&b'+') => Err(malformed("not a port")),
        v1::Addresses::Tcp4(addresses) => Ok(Some(of_ipv4(addresses))),
        v1::Addresses::Tcp6(addresses) => Ok(Some(of_ipv6(addresses))),
    }
}

async fn read_v2(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<Addresses>, ProxyError> {
    let command = stream.read_u8().await?;
    let family = stream.read_u8().await?;
    let length = stream.read_u16().await?;
    // `ppp` gets a header that ends after the longest addresses, so a client that has not logged in
    // cannot make the node buffer 64 KiB of extensions.
    let kept = length.min(V2_ADDRESS_BYTES_MAX);
    let mut bytes = V2_SIGNATURE.to_vec();
    bytes.extend([command, family]);
    bytes.extend(kept.to_be_bytes());
    bytes.resize(V2_FIXED_BYTES + usize::from(kept), 0);
    stream.read_exact(&mut bytes[V2_FIXED_BYTES..]).await?;
    let mut left = usize::from(length - kept);
    let mut skipped = [0; 256];
    while left > 0 {
        let part = left.min(skipped.len());
        stream.read_exact(&mut skipped[..part]).await?;
        left -= part;
    }
    // The specification says to ignore the family of such a header, which `ppp` checks.
    if command == V2_LOCAL {
        return Ok(None);
    }
    let header = v2::Header::try_from(bytes.as_slice()).map_err(malformed)?;
    Ok(match (header.protocol, header.addresses) {
        (v2::Protocol::Stream, v2::Addresses::IPv4(addresses)) => Some(of_ipv4(addresses)),
        (v2::Protocol::Stream, v2::Addresses::IPv6(addresses)) => Some(of_ipv6(addresses)),
        _ => None,
    })
}

fn of_ipv4(addresses: v1::IPv4) -> Addresses {
    Addresses {
        source: (addresses.source_address, addresses.source_port).into(),
        destination: (addresses.destination_address, addresses.destination_port).into(),
    }
}

fn of_ipv6(addresses: v1::IPv6) -> Addresses {
    Addresses {
        source: (addresses.source_address, addresses.source_port).into(),
        destination: (addresses.destination_address, addresses.destination_port).into(),
    }
}

#[cfg(test)]
mod tests;
