//! Lets a connection follow the queues that move to other groups, with its publishes and settles.
//!
//! Its consumers keep the group that they attached in. That group's session would forward their
//! acks, but they would then depend on the group, so the connection sends them to the present one.

use leveret_bytes::{GroupId, QueueId};

use super::Publisher;
use crate::session::ClientSession;

/// Bounds the entries of queues that a connection has ceased to use.
pub(in crate::session) const GROUPS_MAX: usize = 4096;

/// What one connection knows of moves.
#[derive(Debug, Default)]
pub(super) struct Moved {
    /// The version of the moves before the latest route was computed.
    routed: u64,
    /// The version of the moves at the last settle, and the groups of settled queues under it.
    settling: u64,
    settle_groups: rustc_hash::FxHashMap<QueueId, GroupId>,
}

impl Publisher {
    /// Puts the batch's settles into the parts of their queues' present groups.
    #[inline]
    pub(super) fn regroup_settles(&mut self) {
        if let version @ 1.. = self.queues.moves_version() {
            self.regroup_settles_at(version);
        }
    }

    fn regroup_settles_at(&mut self, version: u64) {
        let queues = &self.queues;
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
}

impl ClientSession {
    /// Submits the batch's messages if the route that was just computed may lead to their queues
    /// through another group. `version` is that of the moves before the routing.
    pub(in crate::session) fn submit_if_moved(&mut self, version: u64) {
        if std::mem::replace(&mut self.publisher.moved.routed, version)
            == self.parts.queues.moves_version()
        {
            return;
        }
        self.finish_fanout();
        for group in self.publisher.batch.touched.clone() {
            if self.publisher.batch.part(group).entry.is_some() {
                self.submit_full_entry(group);
            }
        }
    }
}
