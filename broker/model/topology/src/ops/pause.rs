//! Pauses and resumes a queue's deliveries. The queue's record gets a mark.

use leveret_bytes::QueueId;

use crate::model::QueueInfo;
use crate::ops::vhosts::no_such_vhost;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

impl QueueInfo {
    /// Whether an operator has paused the queue's deliveries.
    pub fn is_paused(&self) -> bool {
        self.marks.is_paused
    }
}

impl Topology {
    pub(super) fn apply_set_paused(
        &mut self,
        id: QueueId,
        is_paused: bool,
    ) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        let queue = self.queue_by_id(id).cloned();
        if let Some(before) = queue.filter(|queue| queue.is_paused() != is_paused) {
            let mut after = QueueInfo::clone(&before);
            after.marks.is_paused = is_paused;
            let vhost = self.vhosts.get_mut(&before.vhost);
            let vhost = vhost.ok_or_else(|| no_such_vhost(&before.vhost))?;
            vhost.replace_queue(before, after, &mut outcome);
        }
        Ok(outcome)
    }
}
