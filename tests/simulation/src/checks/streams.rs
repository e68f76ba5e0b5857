//! All readers of a stream see the same message at an offset, each once, in order and without gaps.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checked, Checker, Delivery};
use crate::workload::topology::QueueId;

impl Checker<'_> {
    pub(super) fn check_streams(&self) -> Checked {
        let mut streams =
            (0..self.topology.queues.len()).filter(|&id| self.topology.queues[id].is_stream());
        streams.try_for_each(|id| self.check_stream(id))
    }

    fn check_stream(&self, id: QueueId) -> Checked {
        let is_kept = |it: &&Delivery| {
            it.queue == id && !self.may_have_lost(&self.history.messages[it.message], id)
        };
        let deliveries = Vec::from_iter(self.history.deliveries.iter().filter(is_kept));
        // The last reader shows which offsets the stream has held ever since they were written.
        let kept = BTreeSet::from_iter(
            deliveries
                .iter()
                .filter(|it| it.is_drained)
                .filter_map(|it| it.offset),
        );
        let may_skip = self.topology.queues[id].may_discard() || self.faults.may_have_wrong_time;
        let (mut messages, mut positions) = (BTreeMap::new(), BTreeMap::new());
        for delivery in deliveries {
            let fail = |check| self.violation(check, id, &[delivery.message]);
            let Some(offset) = delivery.offset else {
                return fail("a stream's delivery has no offset");
            };
            if *messages.entry(offset).or_insert(delivery.message) != delivery.message {
                return fail("two messages have the same offset");
            }
            let subscription = self.history.connections[delivery.connection]
                .subscription
                .as_ref();
            let position = positions.insert(delivery.connection, offset + 1);
            if position.is_some_and(|next| offset < next) {
                return fail("a stream's reader goes back");
            }
            let next = position
                .or(subscription.and_then(|it| it.from_offset))
                .unwrap_or(offset);
            if !may_skip && kept.range(next..).next().is_some_and(|&it| it < offset) {
                return fail("a stream's reader misses a message");
            }
        }
        Ok(())
    }
}
