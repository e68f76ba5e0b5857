//! A node's part in placement: groups with their own members, and learners of the metadata group.
//!
//! The group table is in the metadata; `docs/internals/placement.md` has the design.
//!
//! - `steps` derives from the table what a holder and a group's leader do next. It is pure.
//! - `replicas` starts and stops this node's replicas.
//! - `survivor` continues a group whose majority the operator has forgotten.
//! - `planner` decides which replica moves next. It is pure.
//! - `mover` proposes the planner's changes, and `commands` the operator's.
//! - `voters` chooses the voters of the metadata group.
//! - `prefer` names a group that this node leads in its clients' declares.

mod commands;
mod lifecycle;
mod mover;
mod planner;
mod recreate;
mod replicas;
mod steps;
mod survivor;
mod voters;

use std::time::Duration;

use leveret_cluster::version::V4;
use leveret_topology::{PlacementChange, Refusal};

use crate::cluster::ClusterNode;

pub(crate) use self::commands::removal_obstacle;
pub use self::commands::{GrowSelection, ReplicaError};
pub(crate) use self::mover::Mover;
pub use self::planner::{Conditions, Move, Reason, next_move};
pub(crate) use self::replicas::LocalReplicas;
pub(crate) use self::steps::placed_target;
pub use self::steps::{ReplicaStep, Running, recreation, replica_step, settlement};
pub use self::voters::{MetadataTarget, metadata_target};
pub use crate::groups::member_ids::METADATA_VOTERS_MAX;

/// How long an operator's change may take to commit.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

impl ClusterNode {
    /// Commits an operator's change of the group table. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// The cluster version is too low, the table refuses the change, or no majority commits it.
    pub fn change_placement(&self, change: PlacementChange) -> Result<(), Refusal> {
        let (Some(node), Some(runtime)) = (self.node(), self.runtime()) else {
            return Err(Refusal::precondition("this node is not running"));
        };
        node.require_version(V4, "placing replicas")?;
        if let Some(reason) = self.missing_majority() {
            return Err(Refusal::precondition(reason));
        }
        let outcome = leveret_host::block_on(runtime, self.propose(&change.into(), CHANGE_TIMEOUT));
        outcome.map(drop)
    }
}
