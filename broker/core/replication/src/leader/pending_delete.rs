//! Pending deletes: queues whose deletion is proposed to the metadata group. Requests that use such
//! a queue wait for the outcome.
//!
//! A queue gets here when it expires, when it loses its last consumer, or when a client deletes it
//! with `if-empty` or `if-unused`. The leader both checks the condition and requests the delete, so
//! nothing can come between the two. It first commits its decision to the group's log, so that a
//! leader elected in the meantime blocks the queue too. From a client's delete on, the queue refuses
//! publishes.
//!
//! A client's delete also gets here if the queue has pending dead letters. The leader removes
//! all else, commits that, and then requests that the queue becomes an ending queue. The log has no
//! decision in this case: the client's node repeats the request to the next leader.

use std::collections::{BTreeSet, VecDeque};

use leveret_bytes::QueueId;

use super::ReplicatedGroup;
use super::actions::Action;
use super::state::{AfterCommit, LeaderState};
use crate::protocol::{FromLeader, SessionId, ToLeader};

/// A client's request, as (session, request id).
type Requester = (SessionId, u64);

/// The reason for a pending delete, and its progress.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Cause {
    /// The queue expired or lost its last consumer, and no decision is in the log.
    #[default]
    Unused,
    /// The leader has decided to delete the queue, and the decision is not committed yet.
    Accepted,
    /// The decision is committed in the group's log.
    Committed,
}

/// The host's next step in `GroupHost::unused`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteStep {
    /// Propose the delete, and then call [`ReplicatedGroup::delete_finished`] whatever the outcome.
    Propose,
    /// Nothing. The group calls `GroupHost::unused` again when its decision is committed.
    AwaitCommit,
    /// Propose that the queue [becomes an ending queue](leveret_queue::Machine::is_overdue), and
    /// then call [`ReplicatedGroup::delete_finished`].
    End,
    /// Keep the queue, and call [`ReplicatedGroup::delete_finished`].
    Keep,
}

/// The pending delete of one queue.
#[derive(Default)]
pub(super) struct PendingDelete {
    cause: Cause,
    /// Requests that use the queue and wait for the outcome.
    pub(super) waiting: Vec<(SessionId, ToLeader)>,
    /// The request to reply to, and the message count for the reply.
    reply_to: Option<(Requester, u64)>,
    /// The delete is done when the queue has become an ending queue.
    keeps_letters: bool,
}

impl PendingDelete {
    /// A pending delete that a previous leader wrote to the log.
    pub(super) fn inherited() -> PendingDelete {
        PendingDelete {
            cause: Cause::Accepted,
            ..PendingDelete::default()
        }
    }
}

/// The queues that the group's log has recently removed. A lagging node's metadata may still have
/// them, and as the next leader it would serve them again.
#[derive(Default)]
pub(super) struct RemovedQueues {
    /// Each queue, and whether its delete was conditional.
    order: VecDeque<(QueueId, bool)>,
    ids: BTreeSet<QueueId>,
}

impl RemovedQueues {
    /// The metadata of a serving node lag by less than a second, and an id is never used again.
    const COUNT_MAX: usize = 256;

    pub(super) fn add(&mut self, id: QueueId, is_conditional: bool) {
        if self.ids.insert(id) {
            self.order.push_back((id, is_conditional));
        }
        if self.order.len() > Self::COUNT_MAX
            && let Some((oldest, _)) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    /// Forgets a queue that has moved back into the group.
    pub(super) fn forget(&mut self, id: QueueId) {
        if self.ids.remove(&id) {
            self.order.retain(|(other, _)| *other != id);
        }
    }

    pub(super) fn contains(&self, id: QueueId) -> bool {
        self.ids.contains(&id)
    }

    /// The queues whose deletes had no condition.
    pub(super) fn unconditional(&self) -> impl Iterator<Item = QueueId> {
        let all = self.order.iter();
        all.filter_map(|(id, is_conditional)| (!is_conditional).then_some(*id))
    }
}

impl LeaderState {
    /// Whether the metadata has made a queue an ending queue, which an expiry of 0 marks.
    fn has_ended(&self, id: QueueId) -> bool {
        let queue = self.machine.queue(id);
        queue.is_some_and(|queue| queue.settings().expires_ms == Some(0))
    }

