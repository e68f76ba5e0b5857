//! The progress of a node that forms or joins a cluster.

use std::sync::atomic::{AtomicBool, Ordering};

use leveret_cluster::bootstrap::Waiting;
use parking_lot::Mutex;

/// Whether a node has finished starting, and what it waits for.
#[derive(Debug, Default)]
pub struct Readiness {
    not_ready_reason: Mutex<Option<String>>,
    awaits_initial_members: AtomicBool,
    pub(crate) bootstrap_wait: Mutex<Option<Waiting>>,
    pub(crate) wiped_peers: Mutex<Vec<String>>,
}

impl Readiness {
    /// The cause of [`Readiness::not_ready_reason`], if the bootstrap has given that.
    pub fn bootstrap_wait(&self) -> Option<Waiting> {
        self.bootstrap_wait.lock().clone()
    }

    /// The names of the members that run with another disk than the cluster knows.
    pub fn wiped_peers(&self) -> Vec<String> {
        self.wiped_peers.lock().clone()
    }

    /// The reason why this node does not serve clients yet, while it forms or joins a cluster.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.not_ready_reason.lock().clone()
    }

    /// Sets the reason why this node does not serve clients yet. `None` means that it serves.
    pub fn set_not_ready_reason(&self, why: Option<String>) {
        self.awaits_initial_members.store(false, Ordering::Relaxed);
        *self.bootstrap_wait.lock() = None;
        *self.not_ready_reason.lock() = why;
    }

    /// Records that cluster bootstrap is waiting for other initial members.
    pub(crate) fn set_awaits_initial_members(&self, why: String) {
        self.set_not_ready_reason(Some(why));
        self.awaits_initial_members.store(true, Ordering::Relaxed);
    }

    /// Whether this node is ready and bootstrap waits only for other initial members.
    pub fn awaits_initial_members(&self) -> bool {
        self.awaits_initial_members.load(Ordering::Relaxed)
    }
}
