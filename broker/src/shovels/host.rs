//! The node's implementation of the shovel crate's `Host` trait.

use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_node::{Node, QueueCensus};
use leveret_shovel::shovel::{Backlog, Host};
use leveret_topology::{Command, QueueType, ShovelId};
use serde_json::Value;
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

impl InProcess {
    /// A static shovel has no virtual host. Every node runs its own, with its own position.
    fn shovel_id(&self, vhost: &str, name: &str) -> ShovelId {
        if vhost.is_empty() {
            ShovelId::new(vhost, &format!("{name} {}", self.node.name()))
        } else {
            ShovelId::new(vhost, name)
        }
    }
}

impl Host for InProcess {
    fn position(&self, vhost: &str, name: &str) -> Option<Value> {
        let id = self.shovel_id(vhost, name);
        self.node.topology().shovel_position(&id).cloned()
    }

    fn store_position(&self, vhost: &str, name: &str, value: Value) -> bool {
        let set = Command::SetShovelPosition(self.shovel_id(vhost, name), value);
        self.node.metadata().submit_and_wait(&set).is_ok()
    }

    fn backlog(&self, vhost: &str, queue: &str) -> Result<Backlog, String> {
        let Some(queue) = self.node.topology().queue(vhost, queue).cloned() else {
            return Ok(Backlog::default());
        };
        let census = QueueCensus::among(self.node.queue_reports(), std::iter::once(&*queue));
        let counts = census.of(&queue).ok_or("the queue has no leader")?;
        Ok(Backlog {
            ready: counts.view.depth.ready,
            may_have_held: counts.view.depth.unacked + counts.retrying > 0,
        })
    }

    fn stream_id(&self, vhost: &str, queue: &str) -> Option<QueueId> {
        let topology = self.node.topology();
        let queue = topology.queue(vhost, queue)?;
        (queue.kind == QueueType::Stream).then_some(queue.id)
    }

    fn stream_end(&self, id: QueueId) -> Result<Option<i64>, String> {
        let stream = self.node.topology().queue_by_id(id).cloned();
        let stream = stream.ok_or("the stream was deleted")?;
        let end = self.node.messages().stream_end(&stream);
        end.map(Some).map_err(|refusal| refusal.text)
    }

    fn dial(&self, trusted: bool) -> DuplexStream {
        leveret_transport::dial(&self.node, &self.amqp, None, trusted)
    }

    fn cluster_name(&self) -> String {
        self.node.base().cluster_name()
    }

    fn now_ms(&self) -> u64 {
        leveret_node::wall_ms()
    }
}