    /// Forgets the sessions' consumers of a queue that is deleted.
    pub(super) fn forget_consumers(&mut self, id: QueueId) {
        let queue = self.machine.queue(id);
        for key in queue.iter().flat_map(|queue| queue.consumer_handles()) {
            for peer in self.peers.values_mut() {
                if peer
                    .consumers
                    .get(&key)
                    .is_some_and(|consumer| consumer.queue == id)
                {
                    peer.consumers.remove(&key);
                }
            }
        }
    }
}

impl ReplicatedGroup {
    /// Handles a `queue.delete`. The reply is `Removed` once the queue is deleted. It is `Counts` if
    /// a condition does not hold, or if there is none and the requester may propose the delete.
    pub(super) fn delete_if(
        &self,
        leading: &mut LeaderState,
        requester: Requester,
        id: QueueId,
        (if_empty, if_unused): (bool, bool),
        now_ms: u64,
    ) {
        let (session, request) = requester;
        let is_conditional = if_empty || if_unused;
        let counts = |ready, consumers| FromLeader::Counts {
            request,
            ready,
            consumers,
        };
        let Some(queue) = leading.machine.queue(id) else {
            let reply = if is_conditional {
                let messages = 0;
                FromLeader::Removed { request, messages }
            } else {
                counts(0, 0)
            };
            return self.send(leading, session, reply);
        };
        let messages = queue.messages_to_delete();
        let ready = queue.messages_at_stake();
        // Consumers on an unreachable node count until the node is marked down, although a new
        // leader does not know them.
        let consumers = (queue.depth().consumers).max(u32::from(leading.may_be_consumed(id)));
        if if_empty && ready > 0 || if_unused && consumers > 0 {
            return self.answer_read(leading, session, counts(ready, consumers));
        }
        let machine = &mut leading.machine;
        let effects = &mut leading.effects;
        if machine.has_pending_letters(id, now_ms, &*self.store, effects) {
            machine.set_conditional_delete(id, is_conditional);
            return self.delete_except_letters(leading, requester, id, now_ms);
        }
        if !is_conditional {
            return self.answer_read(leading, session, counts(messages, consumers));
        }
        let pending = PendingDelete {
            reply_to: Some((requester, messages)),
            ..PendingDelete::default()
        };
        leading.pending_deletes.insert(id, pending);
        self.log_delete(leading, id, now_ms);
    }

    /// Begins the delete of a queue that has pending dead letters.
    fn delete_except_letters(
        &self,
        leading: &mut LeaderState,
        requester: Requester,
        id: QueueId,
        now_ms: u64,
    ) {
        leading.forget_consumers(id);
        let machine = &mut leading.machine;
        let effects = &mut leading.effects;
        let messages = machine.delete_except_letters(id, now_ms, &*self.store, effects);
        let pending = PendingDelete {
            cause: Cause::Accepted,
            reply_to: Some((requester, messages)),
            keeps_letters: true,
            ..PendingDelete::default()
        };
        leading.pending_deletes.insert(id, pending);
        self.when_committed(leading, requester.0, AfterCommit::Delete(id), now_ms);
    }

    /// Writes the decision to delete a queue to the group's log. It cannot be revoked.
    fn log_delete(&self, leading: &mut LeaderState, id: QueueId, now_ms: u64) {
        let pending = leading.pending_deletes.entry(id).or_default();
        pending.cause = Cause::Accepted;
        let is_conditional = pending.reply_to.is_some();
        leading.machine.set_conditional_delete(id, is_conditional);
        leading.machine.close_permanently(id);
        leading.machine.announce(id, &mut leading.effects);
        self.collect_effects(leading, now_ms);
        leading.batch.leaving(id, is_conditional);
        leading.propose_now();
    }

    /// Holds back the reply to a declare of a deleted queue until every node knows of the deletion.
    /// An earlier leader may have proposed it, and the declaring node would still find the queue.
    pub(super) fn await_past_delete(
        &self,
        leading: &mut LeaderState,
        (session, request): Requester,
        queue: QueueId,
    ) {
        let declare = ToLeader::Counts {
            request,
            queue,
            touch: true,
        };
        let pending = leading.pending_deletes.entry(queue).or_default();
        pending.waiting.push((session, declare));
        self.actions.lock().push_back(Action::DeleteQueue(queue));
    }

    /// Asks the host to delete a queue, now that the decision is committed.
    pub(super) fn request_delete(&self, leading: &mut LeaderState, id: QueueId) {
        if let Some(pending) = leading.pending_deletes.get_mut(&id)
            && pending.cause == Cause::Accepted
        {
            pending.cause = Cause::Committed;
            self.actions.lock().push_back(Action::DeleteQueue(id));
        }
    }

