//! Reads the length that counts towards a queue's limits.

use leveret_queue::QueueId;
use leveret_topology::QueueInfo;

use super::peers::{ELECTION_TIMEOUT, LEADER_TIMEOUT};
use crate::QueueReports;
use crate::replicas::rpc::QueueQuery;

impl QueueReports {
    pub(super) fn length(&self, group: u32, id: QueueId) -> Option<(u64, u64)> {
        let group = self.queues.group_handle(group)?;
        group.with_machine(|machine| Some(machine.queue(id)?.length()))?
    }

    /// A queue's length in messages and bytes, or `None` if its leader does not answer. Blocks, so
    /// runtime threads must not call it.
    pub(crate) fn length_everywhere(&self, queue: &QueueInfo) -> Option<(u64, u64)> {
        let (group, id) = (queue.group, queue.id.0);
        self.queues.ask_leader(queue, ELECTION_TIMEOUT, |peer| {
            let Some(peer) = peer else {
                return self.length(group, id);
            };
            let query = QueueQuery::Length { group, queue: id };
            self.ask_peer(peer, query, LEADER_TIMEOUT)
        })
    }
}
