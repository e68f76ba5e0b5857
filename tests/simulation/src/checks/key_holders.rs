//! `key-concurrency` as the clients see it, over all nodes and through changes of leader.

use std::collections::{BTreeMap, BTreeSet};

use super::faults::TRANSIT_MS;
use super::readiness::FAILOVER_MS;
use super::{Check, Checked, Checker, ConnectionRecord, Delivery};
use crate::workload::topology::{QueueIndex, Stage};

impl Checker<'_> {
    pub(super) fn check_key_holders(&self) -> Checked {
        let is_limited =
            |id: QueueIndex| self.topology.queues[id].may(|it| it.key_concurrency().is_some());
        for connection in self
            .history
            .connections
            .iter()
            .filter(|it| it.has_automatic_acks)
        {
            if let Some(queue) = connection.reads.filter(|&id| is_limited(id)) {
                let judged = self.judge_automatic_acks(queue, connection);
                judged.map_err(|check| self.violation(check, queue, &[]).with(connection))?;
            }
        }
        let mut deliveries = Vec::from_iter(
            self.history
                .deliveries
                .iter()
                .filter(|it| is_limited(it.queue)),
        );
        deliveries.sort_by_key(|it| it.at_ms);
        let mut held = BTreeMap::<QueueIndex, Vec<&Delivery>>::new();
        for delivery in deliveries {
            let held = held.entry(delivery.queue).or_default();
            held.push(delivery);
            held.retain(|it| self.is_held(it, delivery.at_ms));
            if self.is_held(delivery, delivery.at_ms) {
                self.judge_holders(delivery, held)?;
            }
        }
        Ok(())
    }

    fn judge_automatic_acks(
        &self,
        queue: QueueIndex,
        connection: &ConnectionRecord,
    ) -> Result<(), Check> {
        let answered_ms = match &connection.subscription {
            _ if connection.is_refused => connection.ended_ms,
            Some(subscription) => subscription.started_ms,
            None => connection
                .deliveries
                .first()
                .map(|&it| self.history.deliveries[it].at_ms),
        };
        let is_spared = |ms: &u64| {
            self.faults
                .spares(connection.node, connection.opened_ms, *ms)
        };
        let Some(until_ms) = answered_ms.filter(is_spared) else {
            return Ok(());
        };
        let mut rules = self
            .rules(queue, connection.opened_ms, until_ms)
            .into_iter();
        Check::AutomaticAcks
            .judge(rules.any(|it| it.key_concurrency().is_some() == connection.is_refused))
    }

    /// Judges the arrival of `delivery`, which is one of `held`.
    fn judge_holders(&self, delivery: &Delivery, held: &[&Delivery]) -> Checked {
        let (queue, at_ms) = (delivery.queue, delivery.at_ms);
        let setting = self.constant(queue, at_ms.saturating_sub(FAILOVER_MS), at_ms, |it| {
            Some((it.by_key?.header, it.key_concurrency()?))
        });
        let Some((header, limit)) = setting else {
            return Ok(());
        };
        let key = |id: usize| self.history.messages[id].keys[header];
        if key(delivery.message).is_none() {
            return Ok(());
        }
        let ids = held.iter().map(|it| it.message);
        let ids = BTreeSet::from_iter(ids.filter(|&id| key(id) == key(delivery.message)));
        let judged = Check::KeyHeld.judge(ids.len() as u64 <= limit);
        judged.map_err(|check| {
            self.violation(check, queue, &Vec::from_iter(ids))
                .with(delivery)
        })
    }

    /// Whether the guarantees say that the consumer still has this delivery at `at_ms`.
    fn is_held(&self, delivery: &Delivery, at_ms: u64) -> bool {
        let holder = &self.history.connections[delivery.connection];
        let is_spared = if holder.cancels_on_failover {
            !holder.is_cancelled && self.faults.is_calm(delivery.at_ms, at_ms)
        } else {
            self.faults.spares(holder.node, delivery.at_ms, at_ms)
        };
        let period = delivery.at_ms.saturating_sub(FAILOVER_MS)..=at_ms;
        let mut deletions = self.ledger.deletions_ms(Stage::Queue(delivery.queue));
        is_spared
            && delivery.settlement.is_none_or(|it| it.at_ms > at_ms)
            && holder.ended_ms.is_none_or(|ms| ms > at_ms + TRANSIT_MS)
            && !deletions.any(|ms| period.contains(&ms))
            && !self.may_have_timed_out(delivery, at_ms)
            && !self.may_have_lost(&self.history.messages[delivery.message], delivery.queue)
    }
}
