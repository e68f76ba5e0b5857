//! The interface through which a group reaches its node and its sessions.

use bytes::Bytes;
use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::DeadLetter;

use super::Flow;
#[cfg(doc)]
use super::ReplicatedGroup;
use crate::protocol::{FromLeader, SessionId};
use crate::session::Leader;

/// The services that a group needs from its node.
pub trait GroupHost: Send + Sync {
    /// Proposes an entry to Raft, preserving call order. Either this node applies the entry, or it
    /// stops leading.
    fn propose(&self, group: GroupId, term: LastingTerm, payload: Bytes);
    /// Sends a message to a session, preserving call order.
    fn send_reply(&self, to: SessionId, group: GroupId, from: Leader, reply: FromLeader);
    /// Like `send_reply`, for deliveries from `queue`. They may change places with those of other
    /// queues and with reports of commits. The other consumers of a stream may get the same
    /// messages.
    fn deliver(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        queue: QueueId,
        is_stream: bool,
        deliveries: FromLeader,
    );
    /// Whether nothing large is in flight to a node. One message can then carry the deliveries of
    /// several queues, although it cannot pass an earlier one.
    fn is_link_clear(&self, node: NodeId) -> bool;
    /// Routes a dead letter to its target queues.
    fn dead_letter(&self, group: GroupId, dead: DeadLetter);
    /// Has another task call [`ReplicatedGroup::take_transaction_work`] soon. Called with the
    /// group's lock held.
    fn transactions_changed(&self, group: GroupId);

    /// Continues the deletion of a queue with the step that [`ReplicatedGroup::prepare_delete`]
    /// returns.
    fn unused(&self, group: GroupId, queue: QueueId);
    /// Whether the metadata have a queue, in any group. Called with the metadata lock held.
    fn has_queue(&self, queue: QueueId) -> bool;

    /// Whether the leader lease is valid, so that no other node delivers this leader's messages.
    fn has_leader_lease(&self, group: GroupId) -> bool;
    /// Asks a majority whether it still follows `leader`, and calls `leadership_confirmed` on the
    /// group once it does. Returns `false` if no other node can lead, and nothing is asked. Called
    /// with the group's lock held.
    fn confirm_leadership(&self, group: GroupId, leader: Leader) -> bool;
    /// Whether a peer may have a valid delivery lease, even if this node cannot reach it. Called
    /// with the group's lock held.
    fn may_hold_lease(&self, node: NodeId) -> bool;
    /// How far this node's clock is ahead of the session's, in milliseconds; `None` if unknown.
    fn ahead_ms(&self, of: SessionId) -> Option<i64>;
    /// The round trip to a node; zero if it is this one or unknown. Called with the group's lock
    /// held.
    fn round_trip(&self, node: NodeId) -> std::time::Duration;
    /// A node's name for the log. Called with the group's lock held.
    fn node_name(&self, node: NodeId) -> String;
    /// Schedules [`ReplicatedGroup::tick`] for `at_ms`, which is earlier than the previous
    /// deadline.
    fn timer(&self, group: GroupId, at_ms: u64);
    /// Asks another task to call [`ReplicatedGroup::pump`] soon. Returns `false` if there is none,
    /// in which case the caller continues itself.
    fn relieve(&self, group: GroupId) -> bool;
    /// Whether an entry with publishes is held for the node's next round of proposals. If so, the
    /// host must call [`ReplicatedGroup::propose_held`] soon. `flow` is that of the entry's first
    /// batch. Called with the group's lock held.
    fn holds_proposal(&self, group: GroupId, flow: Flow) -> bool;
    /// Called after the group has discarded its leader state, with the group's lock held.
    fn stepped_down(&self, group: GroupId);
    /// Calls [`GroupSession::pause_publishers`](crate::session::GroupSession::pause_publishers) on `node`. The
    /// call may be lost.
    fn pause_publishers(&self, node: NodeId, group: GroupId, queue: QueueId, pause_ms: u8);
    /// Called before this node applies a committed entry, for message tracing.
    fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64);
}
