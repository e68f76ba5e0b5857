//! The slot for a queue group's running Raft instance.

use std::sync::Arc;

use leveret_cluster::raft::node::NodeGroup;
use leveret_storage::Histogram;
use parking_lot::{Mutex, RwLock};

/// Holds a group's current Raft instance. Each generation has its own, and there is none between
/// two generations.
#[derive(Default)]
pub struct RaftSlot {
    running: RwLock<Option<Arc<NodeGroup>>>,
    /// The commit times of the earlier instances. Locked before `running`.
    past_commit_us: Mutex<Histogram>,
}

impl RaftSlot {
    /// The running instance.
    pub fn get(&self) -> Option<Arc<NodeGroup>> {
        self.running.read().clone()
    }

    /// Whether `raft` is the running instance, rather than that of another generation.
    pub fn is(&self, raft: &Arc<NodeGroup>) -> bool {
        let now = self.running.read();
        now.as_ref().is_some_and(|now| Arc::ptr_eq(now, raft))
    }

    /// Makes `raft` the running instance.
    pub fn set(&self, raft: Arc<NodeGroup>) {
        self.replace(Some(raft));
    }

    pub(crate) fn take(&self) -> Option<Arc<NodeGroup>> {
        self.replace(None)
    }

    fn replace(&self, next: Option<Arc<NodeGroup>>) -> Option<Arc<NodeGroup>> {
        let mut past = self.past_commit_us.lock();
        let previous = std::mem::replace(&mut *self.running.write(), next)?;
        past.add(&previous.commit_us().0);
        Some(previous)
    }

    /// Adds the commit times of all instances that the slot has held to `sum`.
    pub(crate) fn add_commit_us(&self, sum: &mut Histogram) {
        let past = self.past_commit_us.lock();
        sum.add(&past);
        if let Some(raft) = self.get() {
            sum.add(&raft.commit_us().0);
        }
    }
}
