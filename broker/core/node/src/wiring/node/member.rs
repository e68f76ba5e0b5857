//! The second phase of construction: the parts of a cluster member, each built from those below it.

use std::sync::Arc;

use leveret_replication::ReceivedBodies;

use crate::Node;
use crate::membership::drain::Drainer;
use crate::membership::members::Membership;
use crate::membership::moves::QueueMover;
use crate::membership::placement::{Placement, Replicas};
use crate::queues::transport::Endpoints;
use crate::recovery::peer_repair::{self, Repair};
use crate::replicas::beat::Beats;
use crate::replicas::checkpoints::Checkpoints;
use crate::replicas::degraded_nodes::DegradedNodes;
use crate::replicas::failover::Failover;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::Holders;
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
    /// Builds the parts of `runtime` on top of this node's, and changes the mode. Only the first
    /// call has an effect.
    pub(crate) fn adopt(
        &self,
        runtime: &ClusterNode,
        network: Option<PeerNetwork>,
        recovery: Option<peer_repair::State>,
    ) {
        let parts = runtime
            .parts
            .get_or_init(|| self.build_member(runtime, network, recovery));
        runtime.transport.connect(&parts.endpoints);
        self.mode.join(parts.cluster.clone());
    }

    fn build_member(
        &self,
        runtime: &ClusterNode,
        network: Option<PeerNetwork>,
        recovery: Option<peer_repair::State>,
    ) -> Parts {
        let (base, metadata, damage) = (&self.base, &self.metadata, &self.damage);
        let (groups, directory) = (runtime.raft_groups(), runtime.directory());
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
            groups: Arc::clone(groups),
            rpc: Arc::clone(&rpc),
            clocks: Arc::clone(&clocks),
            leases: Arc::clone(&leases),
            queues: Arc::clone(&self.queues),
        });
        let cluster = ClusterParts {
            base: Arc::clone(base),
            groups: Arc::clone(groups),
            directory: Arc::clone(directory),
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
        Parts {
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
            reports: Arc::clone(&self.queue_reports),
            vhost_bytes: Arc::clone(&self.vhost_bytes),
        }
    }
}
