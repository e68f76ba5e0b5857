//! The first deliveries of one publisher's messages keep their order, within a priority.
//! Behind a queue whose keys can pass each other, they keep it within a key.

use std::collections::{BTreeMap, BTreeSet};

use super::{Check, Checked, Checker, Delivery, MessageId};
use crate::workload::rules::KeyRules;
use crate::workload::topology::{Entry, Inlet, Outlet, Queue, Stage};

impl Checker<'_> {
    pub(super) fn check_order(&self) -> Checked {
        let mut flows: BTreeMap<_, BTreeSet<MessageId>> = BTreeMap::new();
        for delivery in self
            .history
            .deliveries
            .iter()
            .filter(|it| self.is_ordered(it))
        {
            let message = &self.history.messages[delivery.message];
            let has_priorities = self
                .topology
                .path_to(delivery.queue)
                .iter()
                .any(|it| it.has_priorities);
            let priority = has_priorities.then_some(message.priority);
            let mut keys = message.keys;
            for (header, key) in keys.iter_mut().enumerate() {
                let reorders = |it: KeyRules| it.header == header && it.reorders();
                let mut path = self.topology.path_to(delivery.queue).iter();
                if !path.any(|it| it.may(|it| it.by_key.is_some_and(reorders))) {
                    *key = None;
                }
            }
            let flow = (
                message.publishes[0].connection,
                delivery.connection,
                priority,
                keys,
            );
            let delivered = flows.entry(flow).or_default();
            let mut later = delivered.range(delivery.message + 1..);
            let passer = later.find(|later| !self.has_passed_batch(**later, delivery));
            Check::Order.judge(passer.is_none()).map_err(|check| {
                let ids = Vec::from_iter([delivery.message].into_iter().chain(passer.copied()));
                self.violation(check, delivery.queue, &ids)
            })?;
            delivered.insert(delivery.message);
        }
        Ok(())
    }

    /// Whether the message `later` left a queue while the delivery's message was in the batch of a
    /// job. Only a failure of that job, or a fault, may return the batch.
    fn has_passed_batch(&self, later: MessageId, delivery: &Delivery) -> bool {
        let published_ms = self.history.messages[delivery.message].published_ms();
        let is_calm = self.faults.is_calm(published_ms, delivery.at_ms);
        (self.topology.locate(delivery.queue).1.start..=delivery.queue).any(|queue| {
            let may_return = |at_ms| {
                let mut failed = self.history.failed_moves_of(queue);
                !is_calm || failed.any(|job| job.overlaps(at_ms, at_ms))
            };
            let mut copies = self.ledger.copies_of(delivery.message, Stage::Queue(queue));
            copies.any(|copy| {
                copy.reservations.iter().any(|reservation| {
                    may_return(reservation.from_ms)
                        && self.ledger.has_passed(later, copy, reservation)
                })
            })
        })
    }

    /// Whether each step from the publisher to this delivery keeps the order.
    fn is_ordered(&self, delivery: &Delivery) -> bool {
        let message = &self.history.messages[delivery.message];
        let is_calm = self.faults.is_calm(message.published_ms(), delivery.at_ms);
        let spares_movers = self
            .faults
            .spares_movers(message.published_ms(), delivery.at_ms)
            && !self.is_rewired(delivery.queue)
            && !self.may_mover_time_out(delivery.queue, message.published_ms(), delivery.at_ms);
        // A link sends a refused message through the exchange again, after later ones.
        let link_keeps_order = self.topology.routes[message.route].entry != Entry::Federated
            || (spares_movers && !self.topology.heads(message.route).any(Queue::may_refuse));
        let keeps_order = |id: usize| {
            let queue = &self.topology.queues[id];
            let accepts = !queue.may_refuse() && !self.is_absent(Stage::Queue(id), 0, u64::MAX);
            let enters = match queue.inlet {
                Inlet::Delayed => message.delay_ms.is_none(),
                Inlet::Shovel => spares_movers && accepts,
                _ => true,
            };
            let arrives = self.topology.fed_by(id).is_none_or(|outlet| {
                let source = &self.topology.queues[id - 1];
                let is_fifo = accepts && source.consumers == 0 && !source.may_refuse();
                match outlet {
                    // A stream has no flag that would distinguish a repeated dead letter.
                    Outlet::DeadLetters => {
                        // A kept letter is retried after the exchange is back, beside new ones.
                        is_fifo
                            && !source.may(|rules| !rules.has_dead_letters)
                            && message.expiration_ms.is_none()
                            && (is_calm || !queue.is_stream())
                    }
                    Outlet::Shovel { .. } => is_fifo && spares_movers,
                    Outlet::Federation { .. } | Outlet::Worker | Outlet::Job => false,
                }
            });
            enters && arrives && queue.outlet != Some(Outlet::Federation { both_ways: true })
        };
        !delivery.is_redelivered
            && message.publishes.len() == 1
            && link_keeps_order
            && (self.topology.locate(delivery.queue).1.start..=delivery.queue).all(keeps_order)
            && !self.may_have_lost_before(message, delivery.queue)
    }
}
