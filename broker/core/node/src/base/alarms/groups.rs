//! Blocks only the publishers of the placed groups whose majority needs a node with an alarm.
//!
//! A connection is blocked after it has submitted a batch to such a group, so each connection
//! stores one batch too many. If these batches add up to [`OVERRUN_BYTES_MAX`], the alarm is not
//! contained any more, and blocks all publishers of this node.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use leveret_bytes::GroupId;
use leveret_queue::EntryBuilder;
use parking_lot::Mutex;

use super::Blocker;
use crate::clients::outbox::{Event, Outbox};

/// Limit on the bytes that this node's clients publish to blocked groups during one alarm. The input
/// that is admitted for the acks behind it has its own limit, and does not count.
const OVERRUN_BYTES_MAX: u64 = 4 << 20;

/// The placed groups whose publishers are blocked. They change under the lock of the limits.
#[derive(Debug, Default)]
pub(crate) struct GroupAlarms {
    groups: Mutex<BTreeSet<GroupId>>,
    /// `groups` is not empty.
    any: AtomicBool,
    published_bytes: AtomicU64,
    is_overrun: AtomicBool,
}

impl GroupAlarms {
    pub(crate) fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.any.load(Ordering::Acquire) && self.groups.lock().contains(&group)
    }

    /// Whether blocking single connections has failed to protect the nodes that have an alarm.
    pub(super) fn is_overrun(&self) -> bool {
        self.is_overrun.load(Ordering::Acquire)
    }
}

impl Blocker {
    /// Replaces the set of blocked groups. `alarmed` names the nodes that have an alarm.
    pub(crate) fn set_blocked_groups(
        &self,
        blocked: BTreeSet<GroupId>,
        alarmed: impl FnOnce() -> String,
    ) {
        let (alarms, state) = (&self.alarms, &self.alarms.groups);
        if *state.groups.lock() == blocked {
            return;
        }
        let nodes = alarmed();
        let _in_order = alarms.limits();
        let before = std::mem::replace(&mut *state.groups.lock(), blocked.clone());
        state.any.store(!blocked.is_empty(), Ordering::Release);
        if blocked.is_empty() {
            state.published_bytes.store(0, Ordering::Release);
            state.is_overrun.store(false, Ordering::Release);
            alarms.review_containment();
            self.renew_admissions();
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

    /// Whether a resource alarm blocks the publishers of a placed group.
    pub(crate) fn is_group_blocked(&self, group: GroupId) -> bool {
        self.alarms.groups.contains(group)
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
        let state = &alarms.groups;
        let bytes = bytes as u64;
        let published = state.published_bytes.fetch_add(bytes, Ordering::AcqRel) + bytes;
        if published >= OVERRUN_BYTES_MAX + self.admitted_bytes.load(Ordering::Relaxed) {
            state.is_overrun.store(true, Ordering::Release);
        }
        if alarms.review_containment() {
            self.broadcast_alarms();
        }
    }
}
