//! Fills held queues with the messages of a backup.
//!
//! A restore *holds* a virtual host with the operator policy [`leveret_topology::HOLD_POLICY`]. Its
//! queues then take only restored messages, and nothing leaves them (`Settings::held`). Because the
//! policy is metadata, the hold survives restarts and leader changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_protocol::ReplyCode;
use leveret_queue::EntryBuilder;
use leveret_topology::{QueueInfo, Refusal, Topology, VHost, is_restore_policy};

use super::await_cluster;
use crate::pending_reply::{Answer, PendingReply, Question};
use crate::{Node, Refused};

/// Whether an unfinished restore holds this virtual host.
pub fn is_held(vhost: &VHost) -> bool {
    vhost
        .operator_policies()
        .any(|p| is_restore_policy(&p.name))
}

/// Checks that clients may connect to a virtual host.
///
/// # Errors
/// Refuses with 530 while an unfinished restore holds it.
pub fn check_not_held(topology: &Topology, vhost: &str) -> Result<(), Refusal> {
    if topology.vhost(vhost).is_some_and(is_held) {
        let text = format!("vhost '{vhost}' is being restored from a backup");
        return Err(Refusal::new(ReplyCode::NotAllowed, text));
    }
    Ok(())
}

impl Node {
    /// Submits entries of [`EntryBuilder::restore`] in order, and waits until they are durable or
    /// committed. Returns `false` if a queue refused messages. Each queue always has a prefix of
    /// its messages.
    ///
    /// # Errors
    /// Fails if the journal is poisoned or the cluster has no majority.
    pub fn fill(&self, entries: Vec<(GroupId, EntryBuilder)>) -> Result<bool, String> {
        let is_accepted = |(id, (number, refused)): (GroupId, (u64, Refused))| {
            await_cluster(|| self.committed(id) >= number).map(|()| refused.lock().is_empty())
        };
        // One entry per group is in flight. A stream takes any offset above its last, so it would
        // accept an entry behind a refused one and keep a gap.
        let mut in_flight = BTreeMap::new();
        for (id, entry) in entries {
            if let Some(session) = self.session(id) {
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
            let Some(group) = self.group(id) else {
                return Ok(false);
            };
            let submitted = self.submit_local(group, Some(entry), &[], false, self.now_ms());
            if !submitted.map_err(|e| e.to_string())?.refused.is_empty() {
                return Ok(false);
            }
        }
        let journal = self.store.journal();
        let synced = journal.wait_durable(journal.end());
        synced.map_err(|error| error.to_string())?;
        let mut last = in_flight.into_iter();
        last.try_fold(true, |all, entry| Ok(is_accepted(entry)? && all))
    }

    /// The number of ready messages in each queue. The leaders are asked concurrently.
    ///
    /// # Errors
    /// Fails if the cluster has no majority.
    pub fn count_ready(&self, queues: &[Arc<QueueInfo>]) -> Result<Vec<u64>, String> {
        let ask = |queue: &Arc<QueueInfo>| {
            let reply = PendingReply::new(Question::Counts, Arc::default());
            if let Some(answer) = self.counts_for(queue, false, self.now_ms(), &reply) {
                reply.answer(answer);
            }
            reply
        };
        let replies: Vec<_> = queues.iter().map(ask).collect();
        await_cluster(|| replies.iter().all(|reply| reply.is_answered()))?;
        let count = |reply: &Arc<PendingReply>| match reply.get() {
            Some(Answer::Counts(ready, _)) => Ok(ready),
            _ => Err("a queue's leader did not count its messages".to_owned()),
        };
        replies.iter().map(count).collect()
    }
}
