//! Items for Leveret's own crates. They are not offered to programs, and may change in any release.

use std::pin::Pin;
use std::sync::Arc;

use leveret_cluster::raft::group::{GroupConfig, StartError};
use leveret_cluster::raft::network::GroupNetwork;
use leveret_cluster::raft::node::{self, NodeGroup};
use leveret_cluster::raft::state_machine::Machine;
use leveret_cluster::{LogStore, RecoveredGroup};

/// The start of a group.
pub type Starting = Pin<Box<dyn Future<Output = Result<Arc<NodeGroup>, StartError>> + Send>>;

/// Boxes [`node::start_group_electing`]. Inlining would move openraft into the caller's crate.
#[inline(never)]
pub fn start_group_electing(
    elects: bool,
    config: GroupConfig,
    store: Arc<LogStore>,
    recovered: RecoveredGroup,
    machine: Box<dyn Machine>,
    network: GroupNetwork,
) -> Starting {
    Box::pin(node::start_group_electing(
        elects, config, store, recovered, machine, network,
    ))
}
