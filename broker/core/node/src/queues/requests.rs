//! Requests on a whole queue: counts, purge and delete.
//!
//! A method ending in `_for` serves connections: it returns `None` if the answer comes later,
//! through `reply`. One ending in `_and_wait` blocks, so runtime threads must not call it.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{ClusterFeature, QueueId};
use leveret_topology::{DeleteQueue, QueueInfo};

use super::transaction::ConditionalDelete;
use crate::Queues;
use crate::clients::pending_reply::{Answer, PendingReply, Question};

/// Timeout for the answer of a queue's leader to a blocking request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a blocking request checks for its answer.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Queues {
    /// The numbers of ready messages and consumers of a local queue.
    pub fn counts(&self, queue: &QueueInfo) -> (u64, u32) {
        self.group(queue.group)
            .map_or((0, 0), |group| group.counts(queue.id))
    }

    /// Asks for a queue's numbers of ready messages and consumers. The answer is `Counts`. `touch`
    /// marks a declare, which restarts the `x-expires` timer.
    pub(crate) fn counts_for(
        &self,
        queue: &QueueInfo,
        touch: bool,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self.group_handle(queue.group) {
            Some(group) => group.counts(queue.id, touch, now_ms, reply),
            None => Some(Answer::Counts(0, 0)),
        }
    }

    /// Removes a queue's ready messages. The answer is `Purged`.
    pub(crate) fn purge_for(
        &self,
        queue: &QueueInfo,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        match self.group_handle(queue.group) {
            Some(group) => group.purge(queue.id, now_ms, reply),
            None => Some(Answer::Purged(0)),
        }
    }

    /// Asks a replicated queue's leader to delete it.
    ///
    /// The answer is `Purged` once the queue is deleted, or `Counts` if a condition does not hold.
    /// Without a condition, `Counts` says that no dead letter is pending, and the caller proposes
    /// the delete.
    pub(crate) fn delete_for(
        self: &Arc<Self>,
        queue: &QueueInfo,
        if_empty: bool,
        if_unused: bool,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let session = self.session(queue.group)?;
        let is_conditional = if_empty || if_unused;
        if !is_conditional || !ClusterFeature::OrderedCommits.is_on(&self.base) {
            session.delete(queue.id, if_empty, if_unused, reply);
            return None;
        }
        let delete = ConditionalDelete {
            queues: Arc::clone(self),
            session: Arc::clone(session),
            queue: queue.id,
            if_empty,
            if_unused,
            reply: Arc::clone(reply),
        };
        leveret_host::spawn_on(self.cluster()?.rpc.runtime(), delete.run());
        None
    }

    /// The numbers of ready messages and consumers of any queue. Blocks.
    pub(crate) fn counts_and_wait(&self, queue: &QueueInfo) -> Option<(u64, u32)> {
        let now_ms = self.base.now_ms();
        match wait_for(Question::Counts, |reply| {
            self.counts_for(queue, false, now_ms, reply)
        })? {
            Answer::Counts(ready, consumers) => Some((ready, consumers)),
            _ => None,
        }
    }

    /// Purges any queue and returns the number of removed messages. Blocks.
    pub fn purge_and_wait(&self, queue: &QueueInfo) -> Option<u64> {
        let now_ms = self.base.now_ms();
        match wait_for(Question::Purge, |reply| {
            self.purge_for(queue, now_ms, reply)
        })? {
            Answer::Purged(messages) => Some(messages),
            _ => None,
        }
    }

    /// The blocking form of [`Self::delete_for`].
    pub(crate) fn delete_and_wait(
        self: &Arc<Self>,
        queue: &QueueInfo,
        if_empty: bool,
        if_unused: bool,
    ) -> Option<Answer> {
        wait_for(Question::Delete, |reply| {
            self.delete_for(queue, if_empty, if_unused, reply)
        })
    }

    /// A queue and the command that deletes it, or `None` if it is gone.
    pub(crate) fn delete_command(&self, id: QueueId) -> Option<(Arc<QueueInfo>, DeleteQueue)> {
        let queue = self.base.topology().queue_by_id(id).cloned()?;
        let command = DeleteQueue {
            vhost: queue.vhost.clone(),
            name: queue.name.clone(),
            id: Some(queue.id),
            keeps_letters: false,
        };
        Some((queue, command))
    }
}

/// Starts a request and blocks until its answer arrives. Returns `None` on timeout.
fn wait_for(
    question: Question,
    start: impl FnOnce(&Arc<PendingReply>) -> Option<Answer>,
) -> Option<Answer> {
    let reply = PendingReply::new(question, Arc::default());
    let deadline = leveret_host::now() + REQUEST_TIMEOUT;
    if let Some(answer) = start(&reply) {
        return Some(answer);
    }
    while !reply.is_answered() && leveret_host::now() < deadline {
        leveret_host::thread::sleep(POLL_INTERVAL);
    }
    reply.get()
}
