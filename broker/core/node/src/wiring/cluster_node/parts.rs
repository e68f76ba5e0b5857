//! Holds the parts of a cluster member, and hands them out.

use std::sync::Arc;

use leveret_body_store::sharing::ReceivedBodies;

use crate::Upgrade;
use crate::membership::drain::Drainer;
use crate::membership::members::Membership;
use crate::membership::placement::{Placement, Replicas};
use crate::queues::transport::Endpoints;
use crate::recovery::peer_repair::Repair;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::Groups;
use crate::replicas::groups::directory::Directory;
use crate::replicas::leadership::Leadership;
use crate::replicas::lease::Leases;
use crate::replicas::mode::ClusterParts;
use crate::replicas::peer_clocks::PeerClocks;
use crate::session::Sessions;
use crate::wiring::cluster_node::ClusterNode;

/// All parts of a cluster member. It dereferences to those that the node's mode has too.
pub(crate) struct Parts {
    pub(crate) cluster: ClusterParts,
    pub(crate) drainer: Arc<Drainer>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) queue_mover: Arc<crate::membership::moves::QueueMover>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) upgrade: Arc<Upgrade>,
    pub(crate) endpoints: Arc<Endpoints>,
    /// Large messages that leaders on other nodes have delivered to this one.
    pub(crate) received_bodies: ReceivedBodies,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) vhost_bytes: Arc<crate::VhostBytes>,
}

impl std::ops::Deref for Parts {
    type Target = ClusterParts;

    fn deref(&self) -> &ClusterParts {
        &self.cluster
    }
}

impl ClusterNode {
    /// The Raft groups, and this node's sessions with their leaders.
    #[inline]
    pub fn raft_groups(&self) -> &Arc<Groups> {
        &self.parts.groups
    }

    /// This node's identity and the addresses of the members.
    pub fn directory(&self) -> &Arc<Directory> {
        &self.parts.directory
    }

    /// Which nodes are reachable.
    pub fn detector(&self) -> &Arc<FailureDetector> {
        &self.parts.detector
    }

    /// Which groups have a majority.
    pub fn majorities(&self) -> &Arc<Majorities> {
        &self.parts.majorities
    }

    /// The metadata lease and the delivery lease.
    pub fn leases(&self) -> &Arc<Leases> {
        &self.parts.leases
    }

    /// Elections and leadership transfers.
    pub fn leadership(&self) -> &Arc<Leadership> {
        &self.parts.leadership
    }

    /// The peers' clocks.
    pub(crate) fn clocks(&self) -> &Arc<PeerClocks> {
        &self.parts.clocks
    }

    /// Repairs from peers.
    pub(crate) fn repair(&self) -> &Arc<Repair> {
        &self.parts.repair
    }

    /// This node's replicas.
    pub(crate) fn replicas(&self) -> &Arc<Replicas> {
        &self.parts.replicas
    }

    /// The changes of the group table.
    pub fn placement(&self) -> &Arc<Placement> {
        &self.parts.placement
    }

    /// The changes of the members.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.parts.membership
    }

    pub(crate) fn queue_mover(&self) -> &Arc<crate::membership::moves::QueueMover> {
        &self.parts.queue_mover
    }

    /// Drains and revives this node.
    pub(crate) fn drainer(&self) -> &Arc<Drainer> {
        &self.parts.drainer
    }
}
