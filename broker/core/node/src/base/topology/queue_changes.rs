//! Remembers which queues were declared, deleted or moved, so that the meter of `max-bytes` need not
//! list all queues after each command.

use leveret_bytes::{GroupId, QueueId};
use leveret_topology::Outcome;

/// After more changes, the reader lists all queues again.
const CHANGES_MAX: usize = 4096;

/// Each queue with the group that it had. The default says that any queue may have changed.
#[derive(Default)]
pub(crate) struct QueueChanges(Option<Vec<(QueueId, GroupId)>>);

impl QueueChanges {
    pub(super) fn record(&mut self, outcome: &Outcome) {
        let Some(changes) = &mut self.0 else { return };
        let changed = outcome.queues_changed.iter();
        let moved = changed.filter(|change| change.before.group != change.after.group);
        let queues = outcome.queues_created.iter().chain(&outcome.queues_deleted);
        let queues = queues.chain(moved.map(|change| &change.before));
        changes.extend(queues.map(|queue| (queue.id, queue.group)));
        self.0.take_if(|changes| changes.len() > CHANGES_MAX);
    }

    /// The changes since the last call, if they are known. The caller holds the topology's lock.
    pub(crate) fn take(&mut self) -> Option<Vec<(QueueId, GroupId)>> {
        self.0.replace(Vec::new())
    }
}
