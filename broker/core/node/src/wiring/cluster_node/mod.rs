//! The wiring of a cluster member. [`ClusterNode`] owns the parts, starts and stops their tasks,
//! and passes the frames of peers to them. The parts hold all state and logic.

#[cfg(test)]
mod fixture;
mod frames;
mod held_frames;
mod inboxes;
mod parts;
mod receiver;
mod requests;
#[cfg(test)]
mod tests;
mod tick;

use std::sync::Arc;

use leveret_bytes::NodeId;

pub use crate::membership::drain::DrainError;
pub use crate::replicas::checkpoints::CheckpointError;
pub use crate::replicas::failure_detector::FailureDetector;
pub use crate::replicas::group_majorities::Majorities;
pub use crate::replicas::groups::{Groups, Holders};
pub use crate::replicas::leadership::Leadership;
pub use crate::replicas::leadership::assignment::Assignment;
pub use crate::replicas::lease::Leases;
pub(crate) use frames::SessionService;
pub(super) use parts::Parts;

/// The cluster runtime: the parts that a cluster member has and a standalone node lacks.
pub struct ClusterNode {
    pub(super) parts: Parts,
}

impl std::fmt::Debug for ClusterNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterNode(node {})", self.id())
    }
}

impl ClusterNode {
    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.parts.groups.id()
    }

    /// Spawns the background tasks that track leaders, peers and membership. Call once all groups
    /// run.
    pub(crate) fn spawn_tasks(self: &Arc<Self>) {
        let parts = &self.parts;
        for at in 0..parts.groups.base_groups().len() {
            leveret_host::spawn(Arc::clone(&parts.roles).follow_role(at));
        }
        parts.groups.spawn_rounds(&parts.base);
        leveret_host::spawn(Arc::clone(&parts.roles).follow_metadata_role());
        let peers = parts.rpc.peers();
        leveret_host::spawn(Arc::clone(&parts.failover).follow_peers(peers.clone()));
        leveret_host::spawn(tick::send_beats(Arc::clone(self)));
        leveret_host::spawn(tick::run(Arc::clone(self), peers.clone()));
        let (upgrade, groups) = (Arc::clone(&parts.upgrade), Arc::clone(&parts.groups));
        leveret_host::spawn(upgrade.follow_versions(groups, peers.clone()));
        leveret_host::spawn(Arc::clone(&parts.degraded).watch_health());
        parts.membership.spawn_tasks(peers);
        leveret_host::spawn(Arc::clone(&parts.queue_mover).run());
        leveret_host::spawn(Arc::clone(&parts.repair).exchange_statuses(peers.clone()));
        leveret_host::spawn(Arc::clone(&parts.repair).fetch_entries());
    }

    /// Records that the local metadata has caught up with the cluster. Only then may this node lead
    /// queue groups.
    pub(crate) fn set_ready(&self) {
        self.parts.groups.set_ready();
        self.parts.repair.review();
        self.parts.directory.changed();
    }

    /// Transfers this node's leaderships, then shuts down the groups and the peer connections.
    pub async fn stop(&self) {
        let parts = &self.parts;
        let _pauses = parts.leadership.resign().await;
        parts.groups.stop().await;
        if parts.base.stop().has_failed() {
            parts.rpc.peers().stop_after_failure().await;
        } else {
            parts.rpc.peers().stop().await;
        }
    }
}
