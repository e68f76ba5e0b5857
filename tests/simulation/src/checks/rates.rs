//! No period has more deliveries than its rate and one burst allow.
//!
//! A leaky bucket checks all periods at once. Each leader has its own buckets. A further set spans
//! the leaders of a queue, as long as they change without a failure.

use std::collections::BTreeMap;

use super::ledger::Action;
use super::{Check, Checked, Checker, Excuse};
use crate::workload::rules::{KEY_HEADERS, Rate, Rules};
use crate::workload::topology::Stage;

/// How long before a delivery the leader may have read its clock.
const CLOCK_LAG_MS: u64 = 20;

/// A leaky bucket. A delivery adds [`Rate::PERIOD_MS`], and each millisecond drains the rate.
#[derive(Debug, Default)]
struct Bucket {
    level: u64,
    at_ms: u64,
}

impl Bucket {
    /// Adds a delivery, and returns whether it fits.
    fn add(&mut self, rate: Rate, at_ms: u64) -> bool {
        let drained = (at_ms - self.at_ms) * rate.0;
        self.level = self.level.saturating_sub(drained) + Rate::PERIOD_MS;
        self.at_ms = at_ms;
        self.level <= rate.burst() * Rate::PERIOD_MS + CLOCK_LAG_MS * rate.0
    }
}

impl Checker<'_> {
    pub(super) fn check_rates(&self) -> Checked {
        self.check_rate(Check::QueueRate, None)?;
        (0..KEY_HEADERS.len()).try_for_each(|header| self.check_rate(Check::KeyRate, Some(header)))
    }

    /// Checks the rates of the keys in `header`, or else those of whole queues.
    fn check_rate(&self, check: Check, header: Option<usize>) -> Checked {
        let read = |rules: Rules| match header {
            Some(header) => rules
                .by_key
                .filter(|it| it.header == header)
                .and_then(|it| it.rate),
            None => rules.rate,
        };
        let mut buckets = BTreeMap::<_, Bucket>::new();
        let all = self.ledger.transitions.iter();
        for delivery in all.filter(|it| it.action == Action::Delivered) {
            let (copy, at_ms) = (&self.ledger.copies[delivery.copy], delivery.at_ms);
            let key = header.and_then(|it| self.key_of(copy, it));
            let Stage::Queue(queue) = copy.stage else {
                continue;
            };
            if header.is_some() != key.is_some()
                || !self.topology.queues[queue].may(|it| read(it).is_some())
            {
                continue;
            }
            let Some(rate) = self.constant(queue, at_ms, at_ms, read) else {
                continue;
            };
            for machine in [Some(delivery.machine), None] {
                let bucket = buckets.entry((copy.lifetime, machine, key)).or_default();
                if self.constant(queue, bucket.at_ms, at_ms, read).is_none()
                    || (machine.is_none() && !self.faults.is_planned(bucket.at_ms, at_ms))
                {
                    bucket.level = 0;
                }
                if check.judge(bucket.add(rate, at_ms)).is_err()
                    && !Excuse::LoneCopy.covers(delivery.is_on_lone_copy)
                {
                    let violation = self.violation(check, queue, copy.message.as_slice());
                    return Err(violation.with((delivery, rate, machine, bucket)));
                }
            }
        }
        Ok(())
    }
}
