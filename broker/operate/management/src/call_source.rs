//! The interface through which the API reaches the view of calls.

use leveret_calls::internal::{Metrics, Summary};
use leveret_topology::Name;

/// A node's view of calls.
pub trait CallSource: Send + Sync {
    /// The calls of a virtual host on all nodes. `id` is a message id or a request id. Blocks.
    fn summary(&self, vhost: &str, id: Option<&str>) -> Summary;
    /// This node's metrics, by virtual host.
    fn metrics(&self) -> Vec<(Name, Metrics)>;
}
