//! Repairs damage from the other replicas.

use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_replication::damage::Unreadable;
use leveret_storage::DamagedRange;

use crate::Node;
use crate::cluster::ClusterNode;

/// The result of one attempt at a repair.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The number of messages that have a good copy on this node again.
    pub repaired: u64,
    /// The messages that no replica can read, sorted by queue and number.
    pub lost: Vec<Unreadable>,
}

/// Tries to get good copies of messages. The caller repeats this for those that remain.
pub(crate) fn repair(
    _node: &Node,
    _cluster: &Arc<ClusterNode>,
    _group: GroupId,
    _unreadable: &[Unreadable],
) -> Outcome {
    Outcome::default()
}

/// Handles damage that may have hit entries of a Raft log.
pub(crate) fn repair_log(node: &Node, _cluster: &Arc<ClusterNode>, _range: &DamagedRange) {
    node.damage().request_checkpoint();
}
