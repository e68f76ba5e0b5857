//! The wiring of a cluster member. [`ClusterNode`] owns the parts, starts and stops their tasks,
//! and passes the frames of peers to them. The parts hold all state and logic.

mod frames;
mod held_frames;
mod inboxes;
mod parts;
mod receiver;
mod requests;
#[cfg(test)]
mod tests;
mod tick;

use std::sync::{Arc, OnceLock};

use leveret_queue::SessionId;
use leveret_replication::BodyStore;

use crate::queues::transport::ClusterTransport;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::generations::Generations;

pub use crate::membership::drain::{DrainError, Drainer};
pub use crate::replicas::checkpoints::{CheckpointError, Checkpoints};
pub use crate::replicas::failure_detector::FailureDetector;
pub use crate::replicas::group_majorities::Majorities;
pub use crate::replicas::groups::{Groups, Holders, Mirrored};
pub use crate::replicas::leadership::assignment::Assignment;
pub use crate::replicas::leadership::{Leadership, RebalanceError};
pub use crate::replicas::lease::Leases;
pub use crate::replicas::mirror_check::MirrorCheck;
pub use crate::replicas::rpc::PeerRpc;
pub use frames::SessionService;
pub(super) use parts::Parts;

/// The cluster runtime: the parts that a cluster member has and a standalone node lacks.
///
/// A new runtime has only its groups and its directory. `Node::adopt` builds the other parts, and
/// their accessors panic before that.
pub struct ClusterNode {
    /// Log epochs and group generations of the transient groups.
    pub generations: Generations,
    groups: Arc<Groups>,
    directory: Arc<Directory>,
    pub(super) transport: Arc<ClusterTransport>,
    /// Empty until a node adopts this runtime.
    pub(super) parts: OnceLock<Parts>,
}

impl std::fmt::Debug for ClusterNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterNode(node {})", self.id())
    }
}

impl ClusterNode {
    /// Creates the groups of the process `session`, with `groups_per_class` queue groups in each
    /// durability class. `Node::adopt` builds the other parts.
    pub(crate) fn with_groups(
        session: SessionId,
        groups_per_class: u32,
        bodies: &Arc<BodyStore>,
        generations: Generations,
        directory: Directory,
    ) -> Arc<ClusterNode> {
        let transport = Arc::new(ClusterTransport::default());
        let carrier = transport.clone();
        Arc::new(ClusterNode {
            groups: Groups::new(
                session,
                groups_per_class,
                bodies,
                carrier,
                generations.clone(),
            ),
            generations,
            directory: Arc::new(directory),
            transport,
            parts: OnceLock::new(),
        })
    }

    /// The runtime of node 1 in its fifth boot, without peers and without running Raft groups.
    #[cfg(test)]
    pub(crate) fn for_test(groups_per_class: u32, bodies: &Arc<BodyStore>) -> Arc<ClusterNode> {
        let session = SessionId {
            node: 1,
            incarnation: 5,
        };
        let (generations, directory) = Default::default();
        ClusterNode::with_groups(session, groups_per_class, bodies, generations, directory)
    }

    /// This node's id.
    pub fn id(&self) -> u64 {
        self.groups.id()
    }

    /// Spawns the background tasks that track leaders, peers and membership. Call once all groups
    /// run.
    pub fn spawn_tasks(self: &Arc<Self>) {
        let Some(parts) = self.attached() else { return };
        for at in 0..self.groups.base_groups().len() {
            leveret_host::spawn(Arc::clone(&parts.roles).follow_role(at));
        }
        self.groups.spawn_rounds(&parts.base);
        leveret_host::spawn(Arc::clone(&parts.roles).follow_metadata_role());
        let Some(peers) = parts.rpc.peers() else {
            return;
        };
        leveret_host::spawn(Arc::clone(&parts.failover).follow_peers(peers.clone()));
        leveret_host::spawn(tick::send_beats(Arc::clone(self)));
        leveret_host::spawn(tick::run(Arc::clone(self), peers.clone()));
        let (upgrade, groups) = (Arc::clone(&parts.upgrade), Arc::clone(&self.groups));
        leveret_host::spawn(upgrade.follow_versions(groups, peers.clone()));
        leveret_host::spawn(Arc::clone(&parts.degraded).watch_health());
        parts.membership.spawn_tasks(peers);
        leveret_host::spawn(Arc::clone(&parts.queue_mover).run());
        leveret_host::spawn(Arc::clone(&parts.repair).exchange_statuses(peers.clone()));
        leveret_host::spawn(Arc::clone(&parts.repair).fetch_entries());
    }

    /// Records that the local metadata has caught up with the cluster. Only then may this node lead
    /// queue groups.
    pub fn set_ready(&self) {
        self.groups.set_ready();
        if let Some(parts) = self.attached() {
            parts.repair.review();
        }
        self.directory.changed();
    }

    /// Transfers this node's leaderships, then shuts down the groups and the peer connections.
    pub async fn stop(&self) {
        let Some(parts) = self.attached() else {
            return self.groups.stop().await;
        };
        let _pauses = parts.leadership.resign().await;
        self.groups.stop().await;
        if let Some(peers) = parts.rpc.peers() {
            peers.stop().await;
        }
    }
}
