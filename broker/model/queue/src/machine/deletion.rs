//! Decides on the messages that meet the deletion of their queue.
//!
//! A publish is routed before it is admitted, so its queue can be deleted in between. After an
//! unconditional deletion it is confirmed, as if it had come just before. A conditional delete has
//! counted the queue's messages without it, so it is refused. So is a publish to a missing queue
//! whose deletion the machine does not remember.

use std::collections::VecDeque;

use super::{Machine, Outcome, QueueRef};
use crate::account::Reason;
use crate::{EntryBuilder, QueueId};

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
    /// The messages that a deletion would destroy, and that make `if-empty` fail. They include the
    /// unacked ones, those that await their commit, and dead letters that have not arrived.
    pub fn messages_at_stake(&self) -> u64 {
        self.account().waiting + self.admitted() + self.0.letters_in_admission()
    }
}
