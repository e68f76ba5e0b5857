//! Lets the node remove expired deduplication keys from a group that it leads.

use leveret_queue::Store;

use super::ReplicatedGroup;

impl ReplicatedGroup {
    /// Runs [`leveret_queue::Machine::sweep_keys`] and proposes the removals, if this node leads.
    /// Returns `true` if there may be more work.
    pub fn sweep_keys(&self, is_deleted: &dyn Fn(u64) -> bool, now_ms: u64) -> bool {
        let mut guard = self.state.lock_for("timers");
        let Some(leading) = guard.leading.as_deref_mut() else {
            return false;
        };
        let reached_ms = self.store.clock().reached_ms(now_ms);
        // Without commits, the removals would pile up in the next entry.
        let has_more = !leading.is_backlogged()
            && (leading.machine).sweep_keys(is_deleted, reached_ms, &mut leading.effects);
        self.unlock_and_flush(guard, now_ms);
        has_more
    }
}
