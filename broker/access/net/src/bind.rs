//! Listening sockets and the options of all sockets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use leveret_config::{ListenAddr, ListenHost, TcpOptions};
use leveret_host::net::{TcpListener, TcpStream, lookup};

/// An address could not be listened on.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}{}", advice(.address, .source))]
pub struct BindError {
    /// The address as it was configured.
    pub address: String,
    /// The operating system's error.
    pub source: io::Error,
}

/// The action to append to a [`BindError`].
fn advice(address: &str, error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse if address.contains('/') => {
            ". Stop the program that has the socket, or configure another"
        }
        io::ErrorKind::AddrInUse => ". Stop the program that has the port, or configure another",
        io::ErrorKind::AddrNotAvailable => ". Configure an address of this host",
        _ => "",
    }
}

/// Listens on `address`: on each address of a name, on every interface for a port alone or `::`.
///
/// # Errors
/// [`BindError`].
pub async fn listen(
    address: &ListenAddr,
    options: &TcpOptions,
) -> Result<Vec<TcpListener>, BindError> {
    let port = address.port;
    let bound = match &address.host {
        ListenHost::All | ListenHost::Ip(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) => {
            bind_all(port, options).map(|socket| vec![socket])
        }
        ListenHost::Ip(ip) => bind_one(SocketAddr::new(*ip, port), options).map(|s| vec![s]),
        ListenHost::Name(name) => bind_name(name, port, options).await,
    };
    bound.map_err(|source| BindError {
        address: address.to_string(),
        source,
    })
}

/// One socket for IPv6 and IPv4, or, on a machine without IPv6, for IPv4.
fn bind_all(port: u16, options: &TcpOptions) -> io::Result<TcpListener> {
    let both = bind_one(
        SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port),
        options,
    );
    match both {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => bind_one(
            SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port),
            options,
        ),
        bound => bound,
    }
}

async fn bind_name(name: &str, port: u16, options: &TcpOptions) -> io::Result<Vec<TcpListener>> {
    let addresses = lookup(name, port).await?.into_iter();
    let sockets: Vec<_> = addresses
        .map(|address| bind_one(address, options))
        .collect::<io::Result<_>>()?;
    if sockets.is_empty() {
        Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the name has no address",
        ))
    } else {
        Ok(sockets)
    }
}

fn bind_one(address: SocketAddr, options: &TcpOptions) -> io::Result<TcpListener> {
    let backlog = i32::try_from(options.backlog).unwrap_or(i32::MAX);
    TcpListener::bind(address, backlog, |socket| {
        if address.is_ipv6() {
            socket.set_only_v6(!address.ip().is_unspecified())?;
        }
        socket.set_reuse_address(true)?;
        // Accepted sockets inherit the buffers; the window scale is fixed before `accept` returns.
        if let Some(bytes) = options.send_buffer_bytes {
            socket.set_send_buffer_size(usize::try_from(bytes).unwrap_or(usize::MAX))?;
        }
        if let Some(bytes) = options.receive_buffer_bytes {
            socket.set_recv_buffer_size(usize::try_from(bytes).unwrap_or(usize::MAX))?;
        }
        Ok(())
    })
}

/// Sets the options of an accepted socket.
pub(crate) fn set_options(stream: &TcpStream, options: &TcpOptions) -> io::Result<()> {
    stream.configure(|socket| socket.set_tcp_nodelay(options.nodelay))?;
    if let Some(ms) = options.unread_timeout_ms {
        stream.set_user_timeout(std::time::Duration::from_millis(ms))?;
    }
    if options.keepalive {
        stream.configure(|socket| socket.set_keepalive(true))
    } else {
        Ok(())
    }
}
