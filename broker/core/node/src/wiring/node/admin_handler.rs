//! Callbacks through which a node reaches the layers above it.
//!
//! Admin commands and API queries arrive over the connections between nodes, which this crate
//! owns. The binary implements them, and registers a [`AdminHandler`] before it starts the node's
//! cluster runtime.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use leveret_audit::{Origin, Via};
use leveret_cluster::peers::Peers;

use super::query_table::Handler;
use crate::Node;
use crate::replicas::rpc::PeerNetwork;
use crate::replicas::rpc::query::{Binary, Query};

/// Runs a CLI command on a peer, as if it had arrived on the peer's control socket. The command and
/// its answer are the JSON of the control protocol, whose types belong to a higher crate.
pub struct RunCommand(pub Bytes);

impl Query for RunCommand {
    const NAME: &str = "RunCommand";
    type Part = Node;
    type Answer = Bytes;
    type Codec = Binary;

    fn answer(&self, node: &Node) -> Option<Bytes> {
        Some(node.admin_handler.get()?.run_command(node, &self.0)?.into())
    }

    fn encode(&self) -> Option<Bytes> {
        Some(self.0.clone())
    }

    fn decode(bytes: Bytes) -> Option<Self> {
        Some(Self(bytes))
    }
}

/// Executes admin requests. The methods may block, and run on a blocking thread.
pub trait AdminHandler: Send + Sync {
    /// The rows that each higher crate adds to the table of queries.
    fn queries(&self) -> &'static [&'static [Handler]];

    /// Answers a [`RunCommand`]. Returns `None` if the command is malformed or is refused.
    fn run_command(&self, node: &Node, command: &[u8]) -> Option<Vec<u8>>;

    /// Answers a CLI on another machine that has authenticated with the cookie.
    ///
    /// # Errors
    /// The request cannot be decoded.
    fn handle_external(&self, node: &Node, request: &[u8]) -> Result<Vec<u8>, String>;
}

impl Node {
    /// Registers the handler of the node's admin requests. Only the first call has an effect.
    pub fn set_admin_handler(&self, handler: Arc<dyn AdminHandler>) {
        self.admin_handler.get_or_init(|| handler);
    }
}

/// Passes the request of a CLI on another machine to the node's admin handler.
///
/// # Errors
/// The request cannot be decoded, or the node is stopping.
pub async fn handle_external(node: Weak<Node>, request: Bytes) -> Result<Vec<u8>, String> {
    let (name, address) = leveret_cluster::bootstrap::driver::current_caller().unwrap_or_default();
    let origin = Origin::new(Via::Cookie, name, address);
    let answer = leveret_host::spawn_blocking(move || {
        let node = node.upgrade().ok_or("the node is stopping")?;
        let handler = node
            .admin_handler
            .get()
            .ok_or("the node does not accept commands yet")?;
        leveret_audit::act_as(origin, || handler.handle_external(&node, &request))
    });
    answer.await.map_err(|e| e.to_string())?
}

/// The handler of `handle_external` requests, for the listener of a standalone node.
pub fn external_commands(node: &Arc<Node>) -> leveret_cluster::bootstrap::standalone::Commands {
    let node = Arc::downgrade(node);
    Box::new(move |command| Box::pin(handle_external(node.clone(), command)))
}

/// Serves `peers` on the caller's runtime, and their queries with the node's table.
pub(crate) fn peer_network(node: &Arc<Node>, peers: Peers) -> PeerNetwork {
    let node = Arc::downgrade(node);
    PeerNetwork {
        peers,
        runtime: tokio::runtime::Handle::current(),
        on_query: Arc::new(move |query| node.upgrade()?.respond(query)),
    }
}
