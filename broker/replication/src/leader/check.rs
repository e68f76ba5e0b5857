//! The group's part in `check_mirrors`: proposing a check entry and reading the resulting digest.

use leveret_queue::entry::BatchBuilder;

use super::link::Done;
use super::{MirrorGroup, PROPOSALS_MAX};
use crate::digests::{CheckId, Seen};
use crate::session::Leader;

impl MirrorGroup {
    /// Proposes a check entry and returns the leader that proposed it. The caller must not propose
    /// the same check twice in one term and era.
    ///
    /// Returns `None` if this node does not lead or has too many proposals in flight.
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

    /// Returns this replica's digest at a check, if the check was applied recently.
    pub fn noted(&self, id: CheckId) -> Option<Seen> {
        self.state.lock().noted.get(id).cloned()
    }
}
