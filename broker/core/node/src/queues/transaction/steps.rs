//! Submits one step of a transaction to a group, and awaits its outcome while the client waits.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_queue::transaction::{Failure, TransactionId};
use leveret_queue::{SettleRange, StreamAnswer};
use leveret_replication::{QueueReply, Reply, StepAction};
use parking_lot::Mutex;

use crate::Queues;
use crate::clients::pending_reply::PendingReply;
use crate::replicas::mode::ClusterParts;

/// The first and the longest pause before a step is repeated.
pub(super) const RETRY_MIN: Duration = Duration::from_millis(1);
pub(super) const RETRY_MAX: Duration = Duration::from_millis(250);

/// How often a task that waits for a group checks that its client is still there.
const CLIENT_POLL: Duration = Duration::from_millis(250);

/// Whether a client still waits for a reply of which the caller has the only other reference.
pub(super) fn has_client(reply: &Arc<PendingReply>) -> bool {
    Arc::strong_count(reply) > 1
}

/// Awaits `work`. Returns `None` once the client of `reply` has gone.
pub(super) async fn for_client<T>(
    reply: &Arc<PendingReply>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    loop {
        match tokio::time::timeout(CLIENT_POLL, &mut work).await {
            Ok(result) => return Some(result),
            Err(_) if !has_client(reply) => return None,
            Err(_) => {}
        }
    }
}

/// A step or a request that is in flight. The session asks each leader for it while this exists.
#[derive(Debug, Default)]
pub(super) struct PendingStep {
    reply: Mutex<Option<QueueReply>>,
    arrived: tokio::sync::Notify,
}

impl Reply for PendingStep {
    fn complete(&self, reply: QueueReply) {
        *self.reply.lock() = Some(reply);
        self.arrived.notify_one();
    }

    fn complete_query(&self, _: StreamAnswer) {}
}

fn outcome_of(reply: &QueueReply) -> Result<(), Failure> {
    match reply {
        QueueReply::Outcome(outcome) => *outcome,
        _ => Err(Failure::Unknown),
    }
}

impl PendingStep {
    /// The outcome, if it has arrived.
    pub fn get(&self) -> Option<Result<(), Failure>> {
        self.reply.lock().as_ref().map(outcome_of)
    }

    pub async fn reply(&self) -> QueueReply {
        loop {
            if let Some(reply) = self.reply.lock().clone() {
                return reply;
            }
            self.arrived.notified().await;
        }
    }

    pub async fn outcome(&self) -> Result<(), Failure> {
        outcome_of(&self.reply().await)
    }
}

impl Queues {
    pub(super) fn new_transaction_id(&self, cluster: &ClusterParts) -> TransactionId {
        TransactionId {
            session: cluster.groups.session_id(),
            number: self.transactions.latest.fetch_add(1, Ordering::Relaxed) + 1,
        }
    }

    pub(super) fn lacks_majority(&self, group: GroupId) -> bool {
        let cluster = self.cluster();
        cluster.is_some_and(|cluster| cluster.majorities.is_waiting(group))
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
