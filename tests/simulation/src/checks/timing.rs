//! No message is due or expires early, and each dead letter has a true reason.

use super::{Checked, Checker, Delivery, Verdict};
use crate::workload::topology::{Inlet, QueueId};

/// The difference that healthy nodes leave between their clocks: 50 ms beyond a round trip.
const CALM_TOLERANCE_MS: u64 = 60;
/// The same with slow links. A node ignores a clock reply that took over 500 ms.
const TOLERANCE_MS: u64 = 550;

impl Checker<'_> {
    pub(super) fn check_timing(&self) -> Checked {
        for delivery in &self.history.deliveries {
            let published_ms = self.history.messages[delivery.message].published_ms();
            let is_early = self.is_early(
                published_ms,
                self.delay_before(delivery, delivery.queue),
                delivery.at_ms,
            );
            let mut deaths = delivery.deaths.iter();
            let death =
                deaths.find_map(|(queue, reason)| self.judge_death(delivery, *queue, reason));
            if let Some(check) = is_early.then_some("a delayed message is early").or(death) {
                return self.violation(check, delivery.queue, &[delivery.message]);
            }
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
        at_ms + tolerance_ms < from_ms + duration_ms && !self.faults.may_have_wrong_time
    }

    fn delay_before(&self, delivery: &Delivery, queue: QueueId) -> u64 {
        let is_delayed = self
            .topology
            .path_to(queue)
            .iter()
            .any(|it| it.inlet == Inlet::Delayed);
        self.history.messages[delivery.message]
            .delay_ms
            .filter(|_| is_delayed)
            .unwrap_or(0)
    }

    fn judge_death(&self, delivery: &Delivery, id: QueueId, reason: &str) -> Option<&'static str> {
        let (message, queue) = (
            &self.history.messages[delivery.message],
            &self.topology.queues[id],
        );
        let ttl_ms = queue.ttl_ms.into_iter().chain(message.expiration_ms).min();
        let has_cause = match (reason, ttl_ms) {
            ("expired", Some(ttl_ms)) => {
                let age_ms = self.delay_before(delivery, id) + ttl_ms;
                return self
                    .is_early(message.published_ms(), age_ms, delivery.at_ms)
                    .then_some("a message expires early");
            }
            ("rejected", _) => self
                .history
                .deliveries_of(delivery.message)
                .any(|it| it.queue == id && it.verdict() == Some(Verdict::Reject)),
            ("maxlen", _) => queue.limit.is_some(),
            ("delivery_limit", _) => queue.delivery_limit.is_some(),
            _ => false,
        };
        (!has_cause).then_some("a message is dead-lettered without a cause")
    }
}
