//! In-process AMQP connections without a socket, for shovels, traces and HTTP API requests.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_net::Locality;
use leveret_node::Node;
use leveret_node::session::Peer;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

use super::serve_stream;

/// Buffer size of the pipe in each direction.
const PIPE_BYTES: usize = 256 << 10;

/// Opens an in-process connection.
///
/// `caller` is the HTTP client on whose behalf it is opened, or `None` for the broker's own. A
/// `trusted` connection logs in as the broker and needs no password.
pub fn dial(
    node: &Arc<Node>,
    amqp: &Handle,
    caller: Option<SocketAddr>,
    trusted: bool,
) -> DuplexStream {
    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    // The address pair is the connection's name, so it must be unique among open connections.
    let peer = caller.unwrap_or_else(|| node.connections().in_process_address());
    let local = match caller {
        Some(_) => node
            .admin()
            .addresses()
            .http_listeners()
            .first()
            .map(|(address, _)| *address),
        None => node
            .admin()
            .addresses()
            .listeners()
            .first()
            .map(|(address, _)| *address),
    };
    let peer = Peer {
        peer,
        local: local.unwrap_or(peer),
        // The HTTP API has already checked the locality of its caller.
        locality: Locality::Local,
        tls: false,
        certificate_name: None,
        trusted,
        within: true,
        for_http: caller.is_some(),
    };
    leveret_host::spawn_on(amqp, serve_stream(Arc::clone(node), server, peer));
    client
}
