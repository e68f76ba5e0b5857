//! This node's replicas of queue groups.
//!
//! `placed` follows the group table, and `recreate` the generations of transient groups. Both start
//! and stop Raft instances through `lifecycle`.

mod lifecycle;
mod placed;
mod recreate;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use leveret_bytes::GroupId;
use leveret_storage::checkpoint::CheckpointError;
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::Base;
use crate::recovery::local_damage::Damage;
use crate::recovery::peer_repair::Repair;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::leadership::Roles;
use crate::replicas::rpc::PeerRpc;

/// Why this node's replica of a group did not start or stop.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LifecycleError {
    #[error("the queue group does not exist")]
    NoSuchGroup,
    #[error("cannot continue from this replica: {0}")]
    Inherit(std::io::Error),
    #[error("cannot delete the replica's checkpoint: {0}")]
    Delete(CheckpointError),
    #[error("the tasks of its replica did not stop. Restart this node")]
    StillRunning,
    #[error(transparent)]
    Raft(#[from] leveret_cluster::raft::group::StartError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Starts, stops and recreates this node's replicas.
pub(crate) struct Replicas {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    directory: Arc<Directory>,
    rpc: Arc<PeerRpc>,
    roles: Arc<Roles>,
    repair: Arc<Repair>,
    damage: Arc<Damage>,
    /// Placed groups with a step in flight.
    busy: Mutex<BTreeSet<GroupId>>,
    /// When this node last proposed to recreate each group.
    proposed: Mutex<LiteMap<GroupId, Instant>>,
    /// Base groups that are switching to their next generation.
    switching: Mutex<BTreeSet<GroupId>>,
}

impl Replicas {
    #[expect(clippy::too_many_arguments, reason = "one for each lower part")]
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        directory: Arc<Directory>,
        rpc: Arc<PeerRpc>,
        roles: Arc<Roles>,
        repair: Arc<Repair>,
        damage: Arc<Damage>,
    ) -> Arc<Replicas> {
        Arc::new(Replicas {
            busy: Default::default(),
            proposed: Default::default(),
            switching: Default::default(),
            base,
            groups,
            holders,
            directory,
            rpc,
            roles,
            repair,
            damage,
        })
    }

    /// Stops the node after a failed change of a replica, and never returns. The caller thus keeps
    /// the group busy and reclaim held. Otherwise the stopping node could replace the stored replica
    /// with an empty one, or free its records.
    async fn halt(&self, group: GroupId, reason: LifecycleError) {
        self.base
            .stop()
            .request(&format!("group {group}: {reason}"));
        std::future::pending().await
    }
}
