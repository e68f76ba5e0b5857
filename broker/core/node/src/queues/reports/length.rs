//! Reads the length that counts towards a queue's limits.

use leveret_bytes::internal::ClusterFeature;
use leveret_queue::QueueId;
use leveret_topology::QueueInfo;

use super::{ELECTION_TIMEOUT, VIEW_TIMEOUT};
use crate::QueueReports;
use crate::replicas::rpc::RequestKind;

/// Follows the body of a `View` request to ask for the length instead. It needs cluster version 7.
pub(super) const REQUEST: &[u8] = b"length";

impl QueueReports {
    fn length(&self, group: u32, id: QueueId) -> Option<(u64, u64)> {
        let group = self.queues.group_handle(group)?;
        group.with_machine(|machine| Some(machine.queue(id)?.length()))?
    }

    /// A queue's length in messages and bytes, or `None` if its leader does not answer. Below
    /// cluster version 7, another node reports only the ready messages. Blocks, so runtime threads
    /// must not call it.
    pub(crate) fn length_everywhere(&self, queue: &QueueInfo) -> Option<(u64, u64)> {
        let (group, id) = (queue.group, queue.id.0);
        self.queues.ask_leader(queue, ELECTION_TIMEOUT, |peer| {
            let Some(peer) = peer else {
                return self.length(group, id);
            };
            if !ClusterFeature::QueueLengths.is_on(&self.base) {
                let depth = self.view_everywhere(queue)?.depth;
                return Some((depth.ready, depth.ready_bytes));
            }
            let request = [&id.to_le_bytes()[..], &group.to_le_bytes(), REQUEST].concat();
            let rpc = &self.queues.cluster()?.rpc;
            let reply = rpc.request_blocking(peer, RequestKind::View, &request, VIEW_TIMEOUT)?;
            let (messages, bytes) = reply.split_first_chunk::<8>()?;
            let bytes = bytes.try_into().ok()?;
            Some((u64::from_le_bytes(*messages), u64::from_le_bytes(bytes)))
        })
    }

    /// Encodes a queue's length for a peer: messages and bytes, as little-endian `u64`.
    pub(super) fn encode_length(&self, group: u32, id: QueueId) -> Option<Vec<u8>> {
        let (messages, bytes) = self.length(group, id)?;
        Some([messages, bytes].map(u64::to_le_bytes).concat())
    }
}
