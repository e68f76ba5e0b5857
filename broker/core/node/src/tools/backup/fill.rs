//! Fills queues with the messages of a backup, while the restore holds their virtual host
//! (`metadata::restore_hold`).

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_queue::{EntryBuilder, NewMessage};
use leveret_replication::session::Refused;
use leveret_topology::{Command, QueueInfo, Refusal};

use super::{BackupError, await_cluster};
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::{Backup, DuplicateChecks, Submission};

impl Backup {
    /// Whether an alarm blocks publishes to a group. A restore waits meanwhile.
    pub fn is_group_blocked(&self, group: GroupId) -> bool {
        self.base.blocker.is_group_blocked(group)
    }

    /// Submits entries of [`EntryBuilder::restore`] in order, and waits until they are durable or
    /// committed. Returns `false` if a queue refused messages. Each queue always has a prefix of
    /// its messages.
    ///
    /// # Errors
    /// Fails if the journal is poisoned or the cluster has no majority.
    pub fn fill(&self, entries: Vec<(GroupId, EntryBuilder)>) -> Result<bool, BackupError> {
        let is_accepted = |(id, (number, refused)): (GroupId, (u64, Refused))| {
            await_cluster(|| self.queues.committed(id) >= number)
                .map(|()| refused.lock().is_empty())
        };
        // One entry per group is in flight. A stream takes any offset above its last, so it would
        // accept an entry behind a refused one and keep a gap.
        let mut in_flight = BTreeMap::new();
        for (id, entry) in entries {
            if let Some(session) = self.queues.session(id) {
                if let Some(previous) = in_flight.remove_entry(&id)
                    && !is_accepted(previous)?
                {
                    return Ok(false);
                }
                let refused = Refused::default();
                let number = session.submit(Some(entry), &[], None, Some(&refused));
                in_flight.insert(id, (number, refused));
                continue;
            }
            let Some(group) = self.queues.group(id) else {
                return Ok(false);
            };
            let submitted = self.queues.submit_local(
                group,
                Submission::unawaited(entry),
                None,
                self.base.now_ms(),
            );
            if !submitted?.refused.is_empty() {
                return Ok(false);
            }
        }
        let journal = self.base.store.journal();
        journal.wait_durable(journal.end())?;
        let mut last = in_flight.into_iter();
        last.try_fold(true, |all, entry| Ok(is_accepted(entry)? && all))
    }

    /// The number of ready messages in each queue. The leaders are asked concurrently.
    ///
    /// # Errors
    /// Fails if the cluster has no majority.
    pub fn count_ready(&self, queues: &[Arc<QueueInfo>]) -> Result<Vec<u64>, BackupError> {
        self.count(queues, false)
    }

    fn count(&self, queues: &[Arc<QueueInfo>], is_use: bool) -> Result<Vec<u64>, BackupError> {
        let ask = |queue: &Arc<QueueInfo>| {
            let reply = PendingReply::new(Question::Counts, Arc::default());
            if let Some(answer) = self
                .queues
                .counts_for(queue, is_use, self.base.now_ms(), &reply)
            {
                reply.answer(answer);
            }
            reply
        };
        let replies: Vec<_> = queues.iter().map(ask).collect();
        await_cluster(|| replies.iter().all(|reply| reply.is_answered()))?;
        let count = |reply: &Arc<PendingReply>| match reply.get() {
            Some(Answer::Counts(ready, _)) => Ok(ready),
            _ => Err(BackupError::NotCounted),
        };
        replies.iter().map(count).collect()
    }

    /// Adds the keys of a message of a backup, which was just added to `entry` for `queue`.
    pub fn add_restored_keys(
        &self,
        entry: &mut EntryBuilder,
        queue: &QueueInfo,
        message: &NewMessage<'_>,
    ) {
        let topology = self.base.topology();
        let vhost = topology.vhost(&queue.vhost).filter(|it| it.deduplicates());
        let exchange = || String::from_utf8_lossy(message.exchange);
        let rules = vhost.map(|vhost| vhost.dedup_rules(&exchange(), queue));
        drop(topology);
        if let Some(checks) = DuplicateChecks::of(rules.unwrap_or_default()) {
            checks.add_to(entry, &[queue.id], message);
        }
    }

    /// Pauses a queue's deliveries. Blocks, so runtime threads must not call it.
    ///
    /// # Errors
    /// Fails if the cluster has no majority.
    pub fn pause(&self, queue: &QueueInfo) -> Result<(), Refusal> {
        let results = self
            .metadata
            .submit_chain(&[&Command::PauseQueue(queue.id)]);
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Restarts a queue's `x-expires` timer. Blocks, so runtime threads must not call it.
    ///
    /// # Errors
    /// Fails if the queue has no leader.
    pub fn keep_in_use(&self, queue: &Arc<QueueInfo>) -> Result<(), BackupError> {
        self.count(std::slice::from_ref(queue), true).map(drop)
    }

    /// The reason why a virtual host's limit `max-bytes` blocks its publishers, if it does.
    pub fn vhost_block(&self, queue: &QueueInfo) -> Option<String> {
        let block = self.base.blocker.vhosts.get(&queue.vhost)?;
        Some(block.reason.to_string())
    }
}
