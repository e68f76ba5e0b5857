//! One queue group of either kind.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, GetResult, Limiter, QueueView, Settings, StoreError,
};

use super::follow_up::FollowUp;
use super::local::QueueGroup;
use super::replicated::GroupMember;
use crate::Queues;
use crate::clients::pending_reply::{Answer, PendingReply};

/// A queue group of either kind. It only borrows, so getting one costs no reference count.
///
/// A method that returns `Option<Answer>` returns `None` if the answer comes later, through
/// `reply`.
#[derive(Clone, Copy)]
pub(crate) enum GroupHandle<'a> {
    /// A local group, and the part that runs its follow-up work.
    Local(&'a Queues, &'a QueueGroup),
    Replicated(GroupMember<'a>),
}

/// Operations of clients. The caller must hold no lock of the node.
impl GroupHandle<'_> {
    /// Attaches a consumer.
    pub(crate) fn attach(
        self,
        queue: QueueId,
        spec: ConsumerSpec,
        cancel_on_failover: bool,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self {
            Self::Local(_, group) => Some(Answer::Attached(group.consume(queue, spec, now_ms))),
            Self::Replicated(group) => {
                group.attach(queue, spec, cancel_on_failover, reply);
                None
            }
        }
    }

    /// Delivers a queue's ready messages after an attach. A replicated group's leader does that
    /// unprompted.
    pub(crate) fn deliver(self, queue: QueueId, now_ms: u64) {
        if let Self::Local(queues, group) = self {
            queues.run_follow_up(group.run(queue, now_ms), now_ms);
        }
    }

    /// Stops deliveries to a consumer whose channel is closing.
    pub(crate) fn stop_deliveries(self, queue: QueueId, slot: ConsumerSlot, now_ms: u64) {
        match self {
            Self::Local(queues, group) => {
                queues.run_follow_up(group.stop_deliveries(queue, slot, now_ms), now_ms)
            }
            Self::Replicated(group) => group.session().stop_deliveries(slot),
        }
    }

    /// Cancels a consumer. Answers once all its deliveries have reached this node.
    pub(crate) fn cancel(
        self,
        queue: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self {
            Self::Local(queues, group) => {
                queues.run_follow_up(group.cancel(queue, slot, now_ms), now_ms);
                Some(Answer::Ended)
            }
            Self::Replicated(group) => {
                group.session().cancel(slot, reply);
                None
            }
        }
    }

    /// Detaches a consumer and requeues its unacknowledged messages.
    pub(crate) fn release(self, queue: QueueId, slot: ConsumerSlot, now_ms: u64) {
        match self {
            Self::Local(queues, group) => {
                queues.run_follow_up(group.release(queue, slot, now_ms), now_ms)
            }
            Self::Replicated(group) => group.session().release(slot),
        }
    }

    /// Says that a consumer's deliveries from number `first` on never reached its client.
    pub(crate) fn mark_unsent(self, queue: QueueId, slot: ConsumerSlot, first: u64) {
        match self {
            Self::Local(_, group) => {
                group.with_machine(|machine| machine.mark_unsent(queue, slot, first))
            }
            Self::Replicated(group) => group.session().mark_unsent(slot, first),
        }
    }

    /// Says that a consumer leaves in order, so that its unacked deliveries have not failed.
    pub(crate) fn mark_detached(self, queue: QueueId, slot: ConsumerSlot) {
        match self {
            Self::Local(_, group) => {
                group.with_machine(|machine| machine.mark_detached(queue, slot))
            }
            Self::Replicated(group) => group.session().mark_detached(slot),
        }
    }

    /// See [`leveret_queue::Machine::set_late`].
    pub(crate) fn set_late(
        self,
        queue: QueueId,
        slot: ConsumerSlot,
        timeout_ms: Option<u64>,
        now_ms: u64,
    ) {
        match self {
            Self::Local(queues, group) => {
                let ((), follow_up) = group.with(|machine, store, effects| {
                    machine.set_late(queue, slot, timeout_ms, now_ms, store, effects);
                });
                queues.run_follow_up(follow_up, now_ms);
            }
            Self::Replicated(group) => group.session().set_late(slot, timeout_ms),
        }
    }

    /// Adds annotations to the message of an unacked delivery.
    pub(crate) fn annotate(
        self,
        queue: QueueId,
        (slot, number): (ConsumerSlot, u64),
        annotations: &[u8],
        now_ms: u64,
    ) {
        match self {
            Self::Local(queues, group) => {
                let ((), follow_up) = group.with(|machine, store, effects| {
                    if let Some(seq) = machine.unacked_seq(queue, slot, number) {
                        machine.annotate(queue, seq, annotations, now_ms, store, effects);
                    }
                });
                queues.run_follow_up(follow_up, now_ms);
            }
            Self::Replicated(group) => group.session().annotate(slot, number, annotations),
        }
    }

    /// Subjects a consumer to a shared prefetch window.
    pub(crate) fn set_limiter(self, queue: QueueId, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        match self {
            Self::Local(_, group) => group.set_limiter(queue, slot, limiter),
            Self::Replicated(group) => group.session().share_window(slot, limiter),
        }
    }

    /// Counts the messages that a consumer could get.
    pub(crate) fn backlog(self, queue: QueueId, slot: ConsumerSlot, reply: &Arc<PendingReply>) {
        match self {
            Self::Local(_, group) => {
                let backlog = group.with_machine(|machine| machine.queue(queue)?.backlog(slot));
                reply.set(Answer::Counts(backlog.unwrap_or(0), 1));
            }
            Self::Replicated(group) => group.session().backlog(queue, slot, reply),
        }
    }

    /// Fetches one message.
    pub(crate) fn get(
        self,
        queue: QueueId,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self {
            Self::Local(queues, group) => {
                Some(Answer::Got(queues.get_local(group, queue, holder, now_ms)))
            }
            Self::Replicated(group) => {
                group.session().fetch(queue, holder, reply);
                None
            }
        }
    }

    /// Removes a queue's ready messages.
    pub(crate) fn purge(
        self,
        queue: QueueId,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self {
            Self::Local(queues, group) => {
                let (purged, follow_up) = group.purge(queue, now_ms);
                queues.run_follow_up(follow_up, now_ms);
                Some(Answer::Purged(purged))
            }
            Self::Replicated(group) => {
                group.session().purge(queue, reply);
                None
            }
        }
    }

    /// Counts a queue's ready messages and consumers. `touch` restarts its `x-expires` timer.
    pub(crate) fn counts(
        self,
        queue: QueueId,
        touch: bool,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self {
            Self::Local(_, group) => {
                if touch {
                    group.touch(queue, now_ms);
                }
                let (ready, consumers) = group.counts(queue);
                Some(Answer::Counts(ready, consumers))
            }
            Self::Replicated(group) => {
                group.session().counts(queue, touch, reply);
                None
            }
        }
    }
}

