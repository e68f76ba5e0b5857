//! The node's implementation of the shovel crate's `Host` trait.

use std::sync::Arc;

use leveret_node::Node;
use leveret_shovel::shovel::Host;
use tokio::io::DuplexStream;
use tokio::runtime::Handle;

/// Gives shovels in-process connections to a node.
pub struct InProcess {
    node: Arc<Node>,
    /// The runtime that serves AMQP connections.
    amqp: Handle,
}

impl InProcess {
    /// Wraps a node. `amqp` is the runtime that serves AMQP connections.
    pub fn new(node: Arc<Node>, amqp: Handle) -> InProcess {
        InProcess { node, amqp }
    }
}

impl Host for InProcess {
    fn dial(&self, trusted: bool) -> DuplexStream {
        crate::server::dial(&self.node, &self.amqp, None, trusted)
    }

    fn verifies_bare_uris(&self) -> bool {
        leveret_node::link_tls::verifies_bare_uris(&self.node)
    }

    fn cluster_name(&self) -> String {
        self.node.cluster_name()
    }

    fn now_ms(&self) -> u64 {
        self.node.now_ms()
    }
}
