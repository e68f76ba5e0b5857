//! Cancels a consumer for a reason that the session has found. The client's frames do not wait.

use std::sync::Arc;

use super::SessionChannel;
use crate::clients::pending_reply::{PendingReply, Question};
use crate::queues::subscription;
use crate::session::{ClientSession, Encoder, Ending, Fault, Refused};

/// A cancellation that the client does not know of yet.
#[derive(Debug)]
pub(super) struct Cancelling {
    /// Answered once all deliveries to the consumer have reached this node.
    reply: Arc<PendingReply>,
    reason: Fault,
}

impl SessionChannel {
    pub(in crate::session) fn is_cancelling(&self, index: u32) -> bool {
        self.consumers.cancelling.contains_key(&index)
    }

    /// Describes the end of the consumer at `index`, or of this channel because of that consumer.
    pub(in crate::session) fn refused_consumer(
        &self,
        client: &ClientSession,
        index: u32,
        ending: Ending,
        reason: &str,
    ) -> Refused {
        let consumer = self.consumers.get(index);
        Refused {
            channel: Some(self.number),
            queue: consumer.map(|consumer| consumer.subscription.queue.name.to_string()),
            consumer_tag: consumer.map(|consumer| String::from_utf8_lossy(&consumer.tag).into()),
            ..client.refused(ending, reason)
        }
    }

    /// Logs that a queue has cancelled the consumer with this handle, if the consumer still exists.
    pub(in crate::session) fn log_cancellation(&self, client: &ClientSession, handle: u64) {
        let (_, _, index) = SessionChannel::split_handle(handle);
        let is_current = self.handle_of(index) == handle && !self.is_closing();
        let Some(consumer) = self.consumers.get(index).filter(|_| is_current) else {
            return;
        };
        let is_asked_for =
            consumer.cancels_on_failover && !client.is_deleted(&consumer.subscription.queue);
        let reason = if is_asked_for {
            "its queue has a new leader, and it has x-cancel-on-ha-failover"
        } else {
            "its queue was deleted"
        };
        client.log(Refused {
            is_routine: is_asked_for,
            ..self.refused_consumer(client, index, Ending::Consumer, reason)
        });
    }

    /// Stops the deliveries to a consumer. It keeps those that are unacked.
    pub(in crate::session) fn begin_cancel(
        &mut self,
        client: &ClientSession,
        index: u32,
        reason: Fault,
    ) {
        let Some(consumer) = self.consumers.get(index) else {
            return;
        };
        let reply = PendingReply::new(Question::Cancel, Arc::clone(&client.outbox));
        let (queues, own) = (&client.parts.queues, &consumer.subscription);
        if let Some(answer) = subscription::cancel(queues, own, client.now_ms, &reply) {
            reply.set(answer);
        }
        (self.consumers.cancelling).insert(index, Cancelling { reply, reason });
    }

    /// Returns the handles of the consumers that the protocol must now remove, with the reasons.
    /// `out` first gets their last deliveries.
    pub(in crate::session) fn finish_cancels(
        &mut self,
        client: &mut ClientSession,
        out: &mut impl Encoder,
    ) -> Vec<(u64, Fault)> {
        let (answered, waiting) = std::mem::take(&mut self.consumers.cancelling)
            .into_iter()
            .partition(|(_, it)| it.reply.is_answered());
        self.consumers.cancelling = waiting;
        if !answered.is_empty() {
            self.drain_deliveries(client, out);
        }
        let (withheld, answered): (Vec<_>, Vec<_>) = answered
            .into_iter()
            .partition(|(index, _)| client.deliveries.withheld.has(self.handle_of(*index)));
        self.consumers.cancelling.extend(withheld);
        client.checks.is_cancelling |= !self.consumers.cancelling.is_empty();
        if !answered.is_empty() {
            client.outbox.wake();
        }
        let finish = |(index, it): (u32, Cancelling)| {
            client.deliveries.forget_cancelled(self.handle_of(index));
            (self.handle_of(index), it.reason)
        };
        answered.into_iter().map(finish).collect()
    }
}
