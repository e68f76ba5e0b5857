//! The broker delivers only what it accepted, honours the consumers' settings, and refuses or
//! disconnects no client without a reason.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checked, Checker, Delivery, Outcome, Violation};
use crate::workload::topology::Queue;

impl Checker<'_> {
    pub(super) fn check_origins(&self) -> Checked {
        for delivery in &self.history.deliveries {
            let message = &self.history.messages[delivery.message];
            let fail = |check| self.violation(check, delivery.queue, &[delivery.message]);
            let (route, chain) = self.topology.locate(delivery.queue);
            if route != message.route {
                return fail("a message reaches a queue outside its route");
            }
            if message.publishes[0].is(Outcome::RolledBack) {
                return fail("a message of a rolled-back transaction is delivered");
            }
            // A nack is also the reply if another queue refused, or if the outcome is unknown.
            if message.publishes.iter().all(|it| it.is(Outcome::Refused))
                && message.transaction.is_none()
                && self.topology.routes[route].chains.len() == 1
                && delivery.queue == chain.start
                && self.faults.is_calm(message.published_ms(), delivery.at_ms)
            {
                return fail("a refused message is delivered");
            }
        }
        Ok(())
    }

    pub(super) fn check_service(&self) -> Checked {
        for (id, connection) in self.history.connections.iter().enumerate() {
            if let Some((at_ms, _)) = connection.failure
                && self.faults.is_calm(connection.opened_ms, at_ms)
            {
                let detail = format!("connection {id}: {connection:?}");
                return Err(Violation {
                    check: "a connection fails without a fault",
                    detail,
                });
            }
        }
        for (id, message) in self.history.messages.iter().enumerate() {
            for publish in &message.publishes {
                if let Some((at_ms, Outcome::Refused)) = publish.reply
                    && !self.topology.heads(message.route).any(Queue::may_refuse)
                    && self.faults.is_calm(publish.at_ms, at_ms)
                {
                    let head = self.topology.routes[message.route].chains[0].start;
                    return self.violation("a publish is refused without a cause", head, &[id]);
                }
            }
        }
        self.check_consumers()
    }

    fn check_consumers(&self) -> Checked {
        let (mut active, mut replaced) = (BTreeMap::new(), BTreeSet::new());
        let mut deliveries = Vec::from_iter(&self.history.deliveries);
        deliveries.sort_by_key(|it| it.at_ms);
        for delivery in deliveries {
            let fail = |check| self.violation(check, delivery.queue, &[delivery.message]);
            let connection = &self.history.connections[delivery.connection];
            let Some(subscription) = &connection.subscription else {
                continue;
            };
            if !self
                .faults
                .spares(connection.node, connection.opened_ms, delivery.at_ms)
            {
                continue;
            }
            // A message that its queue has lost takes no prefetch slot.
            let is_held_and_lost = |it: &&Delivery| {
                it.connection == delivery.connection
                    && it.at_ms < delivery.at_ms
                    && it
                        .settlement
                        .is_none_or(|settled| settled.at_ms >= delivery.at_ms)
                    && self.may_have_lost(&self.history.messages[it.message], it.queue)
            };
            let lost = self.history.deliveries.iter().filter(is_held_and_lost);
            let excess = delivery.unsettled.checked_sub(subscription.prefetch);
            if excess.is_some_and(|excess| excess >= lost.count()) {
                return fail("a consumer gets more than its prefetch count");
            }
            if self.topology.queues[subscription.queue].has_single_active_consumer {
                // The last deliveries of a cancelled consumer can overlap the next one's first.
                let is_leaving = connection
                    .ended_ms
                    .is_some_and(|ms| ms < delivery.at_ms + 500);
                if is_leaving {
                    continue;
                }
                if replaced.contains(&delivery.connection) {
                    return fail("two single active consumers take turns");
                }
                let before = active.insert(delivery.queue, delivery.connection);
                replaced.extend(before.filter(|&it| it != delivery.connection));
            }
        }
        Ok(())
    }
}
