//! A node's part in placement: groups with their own members, and learners of the metadata group.
//!
//! The group table is in the metadata; `docs/internals/placement.md` has the design.
//!
//! - `steps` derives from the table what a holder and a group's leader do next. It is pure.
//! - `replicas` starts and stops this node's replicas.
//! - `survivor` continues a group whose majority the operator has forgotten.
//! - `planner` decides which replica moves next. It is pure.
//! - `mover` proposes the planner's changes, and `commands` the operator's.
//! - `target` derives the members of each group, and `voters` the voters of the metadata group.

mod commands;
mod mover;
mod planner;
mod replicas;
mod steps;
mod survivor;
mod target;
mod voters;

use std::sync::Arc;
use std::time::Duration;

use leveret_topology::{PlacementChange, Refusal};
use parking_lot::Mutex;

use self::mover::Mover;
use crate::Base;
use crate::membership::moves::QueueMover;
use crate::recovery::peer_repair::Repair;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::lease::Leases;
use crate::replicas::rpc::PeerRpc;

pub(crate) use self::commands::removal_obstacle;
pub use self::commands::{GrowSelection, ReplicaCommands, ReplicaError};
pub(crate) use self::planner::balanced;
pub use self::planner::{Conditions, Reason};
pub(crate) use self::replicas::{LifecycleError, Replicas};
pub use self::steps::Running;
pub(crate) use self::steps::recreating_command;
pub(crate) use self::steps::settlement;
pub(crate) use self::target::target_members;
pub(crate) use self::voters::metadata_target;

/// How long an operator's change may take to commit.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Changes the group table: for the planner, for an operator, and after the loss of a majority.
pub struct Placement {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    leases: Arc<Leases>,
    repair: Arc<Repair>,
    queue_mover: Arc<QueueMover>,
    mover: Mutex<Mover>,
}

impl Placement {
    #[allow(
        clippy::too_many_arguments,
        reason = "each is a part that this one uses"
    )]
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        leases: Arc<Leases>,
        repair: Arc<Repair>,
        queue_mover: Arc<QueueMover>,
    ) -> Arc<Placement> {
        Arc::new(Placement {
            mover: Mutex::new(Mover::new(base.config.cluster.placement.clone())),
            base,
            groups,
            holders,
            rpc,
            detector,
            leases,
            repair,
            queue_mover,
        })
    }

    /// Commits an operator's change of the group table. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// The table refuses the change, or no majority commits it.
    pub(crate) fn change_placement(&self, change: PlacementChange) -> Result<(), Refusal> {
        if let Some(reason) = self.detector.missing_majority() {
            return Err(Refusal::precondition(reason));
        }
        let outcome = self
            .rpc
            .block_on(self.groups.submit(&change.into(), CHANGE_TIMEOUT));
        let not_running = || Refusal::precondition("this node is not running");
        outcome.ok_or_else(not_running)?.map(drop)
    }
}
