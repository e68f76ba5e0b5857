//! The group's part in `check_mirrors`: proposing a check entry and reading the resulting digest.

use leveret_queue::entry::BatchBuilder;

use super::ReplicatedGroup;
use super::actions::Action;
use crate::digests::{CheckId, ReplicaDigest};
use crate::session::Leader;

impl ReplicatedGroup {
    /// Proposes a check entry and returns the leader that proposed it. The caller must not propose
    /// the same check twice in one term and era.
    ///
    /// Returns `None` if this node does not lead or has too many proposals in flight.
    pub fn propose_check(&self, id: CheckId, now_ms: u64) -> Option<Leader> {
        let mut guard = self.state.lock();
        let leading = guard.leading.as_mut()?;
        if leading.window.opens_ms(leading.proposals, now_ms) > now_ms {
            return None;
        }
        let mut batch = BatchBuilder::default();
        batch.check(id.session(), id.number);
        leading.proposals += 1;
        let epoch = leading.epoch;
        let payload = batch.finish(None);
        self.actions
            .lock()
            .push_back(Action::Propose(epoch.term, payload));
        self.unlock_and_flush(guard, now_ms);
        Some(self.leader_of(epoch))
    }

    /// Returns this replica's digest at a check, if the check was applied recently.
    pub fn digest_at(&self, id: CheckId) -> Option<ReplicaDigest> {
        self.state.lock().digests.get(id).cloned()
    }
}
