//! Orders a conditional `queue.delete` with the commits of a cluster's transactions.
//!
//! A committed message can be in the outbox of any group, where its queue does not count it. The
//! delete therefore has each group pause the commits for its queue, and forward what it has for it.
//! A commit from before the pause then makes `if-empty` fail, and a later one is refused.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::is_placed;
use leveret_queue::transaction::TransactionId;
use leveret_replication::leader::PAUSE_MS;
use leveret_replication::session::GroupSession;
use leveret_replication::{QueueReply, Reply, StepAction};
use leveret_topology::QueueInfo;
use tokio::time::{sleep, timeout};

use super::coordinator::HOME_REPLICAS_MIN;
use super::steps::{PendingStep, RETRY_MAX, RETRY_MIN, for_client, has_client};
use crate::Queues;
use crate::clients::pending_reply::PendingReply;

/// The time that a round of pauses may take, and the time until the next round. Together they are
/// far below the time after which a pause lapses.
const ROUND: Duration = Duration::from_millis(PAUSE_MS / 5);

/// One client's request.
pub(in crate::queues) struct ConditionalDelete {
    pub queues: Arc<Queues>,
    /// The session with the queue's group.
    pub session: Arc<GroupSession>,
    pub queue: QueueId,
    pub if_empty: bool,
    pub if_unused: bool,
    pub reply: Arc<PendingReply>,
}

impl ConditionalDelete {
    /// Deletes the queue if the conditions hold, and answers as the queue's leader does.
    pub async fn run(self) {
        // A delete that fails in any case delays no commit.
        let counts = Arc::new(PendingStep::default());
        self.session.counts(self.queue, false, &counts);
        let Some(counts) = for_client(&self.reply, counts.reply()).await else {
            return;
        };
        if let QueueReply::Counts(ready, consumers) = counts
            && (self.if_empty && ready > 0 || self.if_unused && consumers > 0)
        {
            return self.reply.complete(counts);
        }
        let Some(cluster) = self.queues.cluster() else {
            return;
        };
        let id = self.queues.new_transaction_id(cluster);
        let mut paused = BTreeSet::new();
        let answer = self.delete_while_paused(id, &mut paused).await;
        // Until the metadata have the deletion, only the pauses keep commits from the queue.
        let is_known = self.info().is_none_or(|info| info.is_ending());
        if is_known || !matches!(answer, Some(QueueReply::Purged(_))) {
            for group in paused {
                self.queues.submit_step(group, id, StepAction::Resume, &[]);
            }
        }
        if let Some(answer) = answer {
            self.reply.complete(answer);
        }
    }

    fn info(&self) -> Option<Arc<QueueInfo>> {
        let id = self.queue;
        self.queues.base.topology().queue_by_id(id).cloned()
    }

    /// Returns `None` if the client has gone before the leader was asked. After that the leader may
    /// have logged the delete, so the pauses are renewed until the outcome is known.
    async fn delete_while_paused(
        &self,
        id: TransactionId,
        paused: &mut BTreeSet<GroupId>,
    ) -> Option<QueueReply> {
        let mut request: Option<Arc<PendingStep>> = None;
        let mut was_asked = false;
        loop {
            let (groups, mut is_complete) = self.homes();
            if is_complete || was_asked {
                paused.extend(&groups);
                is_complete &= timeout(ROUND, self.pause(id, groups)).await.is_ok();
            }
            if !was_asked && !has_client(&self.reply) {
                return None;
            }
            if !is_complete {
                if self.info().is_none() {
                    return Some(QueueReply::Purged(0));
                }
                // The session must not send the request to a later leader without the pauses.
                request = None;
                sleep(if was_asked { ROUND } else { RETRY_MAX }).await;
                continue;
            }
            was_asked = true;
            let pending = request.get_or_insert_with(|| {
                let pending = Arc::default();
                (self.session).delete(self.queue, self.if_empty, self.if_unused, &pending);
                pending
            });
            if let Ok(answer) = timeout(ROUND, pending.reply()).await {
                return Some(answer);
            }
        }
    }

    /// The groups that have a majority, and whether they include all that can have an outbox.
    fn homes(&self) -> (Vec<GroupId>, bool) {
        let mut groups = Vec::new();
        let mut is_complete = true;
        let topology = self.queues.base.topology();
        let members = (self.queues.cluster().into_iter()).flat_map(|own| own.groups.all_groups());
        for group in members.map(|member| member.group.id()) {
            let placed = topology.placed_group(group);
            if is_placed(group) && placed.is_none() {
                continue;
            }
            if !self.queues.lacks_majority(group) {
                groups.push(group);
            } else if placed.is_none_or(|placed| placed.voters().count() >= HOME_REPLICAS_MIN) {
                is_complete = false;
            }
        }
        (groups, is_complete)
    }

    /// Begins or renews the pauses, and waits until no outbox has a message for the queue.
    async fn pause(&self, id: TransactionId, mut groups: Vec<GroupId>) {
        let mut backoff = RETRY_MIN;
        loop {
            let steps = Vec::from_iter(groups.drain(..).map(|group| {
                let pause = StepAction::PauseQueue { queue: self.queue };
                (group, self.queues.submit_step(group, id, pause, &[]))
            }));
            for (group, step) in steps {
                if step.outcome().await.is_err() {
                    groups.push(group);
                }
            }
            if groups.is_empty() {
                return;
            }
            sleep(backoff).await;
            backoff = RETRY_MAX.min(2 * backoff);
        }
    }
}
