//! The released entry points of a group.

use std::sync::Arc;

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_queue::{DeadLetter, QueueId, Replica};

use super::message::{FromLeader, SessionId, ToLeader};
use crate::internal::LeaderHost;
use crate::leader::{Flow, ReplicatedGroup};
use crate::session::Leader;
use crate::{BodyStore, protocol};

/// The services that a group needs from its node.
pub trait GroupHost: Send + Sync {
    /// Proposes an entry to Raft, preserving call order. Either this node applies the entry, or it
    /// stops leading.
    fn propose(&self, group: GroupId, term: u64, payload: Bytes);
    /// Sends a message to a session, preserving call order.
    fn tell(&self, to: SessionId, group: GroupId, from: Leader, reply: FromLeader);
    /// Like `tell`, for deliveries from `queue`. They may change places with those of other queues
    /// and with reports of commits.
    fn deliver(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        _queue: QueueId,
        deliveries: FromLeader,
    ) {
        self.tell(to, group, from, deliveries);
    }
    /// Like `deliver`, for a stream, whose other consumers may get the same messages.
    fn deliver_stream(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        queue: QueueId,
        deliveries: FromLeader,
    ) {
        self.deliver(to, group, from, queue, deliveries);
    }
    /// Routes a dead letter to its target queues.
    fn dead_letter(&self, group: GroupId, dead: DeadLetter);
    /// Continues the deletion of a queue with the step that [`ReplicatedGroup::prepare_delete`]
    /// returns.
    fn unused(&self, group: GroupId, queue: QueueId);
    /// Whether the leader lease is valid, so that no other node can be leading.
    fn is_sure(&self, group: GroupId) -> bool;
    /// How far this node's clock is ahead of the session's, in milliseconds; `None` if unknown.
    fn ahead_ms(&self, _of: SessionId) -> Option<i64> {
        None
    }
    /// A node's name for the log. Called with the group's lock held.
    fn node_name(&self, node: u64) -> String {
        format!("node {node}")
    }
    /// Schedules [`ReplicatedGroup::tick`] for `at_ms`, which is earlier than the previous
    /// deadline.
    fn timer(&self, group: GroupId, at_ms: u64);
    /// Asks another task to call [`ReplicatedGroup::pump`] soon. Returns `false` if there is none,
    /// in which case the caller continues itself.
    fn relieve(&self, _group: GroupId) -> bool {
        false
    }
    /// Whether an entry with publishes is held for the node's next round of proposals. If so, the
    /// host must call [`ReplicatedGroup::propose_held`] soon. `flow` is that of the entry's first
    /// batch. Called with the group's lock held.
    fn holds_proposal(&self, _group: GroupId, _flow: Flow) -> bool {
        false
    }
    /// Called after the group has discarded its leader state, with the group's lock held.
    fn stepped_down(&self, _group: GroupId) {}
    /// Calls [`Session::pause_publishers`](crate::session::Session::pause_publishers) on `node`. The
    /// call may be lost.
    fn pause_publishers(&self, _node: u64, _group: GroupId, _queue: QueueId, _pause_ms: u8) {}
    /// Called before this node applies a committed entry, for message tracing.
    fn applied(&self, _group: GroupId, _index: u64, _payload: &Bytes, _now_ms: u64) {}
}

/// Passes a group's calls to a program's host, which has no delivery leases.
struct Adapter(Arc<dyn GroupHost>);

impl LeaderHost for Adapter {
    fn propose(&self, group: GroupId, term: u64, payload: Bytes) {
        self.0.propose(group, term, payload)
    }

    fn send_reply(&self, to: SessionId, group: GroupId, from: Leader, reply: protocol::FromLeader) {
        self.0.tell(to, group, from, reply.into())
    }

    fn deliver(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        queue: QueueId,
        deliveries: protocol::FromLeader,
    ) {
        self.0.deliver(to, group, from, queue, deliveries.into())
    }

    fn deliver_stream(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        queue: QueueId,
        deliveries: protocol::FromLeader,
    ) {
        self.0
            .deliver_stream(to, group, from, queue, deliveries.into())
    }

    fn dead_letter(&self, group: GroupId, dead: DeadLetter) {
        self.0.dead_letter(group, dead)
    }

    fn unused(&self, group: GroupId, queue: QueueId) {
        self.0.unused(group, queue)
    }

    fn has_leader_lease(&self, group: GroupId) -> bool {
        self.0.is_sure(group)
    }

    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        self.0.ahead_ms(of)
    }

    fn node_name(&self, node: u64) -> String {
        self.0.node_name(node)
    }

    fn timer(&self, group: GroupId, at_ms: u64) {
        self.0.timer(group, at_ms)
    }

    fn relieve(&self, group: GroupId) -> bool {
        self.0.relieve(group)
    }

    fn holds_proposal(&self, group: GroupId, flow: Flow) -> bool {
        self.0.holds_proposal(group, flow)
    }

    fn stepped_down(&self, group: GroupId) {
        self.0.stepped_down(group)
    }

    fn pause_publishers(&self, node: u64, group: GroupId, queue: QueueId, pause_ms: u8) {
        self.0.pause_publishers(node, group, queue, pause_ms)
    }

    fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64) {
        self.0.applied(group, index, payload, now_ms)
    }
}

impl ReplicatedGroup {
    /// Creates a follower from a replica, usually that of a checkpoint. `node` is this node's id.
    pub fn new(
        id: GroupId,
        node: u64,
        replica: Replica,
        store: Arc<BodyStore>,
        host: Arc<dyn GroupHost>,
    ) -> ReplicatedGroup {
        ReplicatedGroup::with_host(id, node, replica, store, Arc::new(Adapter(host)))
    }

    /// Handles a message that a local or remote session addressed to `leader`.
    pub fn receive(&self, session: SessionId, leader: Leader, msg: ToLeader, now_ms: u64) {
        self.handle_message(session, leader, msg.into(), now_ms);
    }
}
