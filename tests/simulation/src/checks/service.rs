//! The broker delivers only what it accepted, honours the consumers' settings, and refuses or
//! disconnects no client without a reason.

use std::collections::{BTreeMap, BTreeSet};

use super::faults::TRANSIT_MS;
use super::ledger::Step;
use super::{Check, Checked, Checker, Delivery, MessageId, Outcome, Publish, Violation};
use crate::workload::topology::{Queue, Stage};

impl Checker<'_> {
    pub(super) fn check_origins(&self) -> Checked {
        for delivery in &self.history.deliveries {
            self.judge_origin(delivery)
                .map_err(|check| self.violation(check, delivery.queue, &[delivery.message]))?;
        }
        Ok(())
    }

    fn judge_origin(&self, delivery: &Delivery) -> Result<(), Check> {
        let message = &self.history.messages[delivery.message];
        let (route, chain) = self.topology.locate(delivery.queue);
        Check::Route.judge(route == message.route)?;
        if message.transaction.is_some() {
            Check::Rollback.judge(!message.publishes[0].is(Outcome::RolledBack))?;
        } else if self.topology.routes[route].chains.len() == 1
            && delivery.queue == chain.start
            && self.topology.queues[chain.start].may_refuse()
            && self.faults.is_calm(message.published_ms(), delivery.at_ms)
            && !self.is_rewired(chain.start)
        {
            // A nack is also the reply if another queue refused, or if the outcome is unknown.
            let mut publishes = message.publishes.iter();
            Check::RefusalFinal.judge(!publishes.all(|it| it.is(Outcome::Refused)))?;
        }
        Ok(())
    }

    pub(super) fn check_service(&self) -> Checked {
        for (id, connection) in self.history.connections.iter().enumerate() {
            let failure = connection.failure.as_ref().map(|it| it.0);
            let until_ms = failure.or(connection.ended_ms).unwrap_or(u64::MAX);
            let is_deleted = |queue| {
                let period = connection.opened_ms..=until_ms.saturating_add(TRANSIT_MS);
                // A node accepts consumers until it has applied the deletion itself.
                let stage = Stage::Queue(queue);
                let later = self.ledger.repeated_deletions_ms(stage);
                (self.ledger.deletions_ms(stage).chain(later)).any(|ms| period.contains(&ms))
            };
            if self.faults.is_calm(connection.opened_ms, until_ms) {
                let has_cause = (connection.is_cancelled
                    && connection.reads.is_some_and(is_deleted))
                    || failure.is_some_and(|ms| self.may_be_cancelled(connection, ms));
                let judged = Check::ConnectionStays.judge(failure.is_none() || has_cause);
                judged.map_err(|check| Violation {
                    check: check.text(),
                    detail: format!("connection {id}: {connection:?}"),
                })?;
            }
        }
        for (id, message) in self.history.messages.iter().enumerate() {
            let head = self.topology.routes[message.route].chains[0].start;
            for publish in &message.publishes {
                self.judge_nack(id, publish)
                    .map_err(|check| self.violation(check, head, &[id]))?;
            }
        }
        self.check_consumers()
    }

    fn judge_nack(&self, id: MessageId, publish: &Publish) -> Result<(), Check> {
        let (message, Some((at_ms, Outcome::Refused))) =
            (&self.history.messages[id], publish.reply)
        else {
            return Ok(());
        };
        if !self.faults.is_calm(publish.at_ms, at_ms) {
            return Ok(());
        }
        let mut heads = self.topology.routes[message.route].chains.iter();
        let has_refused = heads.any(|chain| {
            let mut removals = self.ledger.removals_of(id, Stage::Queue(chain.start));
            removals.any(|it| matches!(it.step, Step::Refused | Step::PassedOn))
        });
        // One refused message fails a whole transaction.
        let is_in_refused_unit = message.transaction.is_some()
            && self.topology.heads(message.route).any(Queue::may_refuse);
        // A leader refuses messages for a deleted queue if it does not remember the deletion.
        let mut heads = self.topology.routes[message.route].chains.iter();
        let meets_deletion = heads.any(|chain| {
            let period = publish.at_ms.saturating_sub(TRANSIT_MS)..=at_ms;
            (self.ledger.deletions_ms(Stage::Queue(chain.start))).any(|ms| period.contains(&ms))
        });
        Check::RefusalCause.judge(has_refused || is_in_refused_unit || meets_deletion)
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
            let is_spared =
                (self.faults).spares(connection.node, connection.opened_ms, delivery.at_ms);
            // A message that has timed out takes no prefetch slot.
            let is_held_and_lost = |it: &&Delivery| {
                it.connection == delivery.connection
                    && it.at_ms < delivery.at_ms
                    && it
                        .settlement
                        .is_none_or(|settled| settled.at_ms >= delivery.at_ms)
                    && self.may_have_timed_out(it, delivery.at_ms)
            };
            let lost = self.history.deliveries.iter().filter(is_held_and_lost);
            let excess = delivery.unsettled.checked_sub(subscription.prefetch);
            let fits = excess.is_none_or(|excess| {
                let are_probes_late = !self
                    .exceeded_by_probes(connection, delivery.at_ms)
                    .is_empty();
                excess
                    < lost.count()
                        + if are_probes_late {
                            connection.probes
                        } else {
                            0
                        }
            });
            Check::Prefetch.judge(fits).map_err(fail)?;
            if is_spared && self.topology.queues[subscription.queue].has_single_active_consumer {
                // The last deliveries of a cancelled consumer can overlap the next one's first.
                let is_leaving = connection
                    .ended_ms
                    .is_some_and(|ms| ms < delivery.at_ms + 500);
                if is_leaving {
                    continue;
                }
                // A late consumer loses the role, and can get it again.
                let is_replaced = replaced.remove(&delivery.connection)
                    && !self.may_be_late(connection, delivery.at_ms);
                Check::SingleActive.judge(!is_replaced).map_err(fail)?;
                let before = active.insert(delivery.queue, delivery.connection);
                replaced.extend(before.filter(|&it| it != delivery.connection));
            }
        }
        Ok(())
    }
}
