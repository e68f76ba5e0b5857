//! Gives the HTTP API the node's view of calls.

use std::sync::Arc;

use leveret_calls::internal::{Metrics, Summary};
use leveret_management::internal::CallSource;
use leveret_node::internal::Calls;
use leveret_topology::Name;

pub(super) struct NodeCalls(pub Arc<Calls>);

impl CallSource for NodeCalls {
    fn summary(&self, vhost: &str, id: Option<&str>) -> Summary {
        self.0.summary(vhost, id)
    }

    fn metrics(&self) -> Vec<(Name, Metrics)> {
        self.0.metrics()
    }
}
