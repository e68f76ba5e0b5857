//! Checks: entries at which every mirror of the group notes its digest.

use leveret_queue::entry::BatchBuilder;

use super::link::Done;
use super::{MirrorGroup, PROPOSALS_MAX};
use crate::digests::{CheckId, Seen};
use crate::session::Leader;

impl MirrorGroup {
    /// Proposes a check, if this node leads and the group has room for it; answers in which era. It is not to be proposed again in
    /// the same one.
    pub fn propose_check(&self, id: CheckId, now_ms: u64) -> Option<Leader> {
        let mut guard = self.state.lock();
        let leading = guard.leading.as_mut()?;
        if leading.proposals >= PROPOSALS_MAX {
            return None;
        }
        let mut batch = BatchBuilder::default();
        batch.check(id.session(), id.number);
        leading.proposals += 1;
        let reign = leading.reign;
        let payload = batch.finish(None);
        self.out
            .lock()
            .push_back(Done::Propose(reign.term, payload));
        self.finish(guard, now_ms);
        Some(self.leader_of(reign))
    }

    /// What this mirror was when it applied a check, if it did not long ago.
    pub fn noted(&self, id: CheckId) -> Option<Seen> {
        self.state.lock().noted.get(id).cloned()
    }
}
