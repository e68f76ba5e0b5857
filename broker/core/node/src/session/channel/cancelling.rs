//! Cancels a consumer for a reason that the session has found. The client's frames do not wait.

use std::sync::Arc;

use super::SessionChannel;
use crate::clients::pending_reply::{PendingReply, Question};
use crate::queues::subscription;
use crate::session::{ClientSession, Encoder, Fault};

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
            .partition(|(index, _)| client.withheld.has(self.handle_of(*index)));
        self.consumers.cancelling.extend(withheld);
        client.checks.is_cancelling |= !self.consumers.cancelling.is_empty();
        if !answered.is_empty() {
            client.outbox.wake();
        }
        let finish = |(index, it): (u32, Cancelling)| {
            client.forget_cancelled(self.handle_of(index));
            (self.handle_of(index), it.reason)
        };
        answered.into_iter().map(finish).collect()
    }
}
