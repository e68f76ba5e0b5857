//! Cluster membership: how nodes are admitted, leave and recover.
//!
//! The metadata holds the desired state: a node is joining, a member, or leaving. One change runs
//! at a time, joins before removals.
//!
//! - `plan` says when a change is complete, and `driver` carries it out.
//! - `addresses` keeps the peer list and the address book.
//! - `admit` and `forget` add and remove other nodes, and `leave` removes this one.
//! - `replaced` and `force_standalone` recover from a lost disk and a lost majority.
//! - `roster` finds members that this node has missed, and [`rejoin`] sets aside an older copy that
//!   could commit without them. `fork` protects a node from a majority of older copies.

mod addresses;
mod admit;
mod driver;
mod error;
pub(crate) mod force_standalone;
mod forget;
mod fork;
mod leave;
mod plan;
pub mod rejoin;
mod replaced;
pub(crate) mod roster;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::peers::Peers;
use parking_lot::Mutex;

use self::driver::Proposed;
use crate::membership::placement::{Placement, Replicas};
use crate::recovery::peer_repair::Repair;
use crate::replicas::failover::Failover;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::{Groups, Holders};
use crate::replicas::leadership::Leadership;
use crate::replicas::lease::Leases;
use crate::replicas::rpc::PeerRpc;
use crate::{Base, MetadataLog};

pub(crate) use admit::peers_of;
pub use error::MembershipError;
pub(crate) use forget::FORGOTTEN;

/// Admits and removes nodes, and keeps the members of each group in line with the metadata.
pub struct Membership {
    base: Arc<Base>,
    metadata: Arc<MetadataLog>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    directory: Arc<Directory>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    leases: Arc<Leases>,
    leadership: Arc<Leadership>,
    failover: Arc<Failover>,
    replicas: Arc<Replicas>,
    placement: Arc<Placement>,
    repair: Arc<Repair>,
    /// Groups with a reconciliation step in flight.
    busy: Mutex<BTreeSet<GroupId>>,
    proposed: Proposed,
    forgotten: AtomicBool,
    /// This node is leaving at its own request, so it does not stop as soon as it is forgotten.
    is_leaving: AtomicBool,
    /// The nodes in the address book, once this process has written it.
    saved_peers: Mutex<Option<BTreeSet<NodeId>>>,
    /// The nodes, possibly including this one, that are known to have been forced standalone.
    forced_standalone: Mutex<BTreeSet<NodeId>>,
}

impl Membership {
    #[expect(clippy::too_many_arguments, reason = "one for each lower part")]
    pub(crate) fn new(
        base: Arc<Base>,
        metadata: Arc<MetadataLog>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        directory: Arc<Directory>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        leases: Arc<Leases>,
        leadership: Arc<Leadership>,
        failover: Arc<Failover>,
        replicas: Arc<Replicas>,
        placement: Arc<Placement>,
        repair: Arc<Repair>,
    ) -> Arc<Membership> {
        Arc::new(Membership {
            busy: Default::default(),
            proposed: Default::default(),
            forgotten: Default::default(),
            is_leaving: Default::default(),
            saved_peers: Mutex::default(),
            forced_standalone: Default::default(),
            base,
            metadata,
            groups,
            holders,
            directory,
            rpc,
            detector,
            leases,
            leadership,
            failover,
            replicas,
            placement,
            repair,
        })
    }

    /// Spawns the driver and the tasks that look for absent members.
    pub(crate) fn spawn_tasks(self: &Arc<Self>, peers: &Peers) {
        leveret_host::spawn(Arc::clone(self).drive());
        leveret_host::spawn(Arc::clone(self).notify_replaced_nodes(peers.clone()));
        leveret_host::spawn(Arc::clone(self).exchange_with_absent(peers.clone()));
        leveret_host::spawn(Arc::clone(self).leave_forked_majority(peers.clone()));
    }
}
