//! When a consumer timeout may take a message from its consumer, and when it must.

use super::faults::TRANSIT_MS;
use super::ledger::MessageCopy;
use super::{Check, Checked, Checker, ConnectionRecord, Delivery};
use crate::workload::rules::{Rules, Timeout};
use crate::workload::topology::{QueueIndex, Stage};

/// How late a timeout may act. A connection counts whole seconds, and checks every 250 ms.
const LATENESS_MS: u64 = 1400 + TRANSIT_MS;

impl Checker<'_> {
    pub(super) fn check_timeouts(&self) -> Checked {
        for delivery in self
            .history
            .deliveries
            .iter()
            .filter(|it| self.has_timeout(it.queue))
        {
            let (queue, from_ms) = (delivery.queue, delivery.at_ms);
            let settled_ms = delivery.settlement.map(|it| it.at_ms);
            if let Some(until_ms) =
                settled_ms.or(self.history.connections[delivery.connection].ended_ms)
                && let Some(timeout) = self.constant(queue, from_ms, until_ms, |it| it.timeout)
                && from_ms + timeout.ms + LATENESS_MS < until_ms
                && self.faults.is_calm(from_ms, until_ms)
            {
                let period = from_ms..=from_ms + timeout.ms + LATENESS_MS;
                let mut copies = self.ledger.copies_of(delivery.message, Stage::Queue(queue));
                let is_taken = copies.any(|it| {
                    let deleted_ms = self.ledger.lifetimes[it.lifetime].deleted_ms;
                    it.returns.iter().any(|ms| period.contains(ms))
                        || deleted_ms.is_some_and(|ms| ms <= until_ms)
                });
                let judged = Check::TimeoutActs.judge(is_taken);
                judged.map_err(|check| self.violation(check, queue, &[delivery.message]))?;
            }
        }
        Ok(())
    }

    /// A late consumer that still hangs gets nothing.
    pub(super) fn check_hung_workers(&self) -> Checked {
        for hung in &self.history.connections {
            let Some(late_ms) = self.late_since_ms(hung) else {
                continue;
            };
            let period = late_ms..hung.hung_until_ms.min(hung.stopped_ms());
            for delivery in hung
                .deliveries
                .iter()
                .map(|&at| &self.history.deliveries[at])
            {
                if delivery.at_ms < period.end
                    && self
                        .faults
                        .spares(hung.node, late_ms.min(delivery.at_ms), delivery.at_ms)
                {
                    let judged = Check::LateYields.judge(delivery.at_ms < period.start);
                    judged.map_err(|check| {
                        self.violation(check, delivery.queue, &[delivery.message])
                    })?;
                }
            }
        }
        Ok(())
    }

    /// The time by which the queue must know that a hung consumer is late.
    fn late_since_ms(&self, hung: &ConnectionRecord) -> Option<u64> {
        let queue = hung.subscription.as_ref()?.queue;
        let mut deliveries = hung
            .deliveries
            .iter()
            .map(|&at| &self.history.deliveries[at]);
        let first = deliveries
            .next()
            .filter(|first| first.at_ms < hung.hung_until_ms)?;
        let timeout = self.constant(queue, first.at_ms, hung.hung_until_ms, |rules| {
            rules.timeout
        })?;
        let copies = self
            .ledger
            .copies_of(first.message, Stage::Queue(queue))
            .count();
        let repeat = deliveries.find(|later| copies == 1 && later.message == first.message);
        let repeat_ms = repeat.map_or(u64::MAX, |repeat| repeat.at_ms);
        let late_ms = repeat_ms.min(first.at_ms + timeout.ms + LATENESS_MS + TRANSIT_MS);
        self.faults
            .is_calm(hung.opened_ms, late_ms)
            .then_some(late_ms)
    }

    /// Whether the connection's consumer may have exceeded a timeout by `at_ms`.
    pub(super) fn may_be_late(&self, holder: &ConnectionRecord, at_ms: u64) -> bool {
        let mut deliveries = holder
            .deliveries
            .iter()
            .map(|&at| &self.history.deliveries[at]);
        holder.reads.is_some_and(|queue| self.has_timeout(queue))
            && (deliveries.any(|delivery| self.may_have_timed_out(delivery, at_ms))
                || !self.exceeded_by_probes(holder, at_ms).is_empty())
    }

    fn has_timeout(&self, queue: QueueIndex) -> bool {
        self.topology.queues[queue].may(|it| it.timeout.is_some())
    }

    /// The timeouts that a delivery may exceed if it is held for this period.
    fn exceeded(&self, queue: QueueIndex, from_ms: u64, until_ms: u64) -> Vec<Timeout> {
        let until_ms = until_ms.saturating_add(TRANSIT_MS);
        let exceeded = |rules: Rules| rules.timeout.filter(|it| from_ms + it.ms <= until_ms);
        if !self.topology.queues[queue].may(|it| exceeded(it).is_some()) {
            return Vec::new();
        }
        let rules = self.rules(queue, from_ms, until_ms).into_iter();
        rules.filter_map(exceeded).collect()
    }

    /// The timeouts that `delivery` may have exceeded by `at_ms`.
    fn exceeded_by(&self, delivery: &Delivery, at_ms: u64) -> Vec<Timeout> {
        let holder = &self.history.connections[delivery.connection];
        let settled_ms = delivery
            .settlement
            .map(|it| it.committed_ms.unwrap_or(it.at_ms));
        let until_ms = settled_ms.map_or(at_ms, |ms| ms.min(at_ms));
        if holder.has_automatic_acks {
            Vec::new()
        } else if self.faults.spares(holder.node, delivery.at_ms, until_ms) {
            self.exceeded(delivery.queue, delivery.at_ms, until_ms)
        } else {
            // A fault may have delayed the delivery or its ack.
            self.exceeded(delivery.queue, holder.opened_ms, at_ms)
        }
    }

    /// The timeouts that the connection's probes may have exceeded. Probes have no recorded times.
    pub(super) fn exceeded_by_probes(&self, holder: &ConnectionRecord, at_ms: u64) -> Vec<Timeout> {
        let queue = holder.reads.filter(|_| holder.probes > 0);
        queue.map_or_else(Vec::new, |it| self.exceeded(it, holder.opened_ms, at_ms))
    }

    /// Whether a rule may have cancelled the connection's consumer by `at_ms`: a timeout, or a key
    /// limit that forbids its automatic acks. A timeout suspends an AMQP 1.0 consumer instead.
    pub(super) fn may_be_cancelled(&self, holder: &ConnectionRecord, at_ms: u64) -> bool {
        let Some(queue) = holder.reads else {
            return false;
        };
        if holder.has_automatic_acks {
            let mut rules = self.rules(queue, holder.opened_ms, at_ms).into_iter();
            return rules.any(|it| it.key_concurrency().is_some());
        }
        let deliveries = holder
            .deliveries
            .iter()
            .map(|&it| &self.history.deliveries[it]);
        let timeouts = deliveries.flat_map(|it| self.exceeded_by(it, at_ms));
        let mut timeouts = timeouts.chain(self.exceeded_by_probes(holder, at_ms));
        self.has_timeout(queue) && timeouts.any(|it| it.cancels)
    }

    /// Whether a timeout may have taken `delivery` from its consumer by `at_ms`.
    pub(super) fn may_have_timed_out(&self, delivery: &Delivery, at_ms: u64) -> bool {
        !self.exceeded_by(delivery, at_ms).is_empty()
    }

    /// The times at which the copy was requeued after it had been held for a timeout.
    pub(super) fn timeouts_ms(&self, queue: QueueIndex, copy: &MessageCopy) -> Vec<u64> {
        let is_late = |at_ms: &u64| {
            let sent_ms = copy.deliveries.iter().rfind(|ms| *ms < at_ms);
            sent_ms.is_some_and(|&ms| !self.exceeded(queue, ms, *at_ms).is_empty())
        };
        copy.returns.iter().copied().filter(is_late).collect()
    }

    /// Whether a shovel or link in the chain of `queue` may have lost a message to a timeout in
    /// this period. It then passes messages on twice, or out of order.
    pub(super) fn may_mover_time_out(
        &self,
        queue: QueueIndex,
        from_ms: u64,
        until_ms: u64,
    ) -> bool {
        let period = from_ms.saturating_sub(TRANSIT_MS)..=until_ms;
        let chain = self.topology.locate(queue).1;
        let mut sources = chain.filter(|&id| self.topology.has_mover(id) && self.has_timeout(id));
        sources.any(|id| {
            let copies = self
                .ledger
                .copies
                .iter()
                .filter(|it| it.stage == Stage::Queue(id));
            let copies = copies.filter(|it| it.returns.iter().any(|ms| period.contains(ms)));
            copies
                .flat_map(|it| self.timeouts_ms(id, it))
                .any(|ms| period.contains(&ms))
        })
    }
}
