//! Connections from within the process, without a socket: those of shovels and traces, and of who asks the HTTP API.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_amqp::connection::Peer;
use leveret_node::Node;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use super::serve_stream;

/// Bytes on the way, each way.
const PIPE_BYTES: usize = 256 << 10;

/// Opens one. `caller`: the client of the HTTP API that it is for; the broker's own has none. `trusted`: the broker logs in as itself, and needs no
/// password.
pub fn dial(
    node: &Arc<Node>,
    amqp: &Handle,
    caller: Option<SocketAddr>,
    trusted: bool,
) -> DuplexStream {
    let (here, there) = tokio::io::duplex(PIPE_BYTES);
    // Two that are open have never both addresses in common: they are the connection's name.
    let peer = caller.unwrap_or_else(|| node.connections().own_address());
    let local = match caller {
        Some(_) => node.http_listeners().first().map(|(address, _)| *address),
        None => node.listeners().first().map(|(address, _)| *address),
    };
    let peer = Peer {
        peer,
        local: local.unwrap_or(peer),
        tls: false,
        certificate_name: None,
        trusted,
        within: true,
        for_http: caller.is_some(),
    };
    amqp.spawn(serve_stream(Arc::clone(node), there, peer));
    here
}
