//! Lends credit to the consumers of a distant connection.
//!
//! A fixed credit allows that many bytes for each round trip. The leader therefore lets a
//! [pool](crate::credit) overdraw, up to the bytes that its consumers return in a few round trips.
//! The session does not know of the loan, and returns credit for what it receives.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use leveret_body_store::MemoryBudget;

use crate::credit::POOL_BYTES;
use crate::session::CONSUMER_CREDIT_BYTES;

/// A connection may return its whole window at once, and then idle for one round trip. Its window
/// therefore lasts for this many further ones.
const SPARE_ROUND_TRIPS: u32 = 7;
/// Limit on their time. Other frames wait that long if the link is slower than the consumers.
const SPARE_TIME_MAX: Duration = Duration::from_millis(70);
/// Limit on the loan of one pool.
const BYTES_MAX: usize = 16 << 20;
/// How long a measured round trip is used.
const ROUND_TRIP_LIFETIME: Duration = Duration::from_millis(200);

/// The extra credit of one pool.
pub(super) struct Loan {
    budget: Arc<MemoryBudget>,
    /// The round trip to the session's node, and when it was read.
    round_trip: Option<(Duration, Instant)>,
    period_began: Option<Instant>,
    period_bytes: usize,
    /// The bytes in flight that the measured rate needs.
    window: usize,
    /// The lent bytes that are in flight. Only these count in the budget, so an idle consumer uses
    /// none of it.
    drawn: usize,
}

impl Loan {
    pub(super) fn new(budget: &Arc<MemoryBudget>) -> Loan {
        Loan {
            budget: Arc::clone(budget),
            round_trip: None,
            period_began: None,
            period_bytes: 0,
            window: 0,
            drawn: 0,
        }
    }

    /// Records that the session has returned `bytes` of credit.
    pub(super) fn measure(
        &mut self,
        bytes: usize,
        now: Instant,
        round_trip: impl FnOnce() -> Duration,
    ) {
        self.round_trip
            .take_if(|(_, read)| now - *read >= ROUND_TRIP_LIFETIME);
        let (round_trip, _) = *self.round_trip.get_or_insert_with(|| (round_trip(), now));
        let period = round_trip + SPARE_TIME_MAX.min(SPARE_ROUND_TRIPS * round_trip);
        let elapsed = now - *self.period_began.get_or_insert(now);
        self.period_bytes += bytes;
        if elapsed < period {
            self.window = self.window.max(self.period_bytes);
            return;
        }
        let share = period.div_duration_f64(elapsed.max(Duration::from_nanos(1)));
        self.window = (std::mem::take(&mut self.period_bytes) as f64 * share) as usize;
        self.period_began = Some(now);
    }

    /// Records that the pool has `used` bytes in flight under a loan of `lent`. Returns the loan
    /// that its rate and the budget allow now.
    pub(super) fn review(&mut self, used: usize, lent: usize) -> usize {
        self.set_drawn(used.saturating_sub(POOL_BYTES).min(lent.max(self.drawn)));
        let wanted = self.window.saturating_sub(CONSUMER_CREDIT_BYTES as usize);
        let of_others = self.budget.lent_credit.load(Relaxed) - self.drawn;
        let available = self.budget.window_growth_limit().saturating_sub(of_others);
        wanted.min(BYTES_MAX).min(available)
    }

    fn set_drawn(&mut self, drawn: usize) {
        let before = std::mem::replace(&mut self.drawn, drawn);
        if drawn != before {
            self.budget
                .lent_credit
                .fetch_add(drawn.wrapping_sub(before), Relaxed);
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.set_drawn(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(watermark_bytes: u64) -> Arc<MemoryBudget> {
        let budget = MemoryBudget::new(Arc::default(), u64::MAX);
        budget.compare(0, watermark_bytes);
        Arc::new(budget)
    }

    /// Runs a consumer that takes `bytes_per_us`, and returns each window only when it has taken all
    /// of it. Returns the last loan, and the share of that round in which the consumer was busy.
    fn drain(loan: &mut Loan, round_trip_ms: u64, bytes_per_us: usize) -> (usize, f64) {
        let round_trip = Duration::from_millis(round_trip_ms);
        let (mut now, mut lent, mut busy) = (Instant::now(), 0, Duration::ZERO);
        for _ in 0..100 {
            let window = CONSUMER_CREDIT_BYTES as usize + lent;
            busy = Duration::from_micros((window / bytes_per_us) as u64);
            now += round_trip + busy;
            loan.measure(window, now, || round_trip);
            lent = loan.review(0, lent);
        }
        (lent, busy.div_duration_f64(busy + round_trip))
    }

    #[test]
    fn distant_consumer_is_kept_busy() {
        for round_trip_ms in [2, 10] {
            let (_, busy) = drain(&mut Loan::new(&budget(u64::MAX)), round_trip_ms, 200);
            assert!(busy > 0.85, "{busy} at {round_trip_ms} ms");
        }
    }

    #[test]
    fn near_or_slow_consumer_gets_no_loan() {
        assert_eq!(drain(&mut Loan::new(&budget(u64::MAX)), 0, 200).0, 0);
        assert_eq!(drain(&mut Loan::new(&budget(u64::MAX)), 10, 1).0, 0);
    }

    #[test]
    fn pools_share_the_budget_by_their_bytes_in_flight() {
        let budget = budget(128 << 20);
        let (mut first, mut second) = (Loan::new(&budget), Loan::new(&budget));
        assert_eq!(drain(&mut first, 10, 200).0, 4 << 20);
        assert_eq!(drain(&mut second, 10, 200).0, 4 << 20);
        first.review(POOL_BYTES + (3 << 20), 4 << 20);
        assert_eq!(second.review(0, 0), 1 << 20);
        drop(first);
        assert_eq!(second.review(0, 0), 4 << 20);
        budget.compare(128 << 20, 128 << 20);
        assert_eq!(second.review(0, 0), 0);
    }
}