/// Changes that follow the metadata. The caller holds the metadata lock, so follow-up work is added
/// to `follow_up` instead of being run.
impl GroupHandle<'_> {
    pub(crate) fn create(
        self,
        queue: QueueId,
        settings: Settings,
        now_ms: u64,
        follow_up: &mut FollowUp,
    ) {
        match self {
            Self::Local(_, group) => follow_up.merge(group.create(queue, settings, now_ms)),
            Self::Replicated(group) => group.create(queue, settings, now_ms),
        }
    }

    pub(crate) fn update(
        self,
        queue: QueueId,
        settings: Settings,
        now_ms: u64,
        follow_up: &mut FollowUp,
    ) {
        match self {
            Self::Local(_, group) => follow_up.merge(group.update(queue, settings, now_ms)),
            Self::Replicated(group) => group.replica().update(queue, settings, now_ms),
        }
    }

    pub(crate) fn remove(self, queue: QueueId, now_ms: u64, follow_up: &mut FollowUp) {
        match self {
            Self::Local(_, group) => follow_up.merge(group.remove(queue).1),
            Self::Replicated(group) => group.replica().remove(queue, now_ms),
        }
    }
}

/// Background work and queries on this node's copy of the group.
impl GroupHandle<'_> {
    /// The time at which [`Self::tick`] is due, or `u64::MAX` without a timer.
    pub(crate) fn next_timer_ms(self) -> u64 {
        match self {
            Self::Local(_, group) => group.next_timer_ms(),
            Self::Replicated(group) => group.replica().next_timer_ms(),
        }
    }

    /// Runs the timers that are due.
    pub(crate) fn tick(self, now_ms: u64) {
        match self {
            Self::Local(queues, group) => queues.run_follow_up(group.tick(now_ms), now_ms),
            Self::Replicated(group) => group.replica().tick(now_ms),
        }
    }

    pub(crate) fn id(self) -> GroupId {
        match self {
            Self::Local(_, group) => group.id(),
            Self::Replicated(group) => group.replica().id(),
        }
    }

    /// Runs [`leveret_queue::Machine::clock_changed`], if this node serves the queues.
    pub(crate) fn clock_changed(self, now_ms: u64) {
        self.change(now_ms, |machine, _| machine.clock_changed(now_ms));
    }

    /// Runs [`leveret_queue::Machine::sweep_keys`], if this node serves the queues.
    pub(crate) fn sweep_keys(self, is_deleted: &dyn Fn(u64) -> bool, now_ms: u64) -> bool {
        match self {
            Self::Local(queues, group) => {
                let reached_ms = queues.base.queue_time.clock().reached_ms(now_ms);
                let (has_more, follow_up) = group.with(|machine, _, effects| {
                    machine.sweep_keys(is_deleted, reached_ms, effects)
                });
                queues.run_follow_up(follow_up, now_ms);
                has_more
            }
            Self::Replicated(group) => group.replica().sweep_keys(is_deleted, now_ms),
        }
    }

    /// Like [`Self::with_machine`], for work that has effects. The caller must hold no lock.
    pub(crate) fn change<R>(
        self,
        now_ms: u64,
        work: impl FnOnce(&mut leveret_queue::Machine, &mut leveret_queue::Effects) -> R,
    ) -> Option<R> {
        match self {
            Self::Local(queues, group) => {
                let (result, follow_up) = group.with(|machine, _, effects| work(machine, effects));
                queues.run_follow_up(follow_up, now_ms);
                Some(result)
            }
            Self::Replicated(group) => group.replica().with_leading_machine(now_ms, work),
        }
    }

    /// Runs `work` on the queue machine under the group's lock, if this node serves the queues.
    pub(crate) fn with_machine<R>(
        self,
        work: impl FnOnce(&mut leveret_queue::Machine) -> R,
    ) -> Option<R> {
        match self {
            Self::Local(_, group) => Some(group.with_machine(work)),
            Self::Replicated(group) => group.replica().with_machine(work),
        }
    }

    /// Whether this node may have been replaced as leader without knowing it, because it is in a
    /// minority. It then reports no figures.
    pub(crate) fn is_cut_off(self) -> bool {
        matches!(self, Self::Replicated(group) if group.is_cut_off())
    }

    /// Stats snapshots of the group's queues, if this node serves them.
    pub(crate) fn views(self) -> Vec<QueueView> {
        match self {
            Self::Local(_, group) => group.views(),
            Self::Replicated(_) if self.is_cut_off() => Vec::new(),
            Self::Replicated(group) => group.replica().views(),
        }
    }

    /// Reads ready messages without removing them, if this node serves the queue.
    pub(crate) fn peek(
        self,
        queue: QueueId,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        match self {
            Self::Local(_, group) => group.peek(queue, skip, count),
            Self::Replicated(group) => group.replica().peek(queue, skip, count),
        }
    }
}
