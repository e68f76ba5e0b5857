//! Relays connections between two nodes whose direct link is broken.
//!
//! ```text
//! dialler ── handshake, then the wanted node, u64 ──▶ third node ── TCP ──▶ wanted node
//!         ◀───────────── what came of it, u8 ────────
//! ```
//!
//! The relay then forwards bytes in both directions, like a router. The two nodes run their usual
//! handshake and any TLS end to end, so higher layers see an ordinary connection. Only members may
//! request a relay, and only to members that the relay knows. Multi-hop routes are not supported.

use std::io;
use std::sync::Arc;

use leveret_bytes::NodeId;
use leveret_host::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::time::timeout;

use super::dial::configure;
use super::open::open;
use super::{Entry, Inner};
use crate::wire::hello::Purpose;
use crate::wire::{ReadHalf, WriteHalf};

/// Maximum connections relayed by one node. Each pair of nodes needs six.
pub(super) const RELAYS_MAX: usize = 256;
/// The size of the copy buffer in each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// The result of a relay request. On the wire: never renumber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum RelayOutcome {
    /// The relay is connected and forwards bytes.
    Reached = 0,
    /// The target refused the connection, so its process has exited.
    Nobody = 1,
    /// The relay cannot reach the target either, or has no free slot.
    NotReached = 2,
}

/// Asks the relay at the other end of the stream to connect to `wanted`.
///
/// # Errors
/// `ConnectionRefused` if the target is not listening. Any other error means that this relay cannot
/// reach it.
pub(super) async fn ask(
    inner: &Inner,
    read: &mut ReadHalf,
    write: &mut WriteHalf,
    wanted: NodeId,
) -> io::Result<()> {
    let asked = async {
        write.write_all(&wanted.to_le_bytes()).await?;
        write.flush().await?;
        read.read_u8().await
    };
    let outcome: u8 = timeout(inner.timing.handshake, asked).await??;
    match outcome {
        _ if outcome == RelayOutcome::Reached as u8 => Ok(()),
        _ if outcome == RelayOutcome::Nobody as u8 => Err(io::ErrorKind::ConnectionRefused.into()),
        _ => Err(io::ErrorKind::HostUnreachable.into()),
    }
}

/// Relays one connection of the peer `from` until either end closes it. A peer that names itself
/// has opened a [reverse connection](super::reverse).
pub(super) async fn serve(
    inner: Arc<Inner>,
    from: Arc<Entry>,
    mut read: ReadHalf,
    mut write: WriteHalf,
) {
    let place = Arc::clone(&inner.relays).try_acquire_owned();
    let served = async {
        let wanted = timeout(inner.timing.handshake, read.read_u64_le()).await??;
        if wanted == from.peer.node.0 {
            from.reverse.accept((read, write));
            return Ok((0, 0));
        }
        let reached = match &place {
            Ok(_) => reach(&inner, NodeId(wanted)).await,
            Err(_) => Err(io::ErrorKind::ResourceBusy.into()),
        };
        let outcome = match &reached {
            Ok(_) => RelayOutcome::Reached,
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => RelayOutcome::Nobody,
            Err(_) => RelayOutcome::NotReached,
        };
        write.write_all(&[outcome as u8]).await?;
        write.flush().await?;
        let mut near = tokio::io::join(read, write);
        copy_bidirectional_with_sizes(&mut near, &mut reached?, BUFFER_BYTES, BUFFER_BYTES).await
    };
    let served: io::Result<_> = served.await;
    tracing::debug!(?served, "a connection of others has ended");
}

async fn reach(inner: &Inner, wanted: NodeId) -> io::Result<TcpStream> {
    let entry = inner.entry(wanted).ok_or(io::ErrorKind::NotFound)?;
    let socket = open(inner, &entry.address()).await??;
    configure(&socket, inner, Purpose::Relay)?;
    Ok(socket)
}
