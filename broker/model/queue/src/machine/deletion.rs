//! Decides on the messages that meet the deletion of their queue, and on its dead letters.
//!
//! A publish is routed before it is admitted, so its queue can be deleted in between. After an
//! unconditional deletion it is confirmed, as if it had come just before. A conditional delete has
//! counted the queue's messages without it, so it is refused. So is a publish to a missing queue
//! whose deletion the machine does not remember.

use std::collections::VecDeque;

use leveret_bytes::QueueId;

use super::{Effects, Lead, Machine, Outcome, QueueRef};
use crate::account::Reason;
use crate::queue::Queue;
use crate::{EntryBuilder, Store};

/// The latest queues that were deleted without a condition.
#[derive(Debug, Default)]
pub(super) struct UnconditionalDeletes(VecDeque<QueueId>);

impl UnconditionalDeletes {
    const COUNT_MAX: usize = 1024;
}

impl Machine {
    /// Marks a queue whose conditional delete has passed its check, or removes that mark. A marked
    /// queue refuses publishes and consumers.
    pub fn set_conditional_delete(&mut self, id: QueueId, is_pending: bool) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.has_conditional_delete = is_pending;
        }
    }

    /// Whether deleting the queue now would lose dead letters that are in flight, are due, or wait
    /// only for an unavailable target.
    pub fn has_pending_letters(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        self.with(id, now_ms, store, effects, Queue::has_pending_letters)
            .unwrap_or(false)
    }

    /// Deletes all of a queue but its pending dead letters, and cancels its consumers. The
    /// caller then makes it an ending queue. Returns the number of the ready and the stuck messages
    /// that it has removed.
    pub fn delete_except_letters(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64 {
        let is_replicated = self.lead != Lead::Local;
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.delete_consumers(is_replicated, ctx);
            queue.keep_only_pending_letters(ctx)
        })
        .unwrap_or(0)
    }

    /// Records that a queue was deleted without a condition, so that late publishes are confirmed.
    pub fn note_unconditional_delete(&mut self, id: QueueId) {
        let latest = &mut self.unconditional_deletes.0;
        if latest.len() >= UnconditionalDeletes::COUNT_MAX {
            latest.pop_front();
        }
        latest.push_back(id);
    }

    /// Whether publishes to a queue are refused because of its deletion.
    #[inline]
    pub fn is_refused_as_deleted(&self, id: QueueId) -> bool {
        match self.queues.get(&id) {
            Some(queue) => queue.has_conditional_delete,
            None => !self.unconditional_deletes.0.contains(&id),
        }
    }

    /// Refuses an entry's messages for the queues of [`Machine::is_refused_as_deleted`].
    #[cold]
    pub(super) fn refuse_deleted(&mut self, entry: &mut EntryBuilder, outcome: &mut Outcome) {
        let refuses = Vec::from_iter(entry.queues().map(|id| self.is_refused_as_deleted(id)));
        entry.refuse_where(|op, _, slot, offer| {
            let is_refused = refuses.get(slot) == Some(&true);
            if is_refused {
                outcome.refused.push(op);
                self.deleted.refuse(Reason::Deleted, offer.messages.into());
            }
            is_refused
        });
    }
}

impl QueueRef<'_> {
    /// The count that a delete reports: the ready messages, those that await their commit or a
    /// retry, and the stuck ones.
    pub fn messages_to_delete(&self) -> u64 {
        self.depth().ready + self.admitted() + self.retrying() + self.0.obstructed_letters()
    }

    /// The messages that a deletion would destroy, and that make `if-empty` fail. They include the
    /// unacked ones, those that await their commit, and dead letters that have not arrived.
    pub fn messages_at_stake(&self) -> u64 {
        self.account().waiting + self.admitted() + self.0.letters_in_admission()
    }
}
