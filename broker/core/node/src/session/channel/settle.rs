//! Acknowledges, rejects and requeues deliveries.

use leveret_bytes::{GroupId, QueueId};
use leveret_host::blocking::run_blocking;
use leveret_queue::{ConsumerSlot, Settle, SettleCause, Store, UnackedRange};
use leveret_topology::QuorumRules;

use super::deadlines::Holder;
use super::{DELIVERY_BYTES, SessionChannel, tap};
use crate::clients::traffic::channel::Flow;
use crate::session::{ClientSession, Fault};

/// A delivery that waits for acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    /// The queue that it came from.
    pub queue: QueueId,
    /// The consumer slot that holds it in the queue.
    pub slot: ConsumerSlot,
    /// The delivery's number within that slot.
    pub number: u64,
    /// The queue's group.
    pub group: GroupId,
    /// The time of delivery, or the later one at which a Celery task is due, in seconds of the
    /// node's uptime.
    pub at_s: u32,
}

impl Unacked {
    pub fn holder(&self) -> Holder {
        (self.queue, self.slot.key())
    }

    /// The delivery as its queue takes it in a settle.
    #[inline]
    pub(super) fn range(&self, Settlement { how, cause }: Settlement) -> UnackedRange {
        UnackedRange {
            slot: self.slot,
            first: cause.join(self.number, how),
            count: 1,
        }
    }
}

/// How and why a delivery is settled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settlement {
    pub how: Settle,
    pub cause: SettleCause,
}

impl Settlement {
    pub fn new(how: Settle, has_failed: bool) -> Settlement {
        let cause = if has_failed {
            SettleCause::Failed
        } else {
            SettleCause::Plain
        };
        Settlement { how, cause }
    }
}

impl From<Settle> for Settlement {
    #[inline]
    fn from(how: Settle) -> Settlement {
        let cause = SettleCause::implied_by(how);
        Settlement { how, cause }
    }
}

/// The `modified` outcome of AMQP 1.0.
#[derive(Clone, Copy, Debug)]
pub struct Modified<'a> {
    /// The delivery has failed.
    pub has_failed: bool,
    /// The message is dead-lettered, and not requeued.
    pub is_undeliverable: bool,
    /// The annotations to add, from [`put_annotation`](leveret_queue::amendment::put_annotation).
    pub annotations: &'a [u8],
}

impl SessionChannel {
    /// Settles one delivery, or with `multiple` all deliveries up to `tag`.
    #[inline]
    pub fn settle(
        &mut self,
        client: &mut ClientSession,
        tag: u64,
        multiple: bool,
        how: Settle,
    ) -> Result<(), Fault> {
        self.note_response(client, tag, multiple);
        self.note_late_settlement(tag, multiple);
        if let Some(tx) = &mut self.tx {
            let settled = tx.settle(&mut self.tags, tag, multiple, how);
            return settled.or_else(|_| self.settle_late(client, tag, multiple, how));
        }
        if !multiple {
            let Some(unacked) = self.tags.take(tag) else {
                return self.check_late(tag);
            };
            add_to_batch(client, &mut self.flow, self.number, how.into(), &unacked);
            return Ok(());
        }
        self.settle_up_to(client, tag, how)
    }

    /// Tag 0 means all deliveries, even if there are none. As in RabbitMQ, any other tag must
    /// itself be unacknowledged, or have timed out.
    fn settle_up_to(
        &mut self,
        client: &mut ClientSession,
        tag: u64,
        how: Settle,
    ) -> Result<(), Fault> {
        let most = match self.tags.oldest() {
            Some((oldest, _)) if tag > 0 => {
                self.tags.len().min(tag.saturating_sub(oldest) as usize)
            }
            _ => self.tags.len(),
        };
        let (number, flow) = (self.number, &mut self.flow);
        let known = run_blocking(most * DELIVERY_BYTES, || {
            self.tags.take_up_to(tag, |_, unacked| {
                add_to_batch(client, flow, number, how.into(), &unacked)
            })
        });
        if known {
            Ok(())
        } else {
            self.settle_late(client, tag, true, how)
        }
    }

    /// Requeues a delivery that the client could not process. A queue with delayed retry, or with
    /// the rules of RabbitMQ 4.3, learns that it failed.
    pub fn requeue_failed(&mut self, client: &mut ClientSession, tag: u64) -> Result<(), Fault> {
        self.note_response(client, tag, false);
        self.note_late_settlement(tag, false);
        let Some(unacked) = self.tags.take(tag) else {
            return self.check_late(tag);
        };
        let bodies = client.base.bodies();
        let has_retry = bodies.retries().was_used() && bodies.retry(unacked.queue).is_some();
        let id = unacked.queue;
        let rules = client
            .base
            .topology()
            .queue_by_id(id)
            .map(|queue| QuorumRules::of(queue));
        let has_failed = has_retry || rules.is_some_and(QuorumRules::counts_only_failures);
        let requeue = Settlement::new(Settle::Requeue, has_failed);
        match &mut self.tx {
            Some(tx) => tx.add_settled(requeue, tag, unacked),
            None => add_to_batch(client, &mut self.flow, self.number, requeue, &unacked),
        }
        Ok(())
    }

    /// Requeues or dead-letters a delivery, outside any transaction.
    pub fn modify(
        &mut self,
        client: &mut ClientSession,
        tag: u64,
        outcome: Modified<'_>,
    ) -> Result<(), Fault> {
        self.note_response(client, tag, false);
        let Some(unacked) = self.tags.take(tag) else {
            return self.check_late(tag);
        };
        if !outcome.annotations.is_empty()
            && let Some(group) = client.parts.queues.group_handle(unacked.group)
        {
            let delivery = (unacked.slot, unacked.number);
            group.annotate(unacked.queue, delivery, outcome.annotations, client.now_ms);
        }
        let how = if outcome.is_undeliverable {
            Settle::Drop
        } else {
            Settle::Requeue
        };
        let settlement = Settlement::new(how, outcome.has_failed);
        add_to_batch(client, &mut self.flow, self.number, settlement, &unacked);
        Ok(())
    }

    /// Requeues all unacknowledged deliveries, at once even in a transaction.
    pub fn recover(&mut self, client: &mut ClientSession) -> Result<(), Fault> {
        self.note_response(client, 0, true);
        self.settle_up_to(client, 0, Settle::Requeue)
    }
}

#[inline(always)]
pub(super) fn add_to_batch(
    client: &mut ClientSession,
    flow: &mut Flow,
    channel: u16,
    settlement: Settlement,
    unacked: &Unacked,
) {
    let how = settlement.how;
    if how == Settle::Ack {
        count_ack(client, flow, channel, unacked.queue);
    }
    if client.tap.is_some() {
        tap::settled(client, channel, tap::settlement_name(how), unacked);
    }
    let range = unacked.range(settlement);
    client
        .publisher
        .batch
        .settle(unacked.group, unacked.queue, how, range);
}

/// Counts an acknowledgement in the node's and the channel's statistics.
#[inline]
pub(super) fn count_ack(client: &mut ClientSession, flow: &mut Flow, channel: u16, queue: QueueId) {
    client.stats.counts.messages_acknowledged += 1;
    if flow.acked(queue) {
        client.stats.changed_channels.push(channel);
    }
}

#[cold]
pub(super) fn unknown_tag(tag: u64) -> Fault {
    Fault::precondition(format!("unknown delivery tag {tag}"))
}
