//! Blocks only the publishers of the placed groups whose majority needs a node with an alarm.
//!
//! A connection is blocked after it has submitted a batch to such a group, so each connection
//! stores one batch too many. If these batches add up to [`OVERRUN_BYTES_MAX`], the alarm is not
//! contained any more, and blocks all publishers of this node.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use leveret_cluster::GroupId;
use leveret_queue::EntryBuilder;
use parking_lot::Mutex;

use crate::Node;
use crate::cluster::ClusterNode;
use crate::outbox::{Event, Outbox};

/// Limit on the bytes that this node's clients publish to blocked groups during one alarm.
const OVERRUN_BYTES_MAX: usize = 4 << 20;

/// The placed groups whose publishers are blocked. They change under the lock of the limits.
#[derive(Debug, Default)]
pub(crate) struct GroupAlarms {
    groups: Mutex<BTreeSet<GroupId>>,
    /// `groups` is not empty.
    any: AtomicBool,
    overrun_bytes: AtomicUsize,
}

impl GroupAlarms {
    #[inline]
    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.any.load(Ordering::Acquire) && self.groups.lock().contains(&group)
    }

    /// Whether blocking single connections has failed to protect the nodes that have an alarm.
    pub(super) fn is_overrun(&self) -> bool {
        self.overrun_bytes.load(Ordering::Acquire) >= OVERRUN_BYTES_MAX
    }
}

/// Whether a group has a majority among the nodes that are `up`, but only with an `alarmed` one.
fn needs_alarmed(voters: &BTreeSet<u64>, up: &BTreeSet<u64>, alarmed: &BTreeSet<u64>) -> bool {
    let reachable = voters & up;
    reachable.len() * 2 > voters.len() && (&reachable - alarmed).len() * 2 <= voters.len()
}

impl Node {
    /// Whether a resource alarm blocks the publishers of a placed group.
    pub fn is_group_blocked(&self, group: GroupId) -> bool {
        self.alarms.groups.contains(group)
    }

    /// Brings the blocked groups in line with the alarms and the reachable nodes.
    pub(crate) fn review_group_alarms(&self, cluster: &ClusterNode) {
        let (alarms, state) = (&self.alarms, &self.alarms.groups);
        if !alarms.is_raised() && !state.any.load(Ordering::Acquire) {
            return;
        }
        let mut alarmed: BTreeSet<u64> = alarms.others().iter().map(|(id, ..)| *id).collect();
        alarmed.extend((alarms.memory() || alarms.disk()).then(|| cluster.id()));
        let up = cluster.up_nodes();
        let mut blocked: BTreeSet<GroupId> = {
            let topology = self.topology();
            topology.placed_groups().map(|(id, _)| id).collect()
        };
        blocked.retain(|group| needs_alarmed(&cluster.voters_of(*group), &up, &alarmed));
        if *state.groups.lock() == blocked {
            return;
        }
        let nodes = cluster.names_of(alarmed);
        let _in_order = alarms.limits();
        let before = std::mem::replace(&mut *state.groups.lock(), blocked.clone());
        state.any.store(!blocked.is_empty(), Ordering::Release);
        if blocked.is_empty() {
            state.overrun_bytes.store(0, Ordering::Release);
            alarms.review_containment();
            tracing::info!("no group needs a node that has a resource alarm");
        } else {
            tracing::warn!(
                groups = ?blocked,
                %nodes,
                "some groups need a node that has a resource alarm; connections that publish to \
                 their queues are blocked. Consume or purge queues, or free memory or disk space \
                 on these nodes"
            );
        }
        // A connection whose group is still blocked is blocked again by its next batch.
        if !before.is_subset(&blocked) {
            let reason = alarms.reason();
            self.connections
                .broadcast(|| Event::Blocked(reason.clone()));
        }
    }

    /// Blocks the connection of `outbox` if it publishes `entry` to a blocked group.
    #[inline]
    pub(crate) fn block_if_alarmed(
        &self,
        group: GroupId,
        entry: Option<&EntryBuilder>,
        outbox: &Outbox,
    ) {
        if let Some(entry) = entry
            && self.is_group_blocked(group)
        {
            self.block_publisher(group, entry.len(), outbox);
        }
    }

    #[cold]
    fn block_publisher(&self, group: GroupId, bytes: usize, outbox: &Outbox) {
        let alarms = &self.alarms;
        let _in_order = alarms.limits();
        let reason = alarms.cluster_reason();
        let Some(reason) = reason.filter(|_| alarms.groups.contains(group)) else {
            return;
        };
        outbox.push(Event::Blocked(Some(reason)));
        alarms
            .groups
            .overrun_bytes
            .fetch_add(bytes, Ordering::AcqRel);
        if alarms.review_containment() {
            self.broadcast_alarms();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_blocked_only_if_its_majority_needs_an_alarmed_node() {
        let blocked = |voters: &[u64], up: &[u64], alarmed: &[u64]| {
            let set = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied());
            needs_alarmed(&set(voters), &set(up), &set(alarmed))
        };
        let (three, all): (&[u64], &[u64]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
        assert!(!blocked(three, all, &[3, 4]));
        assert!(blocked(three, all, &[2, 3]));
        assert!(blocked(three, &[2, 3, 4, 5], &[3]));
        assert!(blocked(&[3], all, &[3]));
        assert!(!blocked(three, &[3, 4, 5], &[3]), "it commits nothing");
    }
}
