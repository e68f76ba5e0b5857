//! The second phase of construction: the parts of a cluster member, each built from those below it.

use std::sync::Arc;

use leveret_body_store::sharing::ReceivedBodies;
use leveret_queue::SessionId;

use crate::Node;
use crate::membership::drain::Drainer;
use crate::membership::members::Membership;
use crate::membership::moves::QueueMover;
use crate::membership::placement::{Placement, Replicas};
use crate::queues::transport::{ClusterTransport, Endpoints};
use crate::recovery::peer_repair::{self, Repair};
use crate::replicas::beat::Beats;
use crate::replicas::checkpoints::Checkpoints;
use crate::replicas::degraded_nodes::DegradedNodes;
use crate::replicas::failover::Failover;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::generations::Generations;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::leadership::{Leadership, Roles};
use crate::replicas::lease::Leases;
use crate::replicas::mirror_check::MirrorCheck;
use crate::replicas::mode::ClusterParts;
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::{PeerNetwork, PeerRpc};
use crate::wiring::cluster_node::{ClusterNode, Parts};

/// Calls the constructor of a part with a clone of each argument, and with the value after `;`.
macro_rules! build {
    ($part:ident: $($lower:expr),* $(; $own:expr)?) => { $part::new($($lower.clone()),* $(, $own)?) };
}

impl Node {
    /// Makes this node a member that runs `cluster`. Only the first call has an effect.
    pub(crate) fn join(&self, cluster: &Arc<ClusterNode>) {
        self.mode.join(cluster.parts.cluster.clone());
        self.cluster.get_or_init(|| Arc::clone(cluster));
    }

    /// Builds the parts of a member on top of this node's. `boot` is this process's boot number.
    pub(crate) fn build_member(
        &self,
        boot: u64,
        directory: Directory,
        generations: Generations,
        network: PeerNetwork,
        recovery: peer_repair::State,
    ) -> Arc<ClusterNode> {
        let (base, metadata, damage) = (&self.base, &self.metadata, &self.damage);
        let session = SessionId {
            node: directory.identity().node,
            boot,
        };
        let groups_per_class = directory.identity().queue_groups.into();
        let transport = Arc::new(ClusterTransport::default());
        let groups = Groups::new(
            session,
            groups_per_class,
            base.bodies(),
            transport.clone(),
            generations,
        );
        let directory = Arc::new(directory);
        let holders = build!(Holders: base, groups, directory);
        let rpc = build!(PeerRpc: base, groups.id(); network);
        let detector = build!(FailureDetector: base, groups, rpc);
        let majorities = build!(Majorities: base, groups, holders, rpc, detector);
        let clocks = build!(PeerClocks: base, groups, rpc);
        let beats = build!(Beats: base, groups, rpc, clocks);
        let leases = build!(Leases: base, groups, rpc, detector, clocks, beats);
        let roles = build!(Roles: base, groups, holders, rpc, detector, clocks);
        let leadership = build!(Leadership: base, groups, holders, rpc, detector);
        let degraded =
            build!(DegradedNodes: base, groups, holders, rpc, detector, majorities, leadership);
        let failover =
            build!(Failover: base, groups, rpc, detector, majorities, leases, leadership);
        let checkpoints = build!(Checkpoints: base, groups, rpc);
        let mirror_check = build!(MirrorCheck: base, groups, rpc, detector, majorities);
        let drainer =
            build!(Drainer: base, groups, holders, detector, majorities, leadership, metadata);
        let repair = build!(Repair: base, groups, holders, directory, rpc, damage; recovery);
        let replicas =
            build!(Replicas: base, groups, holders, directory, rpc, roles, repair, damage);
        let queue_mover = build!(QueueMover: base, groups, rpc);
        let placement =
            build!(Placement: base, groups, holders, rpc, detector, leases, repair, queue_mover);
        let membership = build!(Membership: base, metadata, groups, holders, directory, rpc,
            detector, leases, leadership, failover, replicas, placement, repair);
        let endpoints = Arc::new(Endpoints {
            base: Arc::clone(base),
            groups: Arc::clone(&groups),
            rpc: Arc::clone(&rpc),
            clocks: Arc::clone(&clocks),
            leases: Arc::clone(&leases),
            queues: Arc::clone(&self.queues),
        });
        transport.connect(&endpoints);
        let cluster = ClusterParts {
            base: Arc::clone(base),
            groups,
            directory,
            holders,
            rpc,
            detector,
            majorities,
            clocks,
            beats,
            leases,
            roles,
            leadership,
            degraded,
            failover,
            checkpoints,
            mirror_check,
        };
        let parts = Parts {
            cluster,
            drainer,
            repair,
            replicas,
            placement,
            queue_mover,
            membership,
            upgrade: Arc::clone(&self.upgrade),
            endpoints,
            received_bodies: ReceivedBodies::default(),
            sessions: Arc::clone(&self.sessions),
            vhost_bytes: Arc::clone(&self.vhost_bytes),
        };
        Arc::new(ClusterNode { parts })
    }
}