    /// Restarts a queue's idle time for `x-expires`. A decision that is in the log still holds.
    pub fn restart_expiry(&self, id: QueueId, now_ms: u64) {
        if let Some(leading) = self.state.lock().leading.as_mut() {
            leading.machine.restart_expiry(id, now_ms);
        }
    }

    /// Decides the next step of a queue's deletion. An unused queue must have handed on its dead
    /// letters. It then makes no further ones until [`ReplicatedGroup::delete_finished`].
    /// A pinned queue is not deleted for being unused.
    pub fn prepare_delete(&self, id: QueueId, is_pinned: bool, now_ms: u64) -> DeleteStep {
        let mut guard = self.state.lock();
        let is_removed = guard.removed.contains(id);
        let step = match guard.leading.as_mut() {
            None => DeleteStep::Keep,
            // The delete is committed already. Its repetition returns when this node has applied it.
            Some(_) if is_removed => DeleteStep::Propose,
            Some(leading) => match leading
                .pending_deletes
                .get(&id)
                .map(|pending| (pending.cause, pending.keeps_letters))
            {
                Some((Cause::Committed, true)) if leading.has_ended(id) => DeleteStep::Keep,
                Some((Cause::Committed, true)) => DeleteStep::End,
                Some((Cause::Committed, false)) => DeleteStep::Propose,
                Some((Cause::Accepted, _)) => DeleteStep::AwaitCommit,
                Some((Cause::Unused, _)) | None if is_pinned => {
                    let (machine, effects) = (&mut leading.machine, &mut leading.effects);
                    machine.postpone_end(id, now_ms, &*self.store, effects);
                    DeleteStep::Keep
                }
                Some((Cause::Unused, _)) | None => self.end_if_unused(leading, id, now_ms),
            },
        };
        self.unlock_and_flush(guard, now_ms);
        step
    }

    fn end_if_unused(&self, leading: &mut LeaderState, id: QueueId, now_ms: u64) -> DeleteStep {
        let is_unused = !leading.machine.is_armed()
            && leading.machine.is_still_unused(id)
            && !leading.may_be_consumed(id);
        let (machine, effects) = (&mut leading.machine, &mut leading.effects);
        if is_unused && machine.is_overdue(id, now_ms) {
            return DeleteStep::End;
        }
        if !is_unused || !machine.close(id, now_ms, &*self.store, effects) {
            return DeleteStep::Keep;
        }
        // No client can declare an ending queue. It gets no decision in the log, because a declare of
        // its exchange revives a delay queue.
        if leading.has_ended(id) {
            return DeleteStep::Propose;
        }
        self.log_delete(leading, id, now_ms);
        DeleteStep::AwaitCommit
    }

    /// Asks the host again to delete a queue, after a change of the metadata leader dropped the
    /// proposal. Does nothing if this node has stopped leading the group.
    pub fn retry_delete(&self, id: QueueId) {
        let state = self.state.lock();
        let pending = state
            .leading
            .as_ref()
            .and_then(|l| l.pending_deletes.get(&id));
        if pending.is_some_and(|pending| pending.cause != Cause::Accepted) {
            self.actions.lock().push_back(Action::DeleteQueue(id));
        }
        drop(state);
        self.pump();
    }

    /// Finishes a delete requested through `GroupHost::unused`: replies to the client and resumes
    /// the requests that waited. The queue may still exist if no decision was logged.
    ///
    /// Returns `false` if a queue still exists although the decision is in the log. It must be
    /// deleted all the same, because a proposal of this or the previous leader may be in flight.
    /// The caller must then call [`ReplicatedGroup::retry_delete`] after a delay.
    pub fn delete_finished(&self, id: QueueId, now_ms: u64) -> bool {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            let is_owed = leading.pending_deletes.get(&id).is_some_and(|pending| {
                pending.cause != Cause::Unused && !(pending.keeps_letters && leading.has_ended(id))
            });
            if is_owed && leading.machine.queue(id).is_some() {
                return false;
            }
            leading.machine.reopen(id);
            let finished = leading.pending_deletes.remove(&id).unwrap_or_default();
            if let Some(((session, request), messages)) = finished.reply_to {
                self.send(leading, session, FromLeader::Removed { request, messages });
            }
            for (session, msg) in finished.waiting {
                match msg {
                    ToLeader::Counts { request, .. } if leading.machine.queue(id).is_none() => {
                        let reply = FromLeader::Counts {
                            request,
                            ready: 0,
                            consumers: 0,
                        };
                        self.send(leading, session, reply);
                    }
                    msg => self.handle(leading, &state.replica, session, msg, now_ms),
                }
            }
        }
        self.unlock_and_flush(guard, now_ms);
        true
    }
}
