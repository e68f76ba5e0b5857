//! Lets a connection follow the queues that move to other groups.
//!
//! Its consumers keep the group that they attached in. That group's session would forward their
//! acks, but they would then depend on the group, so the connection sends them to the present one.

use leveret_cluster::GroupId;
use leveret_queue::{ConsumerSlot, QueueId};
use leveret_topology::QueueInfo;

use crate::session::ClientSession;

/// Bounds the entries of queues that a connection has ceased to use.
const GROUPS_MAX: usize = 4096;

/// What one connection knows of moves.
#[derive(Debug, Default)]
pub(in crate::session) struct Moved {
    /// The version of the moves before the latest route was computed.
    routed: u64,
    /// Their version when the current run of deliveries began.
    delivering: u64,
    /// The groups whose leases the deliveries need. They stay the same while any delivery waits, so
    /// that no later one passes it.
    groups: rustc_hash::FxHashMap<QueueId, GroupId>,
    /// The version of the moves at the last settle, and the groups of settled queues under it.
    settling: u64,
    settle_groups: rustc_hash::FxHashMap<QueueId, GroupId>,
}

impl ClientSession {
    /// Submits the batch's messages if the route that was just computed may lead to their queues
    /// through another group. `version` is that of the moves before the routing.
    pub(in crate::session) fn submit_if_moved(&mut self, version: u64) {
        if std::mem::replace(&mut self.moved.routed, version) == self.parts.queues.moves_version() {
            return;
        }
        self.finish_spread();
        for group in self.batch.touched.clone() {
            if self.batch.part(group).entry.is_some() {
                self.submit_full_entry(group);
            }
        }
    }

    /// Puts the batch's settles into the parts of their queues' present groups.
    #[inline]
    pub(super) fn regroup_settles(&mut self) {
        if let version @ 1.. = self.parts.queues.moves_version() {
            self.regroup_settles_at(version);
        }
    }

    fn regroup_settles_at(&mut self, version: u64) {
        let queues = &self.parts.queues;
        let groups = &mut self.moved.settle_groups;
        if std::mem::replace(&mut self.moved.settling, version) != version
            || groups.len() > GROUPS_MAX
        {
            groups.clear();
        }
        for at in 0..self.batch.touched.len() {
            let known = self.batch.touched[at];
            let mut group_of = |queue| {
                *groups
                    .entry(queue)
                    .or_insert_with(|| queues.group_of(queue, known))
            };
            let settles = &mut self.batch.part(known).settles;
            for settle in
                Vec::from_iter(settles.extract_if(.., |settle| group_of(settle.queue) != known))
            {
                self.batch
                    .group(group_of(settle.queue))
                    .settles
                    .push(settle);
            }
        }
    }

    /// Looks the groups up again before a run of deliveries, if queues have moved.
    #[inline]
    pub(in crate::session) fn follow_moved_deliveries(&mut self) {
        let version = self.parts.queues.moves_version();
        if version != self.moved.delivering
            || self.moved.groups.len() > GROUPS_MAX && self.withheld.is_empty()
        {
            self.moved.delivering = version;
            self.moved.groups.clear();
            self.recall_withheld();
        }
    }

    /// The group whose lease a delivery from `queue` needs.
    #[inline]
    pub(in crate::session) fn delivering_group(
        &mut self,
        queue: &QueueInfo,
        slot: ConsumerSlot,
    ) -> GroupId {
        match self.moved.delivering {
            0 => queue.group,
            _ => self.present_group(queue, slot),
        }
    }

    fn present_group(&mut self, queue: &QueueInfo, slot: ConsumerSlot) -> GroupId {
        let present = || self.parts.queues.group_of_consumer(queue, slot);
        *self.moved.groups.entry(queue.id.0).or_insert_with(present)
    }
}
