//! Sends the steps of transactions, and asks for their outcomes.
//!
//! A consumer keeps the deliveries that a transaction settles until the transaction has committed.
//! A step can therefore be repeated, also in another group, and a failed one changes nothing here.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::Notify;
use leveret_queue::transaction::{Failure, TransactionId};
use leveret_queue::{SettleCause, SettleRange, UnackedRange};

use super::GroupSession;
use super::forwarding::queues_of;
use super::state::{SessionState, UncommittedBatch, add, single};
use crate::protocol::{BatchContent, Settlement, StepAction, ToLeader, TransactionStep};
use crate::{QueueReply, Reply};

impl SessionState {
    /// Like [`SessionState::resolve`], but the consumers keep the deliveries. Returns `None` if a
    /// consumer has lost one.
    fn look_up(&mut self, settles: &[SettleRange]) -> Option<Vec<Settlement>> {
        let mut found: Vec<Settlement> = Vec::new();
        for &SettleRange { queue, how, range } in settles {
            let UnackedRange { slot, first, count } = range;
            let (first, cause) = SettleCause::split(first, how);
            let consumer = self.consumer(slot.key())?;
            let is_alike = |last: &Settlement| (last.consumer, last.how) == (Some(slot.key()), how);
            if !found.last().is_some_and(is_alike) {
                found.push(Settlement {
                    queue,
                    consumer: Some(slot.key()),
                    how,
                    ranges: Default::default(),
                });
            }
            let ranges = &mut found.last_mut()?.ranges;
            for number in first..first.saturating_add(count.into()) {
                let held = consumer.held.get(number)?;
                add(ranges, single(held.number?.get(), held.seq, cause));
                consumer.last_written = consumer.last_written.max(number);
            }
        }
        Some(found)
    }

    /// The first batch whose outcome the session may still ask for.
    fn oldest_open(&self) -> u64 {
        let mut requests = self.requests.values();
        let oldest = requests.find_map(|pending| match pending.msg {
            ToLeader::Outcome { batch, .. } => Some(batch),
            _ => None,
        });
        oldest.unwrap_or(self.last + 1)
    }

    /// Empties a batch whose step names a queue that has moved, and fails the step.
    pub(in crate::session) fn withdraw_step(&mut self, batch: &mut UncommittedBatch) {
        leveret_host::reached("a transaction follows its queue to another group");
        batch.content = BatchContent::Empty;
        batch.settles.clear();
        let is_its_request = |msg: &ToLeader| matches!(msg, ToLeader::Outcome { batch: number, .. } if *number == batch.number);
        for (_, pending) in
            (self.requests).extract_if(.., |_, pending| is_its_request(&pending.msg))
        {
            pending
                .reply
                .complete(QueueReply::Outcome(Err(Failure::Moved)));
        }
    }
}

impl GroupSession {
    /// Submits a step with its settles. The reply is [`QueueReply::Outcome`]. That of a commit or a
    /// fence comes once all groups have committed their parts of the transaction.
    pub fn submit_step(
        &self,
        id: TransactionId,
        action: StepAction,
        settles: &[SettleRange],
        reply: &Arc<impl Reply>,
    ) {
        let mut inner = self.inner.lock();
        let step = TransactionStep {
            id,
            oldest_open: inner.oldest_open(),
            action,
        };
        let targets = step.entry().into_iter().flat_map(queues_of);
        if inner.has_departures && self.names_departed(targets, settles) {
            return reply.complete(QueueReply::Outcome(Err(Failure::Moved)));
        }
        let Some(settles) = inner.look_up(settles) else {
            return reply.complete(QueueReply::Outcome(Err(Failure::LostDelivery)));
        };
        let content = BatchContent::Step(Box::new(step));
        let batch = inner.push_batch(UncommittedBatch::unobserved(settles, content), false);
        inner.request(reply.clone(), |request| ToLeader::Outcome {
            request,
            batch,
            id,
        });
        self.pump(inner);
    }

    /// Empties the step that `reply` waits for, so that the session neither keeps nor resends it.
    /// A leader that has the original may still commit it. A later outcome does not say which of
    /// the two was committed.
    pub fn abandon_step(&self, reply: &Arc<impl Reply>) {
        let inner = &mut *self.inner.lock();
        let mut requests = inner.requests.values();
        let own = requests.find(|pending| std::ptr::addr_eq(&*pending.reply, &**reply));
        if let Some(&ToLeader::Outcome { batch, .. }) = own.map(|pending| &pending.msg)
            && let Some(batch) = inner.uncommitted.iter_mut().find(|own| own.number == batch)
        {
            leveret_host::reached("a step of a client that has gone is dropped");
            batch.content = BatchContent::Empty;
            batch.settles.clear();
        }
    }

    /// Ends a queue's hold. Returns the group and the number that [`GroupSession::committed`] must reach,
    /// at which `notify` is notified.
    pub fn decide(
        &self,
        (queue, id): (QueueId, TransactionId),
        is_committed: bool,
        notify: Option<Arc<dyn Notify>>,
    ) -> (GroupId, u64) {
        let mut inner = self.inner.lock();
        if let Some(next) = self.successor(&inner, queue) {
            drop(inner);
            return next.decide((queue, id), is_committed, notify);
        }
        let step = TransactionStep {
            id,
            oldest_open: 0,
            action: StepAction::Decide {
                queue,
                is_committed,
            },
        };
        let batch = UncommittedBatch {
            notify: notify.into_iter().collect(),
            ..UncommittedBatch::unobserved(Vec::new(), BatchContent::Step(Box::new(step)))
        };
        let number = inner.push_batch(batch, false);
        self.pump(inner);
        (self.group, number)
    }

    /// Takes the deliveries of a committed transaction from one consumer. A stream holds no settles,
    /// so its leader gets them now.
    pub fn end_deliveries(&self, settles: &[SettleRange]) {
        let Some(first) = settles.first() else { return };
        self.with_holder(first.range.slot.key(), |session, mut inner| {
            let mut emptied = Vec::new();
            inner.resolve(settles, &mut emptied);
            for key in emptied {
                inner.release_if_empty(key);
            }
            session.pump(inner);
        });
    }
}
