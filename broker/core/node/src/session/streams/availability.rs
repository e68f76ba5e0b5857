//! Tells a connection of the stream protocol which streams are unavailable, and ends its wait for
//! their confirms.

use leveret_cluster::GroupId;
use leveret_topology::QueueInfo;

use crate::session::ClientSession;

impl ClientSession {
    /// Whether the node is a cluster member. Only then can one stream be unavailable alone.
    #[inline]
    pub fn is_replicated(&self) -> bool {
        self.parts.queues.is_replicated()
    }

    /// Whether the stream with this name exists, and lacks a majority or is stalled.
    pub fn is_stream_unavailable(&self, name: &str) -> bool {
        let queues = &self.parts.queues;
        self.stream_named(name)
            .is_some_and(|stream| queues.is_group_unavailable(queues.present_group(&stream)))
    }

    /// The queue with this name, if the node is a cluster member.
    pub fn stream_named(&self, name: &str) -> Option<std::sync::Arc<QueueInfo>> {
        if !self.is_replicated() {
            return None;
        }
        self.base
            .topology()
            .queue(&self.principal.vhost, name)
            .cloned()
    }

    /// Whether a stream is unavailable, or an alarm of its replicas would block the connection.
    pub fn refuses_publishes(&self, stream: &QueueInfo) -> bool {
        let group = self.parts.queues.present_group(stream);
        self.parts.queues.is_group_unavailable(group)
            || self.alarm().is_none() && self.base.blocker.is_group_blocked(group)
    }

    /// The group that holds a stream now.
    pub fn group_of_stream(&self, stream: &QueueInfo) -> GroupId {
        self.parts.queues.present_group(stream)
    }

    /// Identifies the batch that has waited longest for its commit.
    pub fn oldest_unconfirmed(&self) -> Option<(GroupId, u64)> {
        self.confirms.oldest_part()
    }

    /// Rejects the unconfirmed publishes to unavailable groups, and to the `stalled` one, which
    /// thereby becomes unavailable. Returns whether there were any. They may still be stored.
    pub fn give_up_publishes(&mut self, stalled: Option<GroupId>) -> bool {
        let (queues, mut has_any) = (&self.parts.queues, false);
        self.confirms.give_up(|part| {
            let is_given_up = (stalled == Some(part.group)
                || queues.is_group_unavailable(part.group))
                && queues.committed(part.group) < part.number;
            if is_given_up && stalled == Some(part.group) {
                queues.note_stall(part.group, part.number);
            }
            has_any |= is_given_up;
            is_given_up
        });
        if has_any {
            self.outbox.wake();
        }
        has_any
    }
}
