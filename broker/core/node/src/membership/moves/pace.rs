//! Makes a copy rest between its steps, so that clients keep most of the processors and disks.

use std::time::Duration;

/// The cluster's copies together work for one part in this many of the time.
const TIME_PARTS: u32 = 4;
/// Bounds the rest after a step that has mostly waited, for example for an election.
const REST_MAX: Duration = Duration::from_millis(250);
/// A smaller step costs about as much as a client's publish.
const RESTED_BYTES_MIN: usize = 8 << 10;

/// The duty cycle of one copy.
#[derive(Default)]
pub(super) struct DutyCycle {
    /// The messages that the previous round left.
    remaining: Option<u64>,
    /// The copy must catch up with publishers, so it does not rest.
    is_urgent: bool,
}

impl DutyCycle {
    /// Notes a round that takes `taken` messages and leaves `remaining`.
    pub(super) fn begin_round(&mut self, taken: u64, remaining: u64) {
        let before = self.remaining.replace(remaining);
        self.is_urgent = before.is_some_and(|before| 2 * before.saturating_sub(remaining) <= taken);
    }

    /// The rest before a step of `bytes`, if the copy has `worked` since its last rest.
    pub(super) fn rest(&self, bytes: usize, worked: Duration, open_moves: usize) -> Duration {
        if self.is_urgent || bytes < RESTED_BYTES_MIN {
            return Duration::ZERO;
        }
        let parts = std::env::var("X_PARTS")
            .ok()
            .and_then(|x| x.parse().ok())
            .unwrap_or(TIME_PARTS);
        REST_MAX.min(worked.saturating_mul(parts * open_moves.max(1) as u32 - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_rests_only_while_it_gains_on_publishers() {
        let mut cycle = DutyCycle::default();
        let mut rests = |taken, remaining| {
            cycle.begin_round(taken, remaining);
            !cycle.rest(1 << 20, Duration::from_millis(5), 1).is_zero()
        };
        assert!(rests(100, 200));
        assert!(rests(100, 110));
        assert!(!rests(100, 90));
        assert!(rests(95, 0));
        assert!(!rests(5, 0));
    }
}
