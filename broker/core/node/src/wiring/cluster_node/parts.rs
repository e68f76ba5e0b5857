//! The second phase of construction: the parts of a cluster member, each built from those below it.

use std::sync::Arc;

use leveret_replication::message::ReceivedBodies;

use crate::membership::drain::Drainer;
use crate::membership::members::Membership;
use crate::membership::placement::{Placement, Replicas};
use crate::queues::transport::Endpoints;
use crate::recovery::peer_repair::{self, Repair};
use crate::replicas::beat::Beats;
use crate::replicas::checkpoints::Checkpoints;
use crate::replicas::degraded_nodes::DegradedNodes;
use crate::replicas::failover::Failover;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::leadership::{Leadership, Roles};
use crate::replicas::lease::Leases;
use crate::replicas::mirror_check::MirrorCheck;
use crate::replicas::mode::ClusterParts;
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::{PeerNetwork, PeerRpc};
use crate::session::Sessions;
use crate::wiring::cluster_node::ClusterNode;
use crate::{Node, QueueReports, Upgrade};

/// All parts of a cluster member. It dereferences to those that the node's mode has too.
pub(crate) struct Parts {
    cluster: ClusterParts,
    pub(crate) drainer: Arc<Drainer>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) membership: Arc<Membership>,
    pub(super) upgrade: Arc<Upgrade>,
    pub(super) endpoints: Arc<Endpoints>,
    /// Large messages that leaders on other nodes have delivered to this one.
    pub(super) received_bodies: ReceivedBodies,
    pub(super) sessions: Arc<Sessions>,
    pub(super) reports: Arc<QueueReports>,
}

impl std::ops::Deref for Parts {
    type Target = ClusterParts;

    fn deref(&self) -> &ClusterParts {
        &self.cluster
    }
}

/// Calls the constructor of a part with a clone of each argument, and with the value after `;`.
macro_rules! build {
    ($part:ident: $($lower:expr),* $(; $own:expr)?) => { $part::new($($lower.clone()),* $(, $own)?) };
}

impl ClusterNode {
    /// Builds the parts on top of those of `node`, and changes its mode. Only the first call has an
    /// effect.
    pub(crate) fn attach(
        &self,
        node: &Node,
        network: Option<PeerNetwork>,
        recovery: Option<peer_repair::State>,
    ) {
        let parts = self
            .parts
            .get_or_init(|| self.build(node, network, recovery));
        self.transport.connect(&parts.endpoints);
        node.base
            .blocker
            .set_peers(Arc::<PeerRpc>::downgrade(&parts.rpc));
        node.mode.join(parts.cluster.clone());
    }

    fn build(
        &self,
        node: &Node,
        network: Option<PeerNetwork>,
        recovery: Option<peer_repair::State>,
    ) -> Parts {
        let (base, metadata, damage) = (&node.base, &node.metadata, &node.damage);
        let (groups, directory) = (&self.groups, &self.directory);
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
        let placement = build!(Placement: base, groups, holders, rpc, detector, leases, repair);
        let membership = build!(Membership: base, metadata, groups, holders, directory, rpc,
            detector, leases, leadership, failover, replicas, placement, repair);
        let endpoints = Arc::new(Endpoints {
            base: Arc::clone(base),
            groups: Arc::clone(groups),
            rpc: Arc::clone(&rpc),
            clocks: Arc::clone(&clocks),
            queues: Arc::clone(&node.queues),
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
            membership,
            upgrade: Arc::clone(&node.upgrade),
            endpoints,
            received_bodies: ReceivedBodies::default(),
            sessions: Arc::clone(&node.sessions),
            reports: Arc::clone(&node.queue_reports),
        }
    }

    /// The parts; `None` until a node has adopted this runtime.
    #[inline]
    pub(crate) fn attached(&self) -> Option<&Parts> {
        self.parts.get()
    }

    #[inline]
    pub(super) fn parts(&self) -> &Parts {
        self.attached().expect("Node::set_cluster builds the parts")
    }

    /// The Raft groups, and this node's sessions with their leaders.
    #[inline]
    pub fn raft_groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    /// This node's identity and the addresses of the members.
    pub fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Which nodes hold and may lead each group.
    pub fn holders(&self) -> &Arc<Holders> {
        &self.parts().holders
    }

    /// Requests to peers, and the names of the nodes.
    pub fn rpc(&self) -> &Arc<PeerRpc> {
        &self.parts().rpc
    }

    /// Which nodes are reachable.
    pub fn detector(&self) -> &Arc<FailureDetector> {
        &self.parts().detector
    }

    /// Which groups have a majority.
    pub fn majorities(&self) -> &Arc<Majorities> {
        &self.parts().majorities
    }

    /// The metadata lease and the delivery lease.
    pub fn leases(&self) -> &Arc<Leases> {
        &self.parts().leases
    }

    /// This node's Raft roles.
    pub fn roles(&self) -> &Arc<Roles> {
        &self.parts().roles
    }

    /// Elections and leadership transfers.
    pub fn leadership(&self) -> &Arc<Leadership> {
        &self.parts().leadership
    }

    /// The alarms and latencies of the nodes.
    pub fn health(&self) -> &Arc<DegradedNodes> {
        &self.parts().degraded
    }

    /// The reaction to lost peers.
    pub fn failover(&self) -> &Arc<Failover> {
        &self.parts().failover
    }

    /// The checkpoints of the groups.
    pub fn checkpoints(&self) -> &Arc<Checkpoints> {
        &self.parts().checkpoints
    }

    /// The comparison of replicas.
    pub fn mirror_check(&self) -> &Arc<MirrorCheck> {
        &self.parts().mirror_check
    }

    /// Repairs from peers.
    pub(crate) fn repair(&self) -> &Arc<Repair> {
        &self.parts().repair
    }

    /// This node's replicas.
    pub(crate) fn replicas(&self) -> &Arc<Replicas> {
        &self.parts().replicas
    }

    /// The changes of the group table.
    pub fn placement(&self) -> &Arc<Placement> {
        &self.parts().placement
    }

    /// The changes of the members.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.parts().membership
    }

    /// Drains and revives this node.
    pub fn drainer(&self) -> &Arc<Drainer> {
        &self.parts().drainer
    }
}
