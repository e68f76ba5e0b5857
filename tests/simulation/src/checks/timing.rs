//! No message is due early, and the `x-death` header tells the truth.

use leveret_queue::account::Reason;

use super::ledger::Step;
use super::{Check, Checked, Checker, Delivery, Excuse};
use crate::workload::topology::{Inlet, QueueIndex, Stage};

/// The difference that healthy nodes leave between their clocks: 50 ms beyond a round trip.
const CALM_TOLERANCE_MS: u64 = 60;
/// The same with slow links. A node ignores a clock reply that took over 500 ms.
const TOLERANCE_MS: u64 = 550;

impl Checker<'_> {
    pub(super) fn check_timing(&self) -> Checked {
        for delivery in &self.history.deliveries {
            let judged = self.judge_delay(delivery).and_then(|()| {
                let mut deaths = delivery.deaths.iter();
                deaths.try_for_each(|(queue, reason)| self.judge_death(delivery, *queue, reason))
            });
            judged.map_err(|check| self.violation(check, delivery.queue, &[delivery.message]))?;
        }
        Ok(())
    }

    /// Whether a timer of `duration_ms` that started at `from_ms` or later cannot be over at `at_ms`.
    pub(super) fn is_early(&self, from_ms: u64, duration_ms: u64, at_ms: u64) -> bool {
        let tolerance_ms = if self.faults.is_calm(from_ms, at_ms) {
            CALM_TOLERANCE_MS
        } else {
            TOLERANCE_MS
        };
        at_ms + tolerance_ms < from_ms.saturating_add(duration_ms)
            && !Excuse::WrongTime.covers(self.faults.may_have_wrong_time)
    }

    /// Whether a requeued message may wait in `queue`, for a retry or for its delivery time.
    pub(super) fn may_park(&self, queue: QueueIndex) -> bool {
        self.topology.queues[queue].may(|it| it.retry_ms.is_some())
            || self.history.timed.contains(&queue)
    }

    fn judge_delay(&self, delivery: &Delivery) -> Result<(), Check> {
        let message = &self.history.messages[delivery.message];
        let mut path = self.topology.path_to(delivery.queue).iter();
        match message.delay_ms {
            Some(ms) if path.any(|it| it.inlet == Inlet::Delayed) => Check::DelayedNotEarly
                .judge(!self.is_early(message.published_ms(), ms, delivery.at_ms)),
            _ => Ok(()),
        }
    }

    fn judge_death(
        &self,
        delivery: &Delivery,
        queue: QueueIndex,
        reason: &str,
    ) -> Result<(), Check> {
        let reason = match reason {
            "expired" => Reason::Expired,
            "rejected" => Reason::Rejected,
            "maxlen" => Reason::MaxLen,
            "delivery_limit" => Reason::DeliveryLimit,
            other => panic!("x-death has the reason {other}"),
        };
        let removals = self
            .ledger
            .removals_of(delivery.message, Stage::Queue(queue));
        let mut deaths = removals.filter(|it| !matches!(it.step, Step::Left(_)));
        Check::DeathHeader.judge(deaths.any(|it| it.reason == reason))
    }
}
