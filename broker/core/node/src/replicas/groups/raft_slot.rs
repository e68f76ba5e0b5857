//! The slot for a queue group's running Raft instance.

use std::sync::Arc;

use leveret_cluster::raft::node::NodeGroup;
use parking_lot::RwLock;

/// Holds a group's current Raft instance. Each generation has its own, and there is none between
/// two generations.
#[derive(Default)]
pub struct RaftSlot(RwLock<Option<Arc<NodeGroup>>>);

impl RaftSlot {
    /// The running instance.
    pub fn get(&self) -> Option<Arc<NodeGroup>> {
        self.0.read().clone()
    }

    /// Whether `raft` is the running instance, rather than that of another generation.
    pub fn is(&self, raft: &Arc<NodeGroup>) -> bool {
        let now = self.0.read();
        now.as_ref().is_some_and(|now| Arc::ptr_eq(now, raft))
    }

    /// Makes `raft` the running instance.
    pub fn set(&self, raft: Arc<NodeGroup>) {
        *self.0.write() = Some(raft);
    }

    pub(crate) fn take(&self) -> Option<Arc<NodeGroup>> {
        self.0.write().take()
    }
}
