//! The interface through which a session reaches its node and its leader.

use leveret_bytes::{GroupId, NodeId};
use leveret_queue::Waiter;

#[cfg(doc)]
use super::GroupSession;
use super::Leader;
use super::lease::LeasePeriod;
use crate::protocol::{SessionId, ToLeader};

/// Carries a session's messages to its leader. Messages arrive in call order, except that credit
/// and early acks may change places with batches. After a loss, the session
/// is soon told to reattach.
pub trait Transport: Send + Sync {
    /// Sends a message, or drops it if the leader is unreachable. The next reattach resends what
    /// matters.
    fn send(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader);
    /// Like `send`, but may delay the message by a few milliseconds. Later messages do not overtake
    /// it.
    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader);
    /// The latest period of the delivery lease for the groups that a node leads. `None` if the
    /// transport has no leases. Called with the session's lock held.
    fn lease_period(&self, node: NodeId) -> Option<LeasePeriod>;
    /// The clock of [`Transport::lease_period`].
    fn now_ms(&self) -> u64;
    /// The table of moved queues that the node's sessions share.
    fn forwarding(&self) -> std::sync::Arc<super::Forwarding>;

    /// Resumes local consumers that waited for a slot in their channel's shared prefetch window.
    fn wake(&self, waiters: Vec<Waiter>);
    /// Asks another task to call [`GroupSession::resume_sending`] soon. Returns `false` if there is
    /// none, in which case the caller continues itself.
    fn relieve(&self, group: GroupId) -> bool;
    /// Has another task call [`GroupSession::end_turn`] once the tasks that are ready have run. Returns
    /// `false` if there is none. Called with the session's lock held.
    fn await_end_of_turn(&self, group: GroupId) -> bool;
}
