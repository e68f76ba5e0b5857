//! The first deliveries of one publisher's messages keep their order, within a priority.
//! Behind a queue whose keys can pass each other, they keep it within a key.

use std::collections::BTreeMap;

use super::{Check, Checked, Checker, Delivery};
use crate::workload::rules::KeyRules;
use crate::workload::topology::{Entry, Inlet, Outlet, Queue, Stage};

impl Checker<'_> {
    pub(super) fn check_order(&self) -> Checked {
        let mut latest = BTreeMap::new();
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
            if let Some(before) = latest.insert(flow, delivery.message) {
                let ids = [delivery.message, before];
                let judged = Check::Order.judge(before <= delivery.message);
                judged.map_err(|check| self.violation(check, delivery.queue, &ids))?;
            }
        }
        Ok(())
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
                        is_fifo
                            && message.expiration_ms.is_none()
                            && (is_calm || !queue.is_stream())
                    }
                    Outlet::Shovel { .. } => is_fifo && spares_movers,
                    Outlet::Federation { .. } | Outlet::Worker | Outlet::Job => false,
                }
            });
            let mut failed_moves = self.history.failed_moves_of(id);
            let stays = (is_calm || !self.history.reserved.contains(&id))
                && !failed_moves.any(|job| job.overlaps(message.published_ms(), delivery.at_ms));
            enters
                && arrives
                && stays
                && queue.outlet != Some(Outlet::Federation { both_ways: true })
        };
        !delivery.is_redelivered
            && message.publishes.len() == 1
            && link_keeps_order
            && (self.topology.locate(delivery.queue).1.start..=delivery.queue).all(keeps_order)
            && !self.may_have_lost_before(message, delivery.queue)
    }
}
