//! Pauses and resumes a queue's deliveries. The command has the form of a global parameter, which
//! is not stored: the queue's record gets a mark.

use serde::Deserialize;

use crate::command::{Command, SetGlobalParameter};
use crate::model::{Marks, QueueId, QueueInfo};
use crate::ops::vhosts::no_such_vhost;
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

pub(super) const PARAMETER: &str = "internal_queue_pause";

impl QueueInfo {
    /// Whether an operator has paused the queue's deliveries.
    pub fn is_paused(&self) -> bool {
        self.arguments.is_paused()
    }
}

impl Command {
    /// The command that pauses or resumes a queue's deliveries. It needs cluster version 6.
    pub fn set_paused(queue: QueueId, is_paused: bool) -> Command {
        Command::SetGlobalParameter(SetGlobalParameter {
            name: PARAMETER.into(),
            value: serde_json::json!([queue.0, is_paused]),
        })
    }
}

impl Topology {
    pub(super) fn apply_set_paused(
        &mut self,
        set: &SetGlobalParameter,
    ) -> Result<Outcome, Refusal> {
        let (id, is_paused) = <(u64, bool)>::deserialize(&set.value)
            .map_err(|_| Refusal::precondition("a pause must name a queue"))?;
        let mut outcome = Outcome::default();
        let queue = self.queue_by_id(QueueId(id)).cloned();
        if let Some(before) = queue.filter(|queue| queue.is_paused() != is_paused) {
            let mut after = QueueInfo::clone(&before);
            after.arguments = after.arguments.with_marks(Marks {
                is_paused,
                ..before.arguments.marks()
            });
            let vhost = self.vhosts.get_mut(&before.vhost);
            let vhost = vhost.ok_or_else(|| no_such_vhost(&before.vhost))?;
            vhost.replace_queue(before, after, &mut outcome);
        }
        Ok(outcome)
    }
}
