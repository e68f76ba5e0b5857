//! Answers a trace query with the events that this node has recorded.

use std::collections::BTreeMap;

use leveret_trace::timeline::NodeEvents;
use leveret_trace::watch::WatchRequest;
use serde::{Deserialize, Serialize};

use crate::Node;

/// A poll of a node: starts or renews a watch, and fetches new events.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct TracePoll {
    /// The watch to start or renew. Ignored if its duration is 0.
    pub asked: WatchRequest,
    /// The number of the last event already fetched, by node name.
    pub after: BTreeMap<String, u64>,
}

impl TracePoll {
    /// Executes the poll on this node.
    pub fn execute(&self, node: &Node) -> NodeEvents {
        if self.asked.seconds > 0 {
            let id = self.asked.queue.as_deref().and_then(|name| {
                let topology = node.topology();
                topology.queue(&self.asked.vhost, name).map(|q| q.id)
            });
            node.tracing().watch(&self.asked, id, node.now_ms());
        }
        let after = self.after.get(node.name()).copied().unwrap_or(0);
        NodeEvents {
            node: node.name().to_owned(),
            page: node.tracing().page(after),
        }
    }
}
