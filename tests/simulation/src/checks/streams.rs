//! All readers of a stream see the same message at an offset, each once, in order and without gaps.

use std::collections::BTreeMap;

use super::ledger::Step;
use super::{Check, Checked, Checker, Delivery, MessageId};
use crate::workload::topology::{QueueIndex, Stage};

impl Checker<'_> {
    pub(super) fn check_streams(&self) -> Checked {
        let mut streams =
            (0..self.topology.queues.len()).filter(|&id| self.topology.queues[id].is_stream());
        streams.try_for_each(|id| self.check_stream(id))
    }

    /// Which of the streams with this name a delivery came from. Each has its own offsets. It is
    /// unknown if several of them had the message.
    fn lifetime_of(&self, delivery: &Delivery) -> Option<Option<usize>> {
        let copies = (self.ledger).copies_of(delivery.message, Stage::Queue(delivery.queue));
        let mut lifetimes = copies.map(|it| it.lifetime);
        let first = lifetimes.next();
        lifetimes.all(|it| Some(it) == first).then_some(first)
    }

    /// Whether retention had removed `message` when a reader skipped it for `next`. A later leader
    /// or process has the message again if the removal was not durable.
    fn was_removed(&self, message: MessageId, next: &Delivery) -> bool {
        let stage = Stage::Queue(next.queue);
        let opened_ms = self.history.connections[next.connection].opened_ms;
        let undone_ms = |left_ms| {
            let mut takeovers = self.ledger.takeovers.iter();
            takeovers
                .find(|it| it.0 == stage && it.1 >= left_ms)
                .map(|it| it.1)
        };
        let mut removals = self.ledger.removals_of(message, stage);
        removals.any(|it| {
            matches!(it.step, Step::Left(_))
                && it.at_ms <= next.at_ms
                && undone_ms(it.at_ms) >= Some(opened_ms)
        })
    }

    fn check_stream(&self, id: QueueIndex) -> Checked {
        let is_kept = |it: &&Delivery| {
            it.queue == id && !self.may_have_lost(&self.history.messages[it.message], id)
        };
        let deliveries = Vec::from_iter(self.history.deliveries.iter().filter(is_kept));
        let place = |it: &Delivery| {
            let offset = it.offset.expect("a stream's delivery has an offset");
            (self.lifetime_of(it), offset)
        };
        // The last reader shows which offsets the stream holds in the end.
        let last = deliveries.iter().filter(|it| it.is_drained);
        let kept = BTreeMap::from_iter(last.map(|it| (place(it), it.message)));
        let (mut messages, mut positions) = (BTreeMap::new(), BTreeMap::new());
        for delivery in deliveries {
            let (lifetime, offset) = place(delivery);
            let connection = &self.history.connections[delivery.connection];
            let position = positions.insert(delivery.connection, offset + 1);
            let from_offset = connection
                .subscription
                .as_ref()
                .and_then(|it| it.from_offset);
            let next = position.or(from_offset).unwrap_or(offset);
            let mut judge = || {
                Check::StreamForward.judge(position.is_none_or(|next| offset >= next))?;
                if lifetime.is_none() {
                    return Ok(());
                }
                let first = *messages
                    .entry((lifetime, offset))
                    .or_insert(delivery.message);
                Check::StreamOffset.judge(first == delivery.message)?;
                let mut skipped = kept.range((lifetime, next.min(offset))..(lifetime, offset));
                Check::StreamComplete.judge(skipped.all(|it| self.was_removed(*it.1, delivery)))
            };
            judge().map_err(|check| self.violation(check, id, &[delivery.message]))?;
        }
        Ok(())
    }
}
