//! The released entry points of a session.

use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_queue::{ConsumerSlot, QueueId, Waiter};

use super::message::{FromLeader, SessionId, ToLeader};
use crate::internal::SessionTransport;
use crate::session::{Leader, Session};
use crate::{Reply, protocol};

/// Carries a session's messages to its leader. Messages arrive in call order, except that credit
/// and early acks may change places with batches. After a loss, the session
/// is soon told to reattach.
pub trait Transport: Send + Sync {
    /// Sends a message, or drops it if the leader is unreachable. The next reattach resends what
    /// matters.
    fn send(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader);
    /// Like `send`, but may delay the message by a few milliseconds. Later messages do not overtake
    /// it.
    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader) {
        self.send(to, group, from, msg);
    }
    /// Whether every node that may lead can limit the credit of a connection's consumers together.
    fn has_credit_pools(&self) -> bool {
        false
    }
    /// Whether every node that may lead applies a batch with the number
    /// [`EARLY_ACKS`](crate::session::EARLY_ACKS).
    fn takes_early_acks(&self) -> bool {
        false
    }
    /// Resumes local consumers that waited for a slot in their channel's shared prefetch window.
    fn wake(&self, waiters: Vec<Waiter>);
    /// Asks another task to call [`Session::resume_sending`] soon. Returns `false` if there is
    /// none, in which case the caller continues itself.
    fn relieve(&self, _group: GroupId) -> bool {
        false
    }
}

/// Passes a session's calls to a program's transport, which has no delivery leases.
struct Adapter(Arc<dyn Transport>);

impl SessionTransport for Adapter {
    fn send(&self, to: Leader, group: GroupId, from: SessionId, msg: protocol::ToLeader) {
        self.0.send(to, group, from, msg.into())
    }

    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, msg: protocol::ToLeader) {
        self.0.send_later(to, group, from, msg.into())
    }

    fn has_credit_pools(&self) -> bool {
        self.0.has_credit_pools()
    }

    fn takes_early_acks(&self) -> bool {
        self.0.takes_early_acks()
    }

    fn wake(&self, waiters: Vec<Waiter>) {
        self.0.wake(waiters)
    }

    fn relieve(&self, group: GroupId) -> bool {
        self.0.relieve(group)
    }
}

impl Session {
    /// Creates a session that has no leader yet.
    pub fn new(id: SessionId, group: GroupId, transport: Arc<dyn Transport>) -> Session {
        Session::with_transport(id, group, Arc::new(Adapter(transport)))
    }

    /// Handles a message from a leader. Ignores it unless `from` is the current leader.
    pub fn receive(&self, from: Leader, msg: FromLeader) {
        self.handle_message(from, msg.into());
    }

    /// `basic.get`. `holder` is the passive consumer that is to hold the message until it is
    /// settled.
    pub fn get(&self, queue: QueueId, holder: Option<ConsumerSlot>, reply: &Arc<impl Reply>) {
        let holder = holder.map(ConsumerSlot::key);
        self.request(reply, |request| {
            ToLeader::Get {
                request,
                queue,
                holder,
            }
            .into()
        });
    }
}
