//! The PROXY header on a plain AMQP listener that does not require one.
//!
//! The packaged HAProxy configuration sends a header, and other clients of the same port do not. A
//! header from a network in `leveret.proxy_protocol.trusted` gives the connection its addresses.
//! Any other header is skipped, and the socket's addresses hold, but the client is not local.

use std::sync::atomic::{AtomicBool, Ordering};

use leveret_config::NetConfig;
use leveret_net::Locality;
use leveret_net::proxy::{self, ProxyError, V2_SIGNATURE};
use leveret_node::session::Peer;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Whether the first eight bytes of a connection are those of an optional PROXY header.
pub(super) fn has_begun(start: &[u8], peer: &Peer, net: &NetConfig) -> bool {
    let has_signature = start.starts_with(b"PROXY ") || V2_SIGNATURE.starts_with(start);
    has_signature && !peer.tls && !net.proxy_protocol
}

/// Reads the rest of the header that begins with `start`.
pub(super) async fn read(
    start: &[u8],
    stream: &mut (impl AsyncRead + Unpin),
    peer: &mut Peer,
    net: &NetConfig,
) -> Result<(), ProxyError> {
    /// A proxy opens many connections, and the operator needs one line.
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    let header = proxy::read_header(&mut start.chain(stream)).await?;
    let proxy = peer.peer.ip();
    peer.locality = Locality::behind_proxy(proxy, header, net);
    if !net
        .proxy_trusted
        .iter()
        .any(|network| network.contains(proxy))
    {
        if !HAS_WARNED.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %proxy,
                "ignoring the PROXY headers of an untrusted address; its clients appear with that \
                 address. If it is your proxy, add it to leveret.proxy_protocol.trusted"
            );
        }
    } else if let Some(addresses) = header {
        (peer.peer, peer.local) = addresses.seen_through(proxy);
    }
    Ok(())
}
