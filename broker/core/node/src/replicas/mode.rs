//! Whether a node is standalone, waits for its cluster, or is a member.
//!
//! A node is built in two phases. The first needs only the data directory. It builds the parts
//! that every node has, which answer the CLI while a member looks for its cluster. The second
//! needs the member's id and its peers, and builds the [`ClusterParts`]. The parts of the first
//! phase share one [`Mode`], so they all see the second phase at the same moment.

use std::sync::{Arc, OnceLock};

use leveret_bytes::NodeId;
use leveret_cluster::LogStore;

use crate::Base;
use crate::base::alarms::AlarmPeers;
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
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::PeerRpc;
use crate::replicas::rpc::query::Nodes;

/// The parts of this folder, which only a cluster member has.
#[derive(Clone)]
pub(crate) struct ClusterParts {
    pub base: Arc<Base>,
    pub groups: Arc<Groups>,
    pub directory: Arc<Directory>,
    pub holders: Arc<Holders>,
    pub rpc: Arc<PeerRpc>,
    pub detector: Arc<FailureDetector>,
    pub majorities: Arc<Majorities>,
    pub clocks: Arc<PeerClocks>,
    pub beats: Arc<Beats>,
    pub leases: Arc<Leases>,
    pub roles: Arc<Roles>,
    pub leadership: Arc<Leadership>,
    pub degraded: Arc<DegradedNodes>,
    pub failover: Arc<Failover>,
    pub checkpoints: Arc<Checkpoints>,
    pub mirror_check: Arc<MirrorCheck>,
}

/// Looks up a part of a cluster member that belongs to a higher folder. Returns `None` unless the
/// node is a member. Such parts hold the [`Mode`], so it cannot hold them.
pub(crate) type MemberPart<T> = Box<dyn Fn() -> Option<Arc<T>> + Send + Sync>;

/// The states of a [`Mode`].
pub(crate) enum State<'a> {
    /// The node journals its own metadata and queues.
    Standalone,
    /// The store is a member's, and the node has not found its cluster yet. It serves no clients,
    /// and writes neither metadata nor checkpoints.
    Waiting,
    /// The node has its id in a cluster.
    Member(&'a ClusterParts),
}

/// The [`State`] of a node. It changes at most once, to `Member`.
pub(crate) struct Mode {
    is_clustered: bool,
    /// Empty while the node is not a member. The node is built before these parts, because it
    /// answers the CLI while it waits.
    parts: OnceLock<ClusterParts>,
}

impl Mode {
    /// The mode of a node that has just opened its store.
    pub(crate) fn new(store: &LogStore) -> Arc<Mode> {
        Arc::new(Mode {
            is_clustered: store.mode().clustered,
            parts: OnceLock::new(),
        })
    }

    /// Makes the node a member. Only the first call has an effect.
    pub(crate) fn join(&self, parts: ClusterParts) {
        self.parts.get_or_init(|| parts);
    }

    #[inline]
    pub(crate) fn state(&self) -> State<'_> {
        match self.member() {
            Some(parts) => State::Member(parts),
            None if self.is_clustered => State::Waiting,
            None => State::Standalone,
        }
    }

    /// The parts of a member. `None` says that there are no groups and no peers to ask, and not
    /// that the node is standalone.
    #[inline]
    pub(crate) fn member(&self) -> Option<&ClusterParts> {
        self.parts.get()
    }

    /// The nodes that a query can reach.
    pub(crate) fn nodes(&self) -> Nodes<'_> {
        Nodes(self.member().map(|parts| &*parts.rpc))
    }

    #[inline]
    pub(crate) fn is_standalone(&self) -> bool {
        self.is_standalone_or(|_| false)
    }

    /// Whether the node is standalone, or is a member for which `holds` is true.
    #[inline]
    pub(crate) fn is_standalone_or(&self, holds: impl FnOnce(&ClusterParts) -> bool) -> bool {
        match self.state() {
            State::Standalone => true,
            State::Waiting => false,
            State::Member(parts) => holds(parts),
        }
    }
}

impl AlarmPeers for Mode {
    fn broadcast_alarms(&self, memory: bool, disk: bool) {
        if let Some(parts) = self.member() {
            parts.rpc.broadcast_alarms(memory, disk);
        }
    }

    fn peer_name(&self, id: NodeId) -> Option<String> {
        Some(self.member()?.rpc.peer_name(id))
    }
}
