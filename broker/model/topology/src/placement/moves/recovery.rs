//! Finds the messages of moved queues after a forced recovery.
//!
//! The surviving node's logs end at different moments, so its metadata may name a group that has
//! already removed a queue, or has not received it yet.

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, QueueId};

use super::{MOVE_QUEUES_MAX, MoveChange};
use crate::state::Topology;

impl Topology {
    /// The changes that give each queue to the group with its newest messages. `stored` has the
    /// group, the id and the next sequence number of each queue in the node's replicas.
    pub fn recoveries(&self, stored: &[(GroupId, QueueId, u64)]) -> Vec<MoveChange> {
        let mut newest = BTreeMap::new();
        for &(group, id, next_seq) in stored {
            if let Some(queue) = self.queue_by_id(id) {
                // The metadata decide between equal copies.
                let copy = (next_seq, group == queue.group, group);
                let best = newest.entry((queue.group, id)).or_insert(copy);
                *best = copy.max(*best);
            }
        }
        let mut strayed = BTreeMap::<_, Vec<_>>::new();
        for ((source, id), (_, _, target)) in newest {
            if source != target {
                strayed.entry((source, target)).or_default().push(id);
            }
        }
        let changes = strayed.iter().flat_map(|(&(source, target), all)| {
            all.chunks(MOVE_QUEUES_MAX)
                .map(move |queues| MoveChange::Recover {
                    source,
                    target,
                    queues: queues.to_vec(),
                })
        });
        changes.collect()
    }
}
