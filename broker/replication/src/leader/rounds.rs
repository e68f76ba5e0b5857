//! A leader's part in the node's rounds of proposals: it keeps filling a small entry until the
//! host releases it.

use super::ReplicatedGroup;
use super::state::LeaderState;

/// An entry of this size is proposed at once. Its bytes cost more than the entry itself.
const HELD_BYTES_MAX: usize = 64 << 10;

impl ReplicatedGroup {
    /// Returns whether the entry that is due waits for [`ReplicatedGroup::propose_held`].
    pub(super) fn hold_for_round(&self, leading: &mut LeaderState) -> bool {
        let is_awaited = leading.due_ms == 0;
        if !is_awaited || leading.batch.len() >= HELD_BYTES_MAX {
            return false;
        }
        leading.is_held = leading.is_held || self.host.holds_proposal(self.id);
        leading.is_held
    }

    /// Proposes the entry that the host held, and returns how many of its parts clients wait for.
    /// Returns `None` if the entry is gone: it grew large, or this node stepped down.
    pub fn propose_held(&self, now_ms: u64) -> Option<usize> {
        let mut guard = self.state.lock();
        let leading = guard.leading.as_mut().filter(|leading| leading.is_held)?;
        let parts = leading.awaited_parts;
        let action = leading.take_batch(&self.gauge);
        self.actions.lock().push_back(action);
        self.unlock_and_flush(guard, now_ms);
        Some(parts)
    }
}
