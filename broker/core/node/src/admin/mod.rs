//! The operator's interface to a node. It answers alike for a standalone node and for a cluster
//! member, so the CLI and the HTTP API need not tell them apart.
//!
//! [`Admin`] runs the procedures that span several parts. [`Overview`] reads this node's view of the
//! cluster, and [`Peers`] names the other nodes. A method that changes something or asks a peer
//! blocks, and must not run on a runtime thread.
//!
//! This folder may use `membership` and the later rows of the table in `lib.rs`.

pub(crate) mod accounts;
pub(crate) mod audit;
mod error;
mod groups;
mod leaders;
mod membership;
pub(crate) mod moves;
pub(crate) mod old_passwords;
mod overview;
pub(crate) mod peers;
pub(crate) mod plan;
pub(crate) mod queues;
pub(crate) mod redundancy;
mod serving;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use leveret_bytes::Location;
use leveret_host::sync::WaitMutex;

use crate::membership::drain::Drainer;
use crate::membership::formation::Formation;
use crate::membership::members::Membership;
use crate::membership::moves::QueueMover;
use crate::replicas::mode::{MemberPart, Mode};
use crate::{AdminGuard, AdminLock, Base, MetadataLog, Queues};

pub use crate::base::listeners::ListenerAddresses;
pub use crate::replicas::mirror_check::{GroupCheck, ReplicaCheck, Verdict};
pub use accounts::Accounts;
pub use audit::ClusterAudit;
pub use error::AdminError;
pub use groups::{GroupStatus, ReplicaRole, ReplicaStatus};
pub use membership::OnLoss;
pub use overview::{NodeStatus, Overview, StopRisk};
pub use peers::Peers;

/// How long a change may take to become durable.
const DURABLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs an operator's procedures on a node.
pub struct Admin {
    base: Arc<Base>,
    queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    formation: Arc<Formation>,
    lock: Arc<AdminLock>,
    mode: Arc<Mode>,
    drainer: MemberPart<Drainer>,
    membership: MemberPart<Membership>,
    queue_mover: MemberPart<QueueMover>,
    /// A plan copies the metadata, so only one is made at a time.
    plan_lock: WaitMutex<()>,
    overview: Overview,
    peers: Arc<Peers>,
    accounts: Accounts,
    audit: Arc<ClusterAudit>,
    sample_resets: AtomicU64,
}

impl Admin {
    pub(crate) fn new(
        base: Arc<Base>,
        mode: Arc<Mode>,
        queues: Arc<Queues>,
        metadata: Arc<MetadataLog>,
        formation: Arc<Formation>,
        lock: Arc<AdminLock>,
        (drainer, membership, queue_mover): (
            MemberPart<Drainer>,
            MemberPart<Membership>,
            MemberPart<QueueMover>,
        ),
    ) -> Admin {
        let peers = Arc::new(Peers::new(base.clone(), mode.clone()));
        Admin {
            overview: Overview::new(base.clone(), mode.clone(), queues.clone()),
            accounts: Accounts::new(base.clone(), queues.clone(), peers.clone()),
            audit: Arc::new(ClusterAudit::new(base.clone(), peers.clone())),
            sample_resets: AtomicU64::new(0),
            base,
            queues,
            metadata,
            formation,
            lock,
            peers,
            mode,
            drainer,
            membership,
            queue_mover,
            plan_lock: WaitMutex::default(),
        }
    }

    /// This node's view of the cluster.
    pub fn overview(&self) -> &Overview {
        &self.overview
    }

    /// Requests to the other nodes.
    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The message accounts.
    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// The audit trail of all nodes.
    pub fn audit(&self) -> &Arc<ClusterAudit> {
        &self.audit
    }

    /// The addresses of the server's listeners.
    pub fn addresses(&self) -> &ListenerAddresses {
        &self.base.addresses
    }

    /// Counts the requests to discard the samples from which the API computes rates.
    pub fn sample_resets(&self) -> &AtomicU64 {
        &self.sample_resets
    }

    /// The lock that keeps conflicting commands apart.
    pub fn lock(&self) -> &AdminLock {
        &self.lock
    }

    /// Registers a command as running. Returns `None` for a command that conflicts with no other.
    ///
    /// # Errors
    /// A conflicting command is running.
    pub fn begin(&self, command: &str) -> Result<Option<AdminGuard<'_>>, AdminError> {
        self.lock.try_acquire(command).map_err(AdminError::Conflict)
    }

    /// Waits until the journal record of a change, if it has one, is durable.
    ///
    /// # Errors
    /// The disk has stalled or failed.
    pub fn await_durable(&self, record: Option<Location>) -> Result<(), AdminError> {
        let Some(at) = record else { return Ok(()) };
        let (sender, wakeups) = crossbeam_channel::bounded(1);
        self.base.wait_durable(at, Arc::new(Wakeup(sender)));
        let is_durable = || self.base.durable() > at;
        let is_woken =
            is_durable() || leveret_host::sync::receive(&wakeups, DURABLE_TIMEOUT).is_some();
        match (is_durable(), is_woken) {
            (true, _) => Ok(()),
            (false, true) => Err(AdminError::DiskFailed),
            (false, false) => Err(AdminError::NotYetDurable),
        }
    }
}

/// Wakes a blocked thread when a journal record is durable, or the journal has failed.
struct Wakeup(crossbeam_channel::Sender<()>);

impl leveret_cluster::Notify for Wakeup {
    fn notify(&self) {
        // A full channel already holds a wakeup.
        let _ = self.0.try_send(());
    }
}
