//! Decides when refused messages are published again, and how many at a time.
//!
//! Each refused attempt can leave a copy, in a dead-letter queue or in another queue of the
//! exchange. While a full destination drains, the transfer therefore retries only the oldest
//! message, and adapts its pause to the destination's rate. If that message stays refused, the
//! transfer is *blocked*. It then retries all messages after long pauses, because later ones may
//! have another route or be no duplicates. While messages with different routes wait, it also
//! retries all of them each second, so that a slow queue does not hold up the others.

use std::time::Duration;

use tokio::time::Instant;

use super::REFUSED_PAUSE;

/// The shortest pause for a destination that drains.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// The longest pause of a blocked transfer to an exchange.
const PAUSE_MAX: Duration = Duration::from_secs(32);
/// The time for which the oldest message is refused before the transfer is blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);
/// After a refusal, this many confirms allow one more message in flight.
const CONFIRMS_PER_SLOT: usize = 4;

#[derive(Default)]
pub(super) struct Pace {
    /// The last refusal came from a destination that drains.
    drains: bool,
    /// The pause for such a destination.
    short_pause: Duration,
    /// When the waiting messages are next checked for different routes.
    route_check_at: Option<Instant>,
    /// The last pause while blocked; zero once a message has arrived.
    long_pause: Duration,
    /// The messages that have arrived in order since the last pause began.
    arrived: usize,
    /// The first refusal after the last of those.
    refused_at: Option<Instant>,
}

impl Pace {
    /// Counts a confirm. The message `is_oldest` if it has passed no refused one.
    pub fn confirmed(&mut self, is_oldest: bool) {
        self.long_pause = Duration::ZERO;
        self.arrived = self.arrived.saturating_add(usize::from(is_oldest));
    }

    /// Returns the pause that follows a refusal.
    pub fn refused(&mut self, now: Instant, is_for_queue: bool) -> Duration {
        let pause = if std::mem::take(&mut self.arrived) > 0 {
            self.refused_at = Some(now);
            self.short_pause / 2
        } else {
            self.short_pause * 2
        };
        self.short_pause = pause.clamp(PAUSE_MIN, REFUSED_PAUSE);
        self.drains = self.refused_at.is_some_and(|at| now < at + BLOCKED_AFTER);
        if self.drains {
            return self.short_pause;
        }
        let max = if is_for_queue {
            REFUSED_PAUSE
        } else {
            PAUSE_MAX
        };
        self.long_pause = (self.long_pause * 2).clamp(REFUSED_PAUSE, max);
        self.long_pause
    }

    /// Whether the last refusal came from a destination that drains.
    pub fn drains(&self) -> bool {
        self.drains
    }

    /// Returns `true` at most once a second.
    pub fn is_route_check_due(&mut self, now: Instant) -> bool {
        let due_at = self.route_check_at.get_or_insert(now + REFUSED_PAUSE);
        let is_due = now >= *due_at;
        if is_due {
            *due_at = now + REFUSED_PAUSE;
        }
        is_due
    }

    /// The limit on messages in flight.
    pub fn window(&self) -> usize {
        if self.drains() {
            1 + self.arrived / CONFIRMS_PER_SLOT
        } else {
            usize::MAX
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_follows_the_rate_of_a_queue_with_one_place() {
        for period in [10, 70, 900, 2500].map(Duration::from_millis) {
            let (mut pace, start) = (Pace::default(), Instant::now());
            let (mut now, mut refusals) = (start, 0);
            for _ in 0..100 {
                pace.confirmed(true);
                let free_at = now + period;
                while now < free_at {
                    now += pace.refused(now, true);
                    refusals += 1;
                    assert_eq!(pace.window(), 1);
                }
            }
            assert!(now - start < period * 200, "{period:?}: {:?}", now - start);
            assert!(refusals < 320, "{period:?}: {refusals}");
        }
    }

    #[test]
    fn later_messages_pass_one_that_stays_refused() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        pace.confirmed(true);
        assert_eq!(pace.refused(start, false), PAUSE_MIN);
        let later = start + BLOCKED_AFTER;
        let pauses = [(); 7].map(|()| pace.refused(later, false).as_secs());
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 32]);
        pace.confirmed(false);
        assert_eq!(pace.refused(later, false), REFUSED_PAUSE);
        assert_eq!(pace.refused(later, true), REFUSED_PAUSE);
        assert_eq!(pace.window(), usize::MAX);
    }

    #[test]
    fn window_opens_again_when_the_refusals_end() {
        let mut pace = Pace::default();
        pace.confirmed(true);
        pace.refused(Instant::now(), true);
        (0..4000).for_each(|_| pace.confirmed(true));
        assert!(pace.window() > 1000);
    }
}
