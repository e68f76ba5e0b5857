//! Records the [amendments](crate::amendment) of a queue's messages, and logs them.

use super::{Ctx, Queue};
use crate::amendment::QueueAmendments;
use crate::ready::Hot;
use crate::{ConsumerSlot, Message, Seq, Settle};

impl Message {
    /// The requeues of a delivered message that its delivery count omits. Only a queue with the
    /// rules of RabbitMQ 4.3 records them.
    #[inline]
    pub fn uncounted_requeues(&self) -> u32 {
        self.amendment().map_or(0, |amendment| amendment.requeues)
    }
}

impl Queue {
    fn log_amendment(&self, seq: Seq, ctx: &mut Ctx<'_>) {
        if let Some(amendment) = self.amendments.as_ref().and_then(|all| all.get(seq)) {
            ctx.effects.journal.amended(self.id, seq, amendment);
        }
    }

    /// Counts a failed delivery of each message.
    pub fn count_failures(&mut self, failed: &[Hot], ctx: &mut Ctx<'_>) {
        self.count_each(failed, QueueAmendments::count_failure, ctx);
    }

    /// Records a requeue of each message that does not raise its delivery count.
    pub(super) fn note_uncounted_requeues(&mut self, requeued: &[Hot], ctx: &mut Ctx<'_>) {
        self.count_each(requeued, QueueAmendments::count_requeue, ctx);
    }

    /// Whether the deliveries of a consumer that is released have failed. In RabbitMQ 4.3, those
    /// of a link that detaches in order have not.
    pub(super) fn fails_on_release(&self, slot: ConsumerSlot) -> bool {
        let consumer = self.consumers.peek(slot);
        !(self.counts_only_failures && consumer.is_some_and(|consumer| consumer.is_detached))
    }

    fn count_each(
        &mut self,
        messages: &[Hot],
        count: fn(&mut QueueAmendments, Seq),
        ctx: &mut Ctx<'_>,
    ) {
        if messages.is_empty() || !self.settings.count_deliveries {
            return;
        }
        for hot in messages {
            count(self.amendments.get_or_insert_default(), hot.seq);
            if hot.location.is_journaled() {
                self.log_amendment(hot.seq, ctx);
            }
        }
    }

    /// Counts the failures of a released consumer's messages. A mover processes no message, so it
    /// cannot have failed at one.
    pub(super) fn count_lost(&mut self, slot: ConsumerSlot, held: &[Hot], ctx: &mut Ctx<'_>) {
        let consumer = self.consumers.find(slot);
        if consumer.is_some_and(|it| !it.is_detached && !it.spec.link.is_mover()) {
            self.count_failures(held, ctx);
        }
    }

    /// Counts the failures of rejected messages, whose dead letters will carry the counts.
    #[inline]
    pub fn count_rejections(&mut self, taken: &[Hot], how: Settle, ctx: &mut Ctx<'_>) {
        if how == Settle::Drop && self.settings.dead_letter {
            self.count_failures(taken, ctx);
        }
    }

    /// Settles requeued deliveries that failed, or dropped ones that did not.
    pub fn settle_exceptions(&mut self, taken: Vec<Hot>, how: Settle, ctx: &mut Ctx<'_>) {
        if how == Settle::Requeue {
            self.count_failures(&taken, ctx);
            self.come_back(taken, true, ctx);
        } else {
            self.settle(taken, how, crate::account::Reason::Acknowledged, ctx);
        }
    }

    /// See [`crate::Machine::annotate`].
    pub fn annotate(&mut self, seq: Seq, annotations: &[u8], ctx: &mut Ctx<'_>) {
        if !self.settings.count_deliveries {
            return;
        }
        let all = self.amendments.get_or_insert_default();
        if !all.annotate(seq, annotations) {
            ctx.store.annotations_dropped(self.id);
        } else if ctx.is_mirrored || self.settings.durable {
            self.log_amendment(seq, ctx);
        }
    }

    /// The message as it leaves the queue: a copy with its amendment, if it has one.
    #[inline]
    pub fn amended(&self, seq: Seq, message: Message) -> Message {
        match self.amendments.as_ref().and_then(|all| all.get(seq)) {
            Some(amendment) => message.with_amendment(amendment),
            None => message,
        }
    }
}
