//! Collects the waits and the publishers of queues, here and from the peers.

use leveret_bytes::QueueId;
use leveret_node::{ActivityReports, Node};
use leveret_stats::QueueActivity;

use super::queries::by_node;
use super::query;

/// This node's part.
pub(crate) fn own(node: &Node) -> ActivityReports<'_> {
    ActivityReports(node.queue_reports())
}

/// The activity of each of these queues on all nodes that answer.
pub(crate) fn of_queues(node: &Node, ids: &[QueueId]) -> Vec<QueueActivity> {
    let parts = by_node(node, &query::QueueActivity(ids.to_vec()));
    let members = node
        .admin()
        .overview()
        .nodes()
        .into_iter()
        .map(|member| member.name);
    let empty = QueueActivity {
        missing_nodes: members.filter(|name| !parts.contains_key(name)).collect(),
        ..QueueActivity::default()
    };
    let mut sums = vec![empty; ids.len()];
    for of_node in parts.into_values() {
        sums.iter_mut()
            .zip(of_node)
            .for_each(|(sum, part)| sum.add(part));
    }
    sums.iter_mut().for_each(QueueActivity::rank);
    sums
}

/// The activity of one queue on all nodes that answer.
pub(crate) fn of_queue(node: &Node, id: QueueId) -> QueueActivity {
    of_queues(node, &[id]).pop().unwrap_or_default()
}
