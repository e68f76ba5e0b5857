//! Moves queues to other groups, when a standalone node's metadata become a cluster's.

use std::sync::Arc;

use leveret_bytes::GroupId;

use crate::model::QueueInfo;
use crate::state::Topology;

impl Topology {
    /// Assigns each queue, in the order of their ids, to the group that `group_of` returns. This is
    /// not a command: call it only on a state that no log has been applied to since it was copied.
    pub fn regroup(&mut self, mut group_of: impl FnMut(&QueueInfo) -> GroupId) {
        let mut queues: Vec<Arc<QueueInfo>> = self.queues().cloned().collect();
        queues.sort_unstable_by_key(|queue| queue.id);
        for before in queues {
            let Some(vhost) = self.vhosts.get_mut(&before.vhost) else {
                continue;
            };
            let mut after = QueueInfo::clone(&before);
            after.group = group_of(&before);
            let after = Arc::new(after);
            if let Some(slot) = vhost.queues.get_mut(&before.name) {
                *slot = Arc::clone(&after);
            }
            self.queues_by_id.insert(after.id, after);
        }
        self.table
            .recount(self.queues_by_id.values().map(|queue| queue.group));
        self.version += 1;
    }
}
