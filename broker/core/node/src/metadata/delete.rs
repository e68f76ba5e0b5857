//! Conditional deletes of local queues. The check and the delete share the topology's write lock.

use leveret_storage::Location;
use leveret_topology::{QueueInfo, Refusal};

use crate::queues::UnusedQueues;
use crate::{FollowUp, MetadataLog};

impl MetadataLog {
    /// Deletes a queue at once if `check` accepts its numbers of ready messages and consumers. The
    /// check and the delete are atomic.
    ///
    /// Returns the number of deleted messages and the location that must be durable before the
    /// client is answered, or the refusal of `check` or of the topology. Returns `None` if only the
    /// queue's leader can decide: see [`crate::Queues::delete_for`].
    pub fn try_delete_if(
        &self,
        queue: &QueueInfo,
        check: impl FnOnce(u64, u32) -> Result<(), Refusal>,
    ) -> Option<Result<(u64, Option<Location>), Refusal>> {
        self.mode
            .is_standalone()
            .then(|| self.delete_if(queue, check))
    }

    /// Deletes a local queue if `check` accepts its numbers of ready messages and consumers. The
    /// check and the delete are atomic.
    ///
    /// Returns the number of deleted messages and the location that must be durable before the
    /// client is answered.
    ///
    /// # Errors
    /// Returns the refusal of `check` or of the topology.
    pub fn delete_if(
        &self,
        queue: &QueueInfo,
        check: impl FnOnce(u64, u32) -> Result<(), Refusal>,
    ) -> Result<(u64, Option<Location>), Refusal> {
        let Some((_, command)) = self.queues.delete_command(queue.id.0) else {
            return Ok((0, self.unsynced_change()));
        };
        let mut messages = 0;
        let (_, at) = self.submit_local_if(&command, || {
            let (ready, consumers) = self.queues.counts(queue);
            let retrying = |machine: &mut leveret_queue::Machine| {
                machine
                    .queue(queue.id.0)
                    .map_or(0, |state| state.retrying() + state.stuck_dead_letters())
            };
            let group = self.queues.group(queue.group);
            messages = ready + group.map_or(0, |group| group.with_machine(retrying));
            check(messages, consumers)
        })?;
        Ok((messages, at))
    }
}

impl UnusedQueues for MetadataLog {
    fn delete_unused(&self, id: u64) {
        let Some((queue, command)) = self.queues.delete_command(id) else {
            return;
        };
        let (now_ms, mut follow_up) = (self.base.now_ms(), FollowUp::default());
        let is_pinned = self.base.topology().is_pinned(&queue);
        if is_pinned && let Some(group) = self.queues.group(queue.group) {
            let ((), follow_up) = group
                .with(|machine, store, effects| machine.postpone_end(id, now_ms, store, effects));
            return self.queues.run_follow_up(follow_up, now_ms);
        }
        let is_unused = || {
            let mut may_go = false;
            if let Some(group) = self.queues.group(queue.group) {
                (may_go, follow_up) = group.with(|machine, store, effects| {
                    machine.is_still_unused(id) && machine.close(id, now_ms, store, effects)
                });
            }
            let refusal = || Refusal::precondition("the queue is used again, or has dead letters");
            may_go.then_some(()).ok_or_else(refusal)
        };
        if let Err(error) = self.submit_local_if(&command, is_unused) {
            tracing::debug!(queue = %queue.name, %error, "unused queue was not deleted");
        }
        self.queues.run_follow_up(follow_up, now_ms);
    }
}
