//! Pending deletes: queues whose deletion is proposed to the metadata group. Requests that use such
//! a queue wait for the outcome.
//!
//! A queue gets here when it expires, when it loses its last consumer, or when a client deletes it
//! with `if-empty` or `if-unused`. The leader both checks the condition and requests the delete, so
//! nothing can come between the two. It first commits its decision to the group's log, so that a
//! leader elected in the meantime blocks the queue too.

use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, QueueId, QueueRef};

use super::MirrorGroup;
use super::leading::Leading;
use super::link::Done;
use crate::message::{FromLeader, SessionId, ToLeader};

/// A client's request, as (session, request id).
type Asker = (SessionId, u64);

/// The reason for a pending delete, and its progress.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Cause {
    /// The queue expired or lost its last consumer.
    #[default]
    Unused,
    /// A client's conditional delete passed its check, and the decision is not committed yet.
    Granted,
    /// The decision is committed in the group's log.
    Committed,
}

/// The pending delete of one queue.
#[derive(Default)]
pub(super) struct Leaving {
    cause: Cause,
    /// Requests that use the queue and wait for the outcome.
    pub(super) waiting: Vec<(SessionId, ToLeader)>,
    /// The request to reply to, and the message count for the reply.
    asked: Option<(Asker, u64)>,
    /// The delete is `if-empty`, so publishes to the queue wait too, with everything that their
    /// sessions send afterwards.
    is_empty: bool,
}

impl Leaving {
    /// A pending delete that a previous leader wrote to the log.
    pub(super) fn inherited(is_empty: bool) -> Leaving {
        Leaving {
            cause: Cause::Granted,
            is_empty,
            ..Leaving::default()
        }
    }
}

/// Returns a queue's message and consumer counts. Publishes that await their commit count as
/// messages.
fn content(queue: &QueueRef<'_>) -> (u64, u32) {
    let depth = queue.depth();
    (depth.ready + queue.admitted(), depth.consumers)
}

impl Leading {
    /// Whether the message publishes to a queue with a pending `if-empty` delete.
    pub(super) fn fills_leaving(&self, up: &ToLeader) -> bool {
        let ToLeader::Batch { entry, .. } = up else {
            return false;
        };
        if self.leaving.is_empty() || entry.is_empty() {
            return false;
        }
        let is_filled = |id| self.leaving.get(&id).is_some_and(|l| l.is_empty);
        let entry = EntryBuf::shared(entry.clone());
        EntryReader::new(&entry).is_ok_and(|r| r.queues().any(|(id, _)| is_filled(id)))
    }
}

impl MirrorGroup {
    /// Handles a conditional `queue.delete`: writes the decision to the log, or replies with the
    /// counts that prevent it.
    pub(super) fn delete(
        &self,
        leading: &mut Leading,
        asker: Asker,
        id: QueueId,
        (if_empty, if_unused): (bool, bool),
        now_ms: u64,
    ) {
        let (session, request) = asker;
        let Some(queue) = leading.machine.queue(id) else {
            let messages = 0;
            return self.tell(leading, session, FromLeader::Purged { request, messages });
        };
        let messages = queue.depth().ready;
        let (ready, consumers) = content(&queue);
        // Consumers on an unreachable node count until the node is marked down, although a new
        // leader does not know them.
        let consumers = consumers.max(u32::from(leading.may_be_consumed(id)));
        if if_empty && ready > 0 || if_unused && consumers > 0 {
            let down = FromLeader::Counts {
                request,
                ready,
                consumers,
            };
            return self.tell(leading, session, down);
        }
        let leaving = Leaving {
            cause: Cause::Granted,
            asked: Some((asker, messages)),
            is_empty: if_empty,
            ..Leaving::default()
        };
        leading.leaving.insert(id, leaving);
        leading.machine.announce(id, &mut leading.effects);
        self.collect(leading, now_ms);
        leading.batch.leaving(id, if_empty);
        leading.hurry();
    }

    /// Asks the host to delete a queue, now that the decision is committed.
    pub(super) fn leave(&self, leading: &mut Leading, id: QueueId) {
        if let Some(leaving) = leading.leaving.get_mut(&id)
            && leaving.cause == Cause::Granted
        {
            leaving.cause = Cause::Committed;
            self.out.lock().push_back(Done::Unused(id));
        }
    }

    /// Whether a queue should still be deleted: a client's delete is committed, or the queue is
    /// unused.
    pub fn is_to_go(&self, id: QueueId) -> bool {
        let is_asked = {
            let state = self.state.lock();
            let leaving = state.leading.as_ref().and_then(|l| l.leaving.get(&id));
            leaving.is_some_and(|leaving| leaving.cause == Cause::Committed)
        };
        is_asked || self.is_unused(id)
    }

    /// Asks the host again to delete a queue, after a change of the metadata leader dropped the
    /// proposal. Does nothing if this node has stopped leading the group.
    pub fn leave_again(&self, id: QueueId) {
        let state = self.state.lock();
        let leaving = state.leading.as_ref().and_then(|l| l.leaving.get(&id));
        if leaving.is_some_and(|leaving| leaving.cause != Cause::Granted) {
            self.out.lock().push_back(Done::Unused(id));
        }
        drop(state);
        self.pump();
    }

    /// Finishes a delete requested through `GroupHost::unused`: replies to the client and resumes
    /// the requests that waited. A queue that was only unused may still exist.
    ///
    /// Returns `false` if a queue still exists although a client's delete was accepted. It must be
    /// deleted all the same, because a proposal of this or the previous leader may be in flight.
    /// The caller must then call [`MirrorGroup::leave_again`] after a delay.
    pub fn left(&self, id: QueueId, now_ms: u64) -> bool {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            let cause = leading.leaving.get(&id).map(|leaving| leaving.cause);
            if cause.is_some_and(|cause| cause != Cause::Unused)
                && leading.machine.queue(id).is_some()
            {
                return false;
            }
            let left = leading.leaving.remove(&id).unwrap_or_default();
            if let Some(((session, request), messages)) = left.asked {
                self.tell(leading, session, FromLeader::Purged { request, messages });
            }
            for (session, up) in left.waiting {
                self.handle(leading, &state.replica, session, up, now_ms);
            }
            if left.is_empty && !self.go_on(leading, &state.replica, now_ms) {
                drop(guard);
                self.step_down();
                return true;
            }
        }
        self.finish(guard, now_ms);
        true
    }
}
