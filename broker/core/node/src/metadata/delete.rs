//! Deletes of local queues. The check of a condition and the delete share the topology's write
//! lock.
//!
//! That lock does not stop a publish or a consumer that has already looked its queue up. The check
//! therefore also marks the queue under its group's lock, and the queue refuses them from then on.

use leveret_bytes::{Location, QueueId};
use leveret_topology::{Command, QueueInfo, Refusal, Topology};

use crate::queues::UnusedQueues;
use crate::{FollowUp, MetadataLog};

impl MetadataLog {
    /// Deletes a queue at once if `check` accepts its numbers of messages and consumers. The check
    /// and the delete are atomic. `is_conditional` says that `check` can fail.
    ///
    /// Returns the number of deleted messages and the location that must be durable before the
    /// client is answered, or the refusal of `check` or of the topology. Returns `None` if only the
    /// queue's leader can decide: see [`crate::Queues::delete_for`].
    pub(crate) fn try_delete_if(
        &self,
        queue: &QueueInfo,
        is_conditional: bool,
        check: impl Fn(u64, u32) -> Result<(), Refusal>,
    ) -> Option<Result<(u64, Option<Location>), Refusal>> {
        self.mode
            .is_standalone()
            .then(|| self.delete_if(queue, is_conditional, check))
    }

    fn delete_if(
        &self,
        queue: &QueueInfo,
        is_conditional: bool,
        check: impl Fn(u64, u32) -> Result<(), Refusal>,
    ) -> Result<(u64, Option<Location>), Refusal> {
        let id = queue.id;
        let Some(((_, mut delete), group)) =
            (self.queues.delete_command(id)).zip(self.queues.group(queue.group))
        else {
            return Ok((0, self.unsynced_change()));
        };
        let now_ms = self.base.now_ms();
        let mut follow_up = FollowUp::default();
        let mut messages = 0;
        let mut is_marked = false;
        // The command is chosen before the lock is taken. If the check finds dead letters on their
        // way, a second round keeps them.
        let submitted = loop {
            let mut has_letters = false;
            let submitted = self.submit_local_if(&Command::DeleteQueue(delete.clone()), |_| {
                let (checked, more) = group.with(|machine, store, effects| {
                    let Some(state) = machine.queue(id) else {
                        return Ok(());
                    };
                    check(state.messages_at_stake(), state.depth().consumers)?;
                    messages = state.messages_to_delete();
                    if delete.keeps_letters {
                        messages = machine.delete_except_letters(id, now_ms, store, effects);
                    } else if machine.has_pending_letters(id, now_ms, store, effects) {
                        has_letters = true;
                        return Err(Refusal::precondition("the queue has dead letters"));
                    }
                    is_marked = is_conditional;
                    machine.set_conditional_delete(id, is_conditional);
                    Ok(())
                });
                follow_up.merge(more);
                checked
            });
            if !has_letters {
                break submitted;
            }
            delete.keeps_letters = true;
        };
        if submitted.is_ok() && delete.keeps_letters {
            // A consumer or a message may have come between the check and the rename.
            let (late, more) = group.with(|machine, store, effects| {
                machine.delete_except_letters(id, now_ms, store, effects)
            });
            messages += late;
            follow_up.merge(more);
        }
        if submitted.is_err() && is_marked {
            group.with_machine(|machine| machine.set_conditional_delete(id, false));
        }
        self.queues.run_follow_up(follow_up, now_ms);
        Ok((messages, submitted?.1))
    }
}

impl UnusedQueues for MetadataLog {
    fn delete_unused(&self, id: QueueId) {
        let Some((queue, mut delete)) = self.queues.delete_command(id) else {
            return;
        };
        let (now_ms, mut follow_up) = (self.base.now_ms(), FollowUp::default());
        let is_pinned = self.base.topology().is_pinned(&queue);
        if is_pinned && let Some(group) = self.queues.group(queue.group) {
            let ((), follow_up) = group
                .with(|machine, store, effects| machine.postpone_end(id, now_ms, store, effects));
            return self.queues.run_follow_up(follow_up, now_ms);
        }
        let keeps_letters = (self.queues.group(queue.group))
            .is_some_and(|group| group.with_machine(|machine| machine.is_overdue(id, now_ms)));
        delete.keeps_letters = keeps_letters;
        let is_unused = |_: &Topology| {
            let mut may_go = false;
            if let Some(group) = self.queues.group(queue.group) {
                (may_go, follow_up) = group.with(|machine, store, effects| {
                    machine.is_still_unused(id)
                        && (keeps_letters || machine.close(id, now_ms, store, effects))
                });
            }
            let refusal = || Refusal::precondition("the queue is used again, or has dead letters");
            may_go.then_some(()).ok_or_else(refusal)
        };
        if let Err(error) = self.submit_local_if(&Command::DeleteQueue(delete), is_unused) {
            tracing::debug!(queue = %queue.name, %error, "unused queue was not deleted");
        }
        self.queues.run_follow_up(follow_up, now_ms);
    }
}
