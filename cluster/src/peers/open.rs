//! A socket to a host that may have several addresses.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use leveret_host::net::{TcpStream, lookup};
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::Inner;
use crate::name::NodeAddress;

/// Tries a host's addresses in order. Each gets the full timeout, because a firewall may drop
/// packets to only some of them. The resolver has its own timeouts.
pub(super) async fn open(
    inner: &Inner,
    address: &NodeAddress,
) -> Result<io::Result<TcpStream>, Elapsed> {
    match lookup(&address.host, address.port).await {
        Ok(places) => first_of(&places, inner.timing.connect).await,
        Err(error) => Ok(last_known(inner, address).await.ok_or(error)),
    }
}

/// Connects to a host's last working address. After an outage, DNS may recover later than the
/// nodes, or depend on them.
async fn last_known(inner: &Inner, address: &NodeAddress) -> Option<TcpStream> {
    let place = inner.hosts.lock().get(&address.host).copied()?;
    let socket = TcpStream::connect((place, address.port).into());
    timeout(inner.timing.connect, socket).await.ok()?.ok()
}

async fn first_of(
    places: &[SocketAddr],
    within: Duration,
) -> Result<io::Result<TcpStream>, Elapsed> {
    let mut last = None;
    for place in places {
        let tried = timeout(within, TcpStream::connect(*place)).await;
        if matches!(tried, Ok(Ok(_))) {
            return tried;
        }
        // A refusal suggests that the process exited, so report it only if all addresses refuse.
        // The peer may listen only on an unreachable one.
        if last.is_none() || !is_refused(&tried) {
            last = Some(tried);
        }
    }
    last.unwrap_or_else(|| Ok(Err(io::ErrorKind::AddrNotAvailable.into())))
}

fn is_refused(tried: &Result<io::Result<TcpStream>, Elapsed>) -> bool {
    matches!(tried, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn unresponsive_address_falls_through_to_next() {
        let within = Duration::from_millis(100);
        let socket = TcpSocket::new_v4().expect("a socket");
        socket
            .bind(SocketAddr::from(([127, 0, 0, 1], 0)))
            .expect("a port");
        // This listener never accepts, and has a small backlog.
        let full = socket.listen(1).expect("a listener");
        let full_at = full.local_addr().expect("an address");
        let mut waiting = Vec::new();
        while let Ok(connected) = timeout(within, TcpStream::connect(full_at)).await {
            waiting.push(connected.expect("a connection"));
        }
        let there = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let there_at = there.local_addr().expect("an address");
        let opened = first_of(&[full_at, there_at], within).await;
        let socket = opened.expect("in time").expect("a connection");
        assert_eq!(socket.peer_addr().expect("an address"), there_at);
        // Reporting the refusal would make a partitioned peer count as exited.
        drop(there);
        assert!(first_of(&[full_at, there_at], within).await.is_err());
        let gone = first_of(&[there_at, there_at], within).await;
        let error = gone.expect("in time").expect_err("nobody is there");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
