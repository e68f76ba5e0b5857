//! The state of this node and of its peers, as the HTTP API, the CLI and `doctor` show it.

pub(crate) mod activity;
pub(crate) mod certificates;
pub(crate) mod queries;
pub(crate) mod query;
pub(crate) mod queues;
pub(crate) mod report;
pub(crate) mod streams;

/// The value of `cluster_formation.target_cluster_size_hint`.
pub(crate) fn target_cluster_size(node: &leveret_node::Node) -> Option<usize> {
    node.config().discovery.target_size?.try_into().ok()
}
