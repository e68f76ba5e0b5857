//! The one compiled copy of openraft that a node runs.
//!
//! Generic and `async` code is compiled in the crate that polls it, at that crate's optimisation
//! level. This crate boxes the future that starts a group, so it holds the machine code of all
//! the tasks that the group spawns. The profile `dev` can therefore optimise Raft alone, and a
//! change to the node does not compile Raft again. The source of a group is in `leveret-cluster`.

use std::pin::Pin;
use std::sync::Arc;

use leveret_cluster::raft::group::{GroupConfig, StartError};
use leveret_cluster::raft::network::GroupNetwork;
use leveret_cluster::raft::node::{self, NodeGroup};
use leveret_cluster::raft::state_machine::ReplicatedState;
use leveret_cluster::{LogStore, RecoveredGroup};

/// The start of a group.
pub type Starting = Pin<Box<dyn Future<Output = Result<Arc<NodeGroup>, StartError>> + Send>>;

/// Boxes [`node::start_group`]. Inlining would move openraft into the caller's crate.
#[inline(never)]
pub fn start_group(
    config: GroupConfig,
    store: Arc<LogStore>,
    recovered: RecoveredGroup,
    machine: Box<dyn ReplicatedState>,
    network: GroupNetwork,
) -> Starting {
    Box::pin(node::start_group(
        config, store, recovered, machine, network,
    ))
}
