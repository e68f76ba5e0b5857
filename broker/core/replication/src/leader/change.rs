//! Changes that the node makes directly in a group that it leads, and whose commit it awaits.

use std::sync::Arc;

use leveret_queue::{Effects, Machine};

use super::state::AfterCommit;
use super::{LeaderEpoch, ReplicatedGroup};
use crate::protocol::SessionId;

/// A change of [`ReplicatedGroup::change`] whose outcome is open.
#[derive(Debug)]
pub struct PendingChange {
    epoch: LeaderEpoch,
    /// Shared with the leader until the commit, or until the end of its era.
    barrier: Arc<()>,
}

impl ReplicatedGroup {
    /// Like [`ReplicatedGroup::with_leading_machine`], but proposes at once.
    pub fn change<R>(
        &self,
        now_ms: u64,
        f: impl FnOnce(&mut Machine, &mut Effects) -> R,
    ) -> Option<(R, PendingChange)> {
        let mut guard = self.state.lock();
        let leading = guard.leading.as_mut()?;
        let result = f(&mut leading.machine, &mut leading.effects);
        let pending = PendingChange {
            epoch: leading.epoch,
            barrier: Arc::default(),
        };
        let release = AfterCommit::Release(Arc::clone(&pending.barrier));
        self.when_committed(leading, SessionId::LEADER, release, now_ms);
        self.unlock_and_flush(guard, now_ms);
        Some((result, pending))
    }

    /// Whether a change is committed yet. `None` if its era has ended, so that it may be lost.
    pub fn has_committed(&self, change: &PendingChange) -> Option<bool> {
        let state = self.state.lock();
        (state.leading.as_ref()?.epoch == change.epoch)
            .then(|| Arc::strong_count(&change.barrier) == 1)
    }
}
