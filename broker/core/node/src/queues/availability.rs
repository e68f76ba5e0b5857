//! Which replicated groups are known not to answer. The stream protocol refuses their streams'
//! commands, where the other protocols wait.

use leveret_bytes::GroupId;
use leveret_topology::QueueInfo;
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::Queues;

/// For each stalled group, the batch of this node's session whose commit ends the stall.
#[derive(Debug, Default)]
pub(crate) struct Stalls(Mutex<LiteMap<GroupId, u64>>);

impl Queues {
    /// Records that a connection has given up the batch `number`. No connection counts its bytes as
    /// in flight now, so the group must get no further ones until it commits.
    pub(crate) fn note_stall(&self, group: GroupId, number: u64) {
        let mut stalls = self.stalls.0.lock();
        let awaited = stalls.entry(group).or_default();
        *awaited = number.max(*awaited);
    }

    /// Whether a group lacks a reachable majority or is stalled. An election does not count.
    pub(crate) fn is_group_unavailable(&self, group: GroupId) -> bool {
        self.cluster().is_some_and(|cluster| {
            let awaited = self.stalls.0.lock().get(&group).copied();
            awaited.is_some_and(|number| self.committed(group) < number)
                || cluster.majorities.is_waiting(group)
        })
    }

    /// The group that has a queue now.
    pub(crate) fn present_group(&self, queue: &QueueInfo) -> GroupId {
        self.group_of(queue.id, queue.group)
    }
}
