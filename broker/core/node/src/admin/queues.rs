//! The procedures on queues and on their replicas.

use std::time::Duration;

use leveret_bytes::ClusterFeature;
use leveret_topology::{Command, DeleteQueue, QueueInfo, Refusal};

use super::{Admin, AdminError};
use crate::clients::pending_reply::Answer;

/// How long `rebalance` waits for leadership transfers. Balancing continues in the background.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the conditions of an operator's delete against a queue's counts.
///
/// # Errors
/// Names the condition that does not hold.
pub fn check_delete(
    if_empty: bool,
    if_unused: bool,
    messages: u64,
    consumers: u32,
) -> Result<(), Refusal> {
    match (messages, consumers) {
        (_, 1..) if if_unused => Err(Refusal::precondition("Queue is in use")),
        (1.., _) if if_empty => Err(Refusal::precondition("Queue is not empty")),
        _ => Ok(()),
    }
}

impl Admin {
    /// Deletes a queue durably, and returns the number of its ready and its stuck messages.
    ///
    /// # Errors
    /// A condition does not hold, or the queue's leader does not answer.
    pub fn delete_queue(
        &self,
        queue: &QueueInfo,
        if_empty: bool,
        if_unused: bool,
    ) -> Result<u64, AdminError> {
        let check = |ready, consumers| check_delete(if_empty, if_unused, ready, consumers);
        let is_conditional = if_empty || if_unused;
        let local = self.metadata.try_delete_if(queue, is_conditional, check);
        let (messages, record) = if let Some(deleted) = local {
            deleted.map_err(AdminError::QueueKept)?
        } else {
            // The queue's leader checks the condition and deletes in one step, to avoid a race.
            let answer = if is_conditional || ClusterFeature::ForwardingDeletes.is_on(&self.base) {
                self.queues.delete_and_wait(queue, if_empty, if_unused)
            } else {
                let counts = self.queues.counts_and_wait(queue);
                counts.map(|(ready, consumers)| Answer::Counts(ready, consumers))
            };
            match answer {
                Some(Answer::Purged(messages)) => {
                    // A leader that finds the queue deleted answers at once. If this node still
                    // has the queue, a no-op gives it an index after the delete to wait for.
                    if self.base.topology().queue_by_id(queue.id).is_some() {
                        self.metadata.submit_and_wait(&Command::NoOp)?;
                    } else {
                        self.metadata.wait_for_propagation()?;
                    }
                    (messages, None)
                }
                Some(Answer::Counts(ready, consumers)) if is_conditional => {
                    check(ready, consumers).map_err(AdminError::QueueKept)?;
                    return Err(AdminError::DeleteFailed);
                }
                Some(Answer::Counts(messages, _)) => {
                    let delete = Command::DeleteQueue(DeleteQueue {
                        vhost: queue.vhost.clone(),
                        name: queue.name.clone(),
                        id: Some(queue.id),
                        keeps_letters: false,
                    });
                    (messages, self.metadata.submit_and_wait(&delete)?.1)
                }
                _ => return Err(AdminError::NoLeader),
            }
        };
        self.await_durable(record)?;
        Ok(messages)
    }

    /// Spreads the leaders over the nodes. Returns a reason if that continues in the background.
    ///
    /// # Errors
    /// The node reaches no majority, so the balancing cannot continue.
    pub fn rebalance(&self) -> Result<Option<String>, AdminError> {
        let cluster = self.mode.member();
        let unfinished = cluster.and_then(|cluster| {
            cluster
                .leadership
                .rebalance_leaders(REBALANCE_TIMEOUT)
                .err()
        });
        match self.overview.missing_majority() {
            Some(reason) => Err(AdminError::NoMajority(reason)),
            None => Ok(unfinished.map(|reason| reason.to_string())),
        }
    }
}
