//! Submits one step of a transaction to a group, and awaits its outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_cluster::GroupId;
use leveret_queue::transaction::{Failure, TransactionId};
use leveret_queue::{SettleRange, StreamAnswer};
use leveret_replication::{QueueReply, Reply, StepAction};
use parking_lot::Mutex;

use crate::Queues;
use crate::replicas::mode::ClusterParts;

/// The outcome of a step that is in flight. The session asks each leader for it while this exists.
#[derive(Debug, Default)]
pub(super) struct PendingStep {
    outcome: Mutex<Option<Result<(), Failure>>>,
    arrived: tokio::sync::Notify,
}

impl Reply for PendingStep {
    fn complete(&self, reply: QueueReply) {
        if let QueueReply::Outcome(outcome) = reply {
            *self.outcome.lock() = Some(outcome);
            self.arrived.notify_one();
        }
    }

    fn complete_query(&self, _: StreamAnswer) {}
}

impl PendingStep {
    /// The outcome, if it has arrived.
    pub fn get(&self) -> Option<Result<(), Failure>> {
        *self.outcome.lock()
    }

    pub async fn outcome(&self) -> Result<(), Failure> {
        loop {
            if let Some(outcome) = self.get() {
                return outcome;
            }
            self.arrived.notified().await;
        }
    }
}

impl Queues {
    pub(super) fn new_transaction_id(&self, cluster: &ClusterParts) -> TransactionId {
        TransactionId {
            session: cluster.groups.session_id(),
            number: self.transactions.latest.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    pub(super) fn submit_step(
        &self,
        group: GroupId,
        id: TransactionId,
        action: StepAction,
        settles: &[SettleRange],
    ) -> Arc<PendingStep> {
        let pending = Arc::new(PendingStep::default());
        match self.session(group) {
            Some(session) => session.submit_step(id, action, settles, &pending),
            None => pending.complete(QueueReply::Outcome(Err(Failure::Unknown))),
        }
        pending
    }
}
