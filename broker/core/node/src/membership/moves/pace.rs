//! Makes a copy rest between its steps, so that clients keep most of the processors and disks.

use std::time::{Duration, Instant};

use leveret_host::Age;
use parking_lot::Mutex;

/// The cluster's copies together work for one part in this many of the time.
const TIME_PARTS: u32 = 5;
/// Bounds the rest after a step that has mostly waited, for example for an election.
const REST_MAX: Duration = Duration::from_millis(250);
/// A smaller step costs about as much as a client's publish.
const RESTED_BYTES_MIN: usize = 8 << 10;
/// The rest after a switch is this many times its duration, because the new eras begin only then.
const FENCE_REST_FACTOR: u32 = 12;
const FENCE_REST_MAX: Duration = Duration::from_secs(1);
/// The switch of fewer queues is too little work to need a rest.
const RESTED_QUEUES_MIN: usize = 64;

/// The duty cycle of one copy.
#[derive(Default)]
pub(super) struct DutyCycle {
    /// The messages that the previous round left.
    remaining: Option<u64>,
    /// The copy must catch up with publishers, so it does not rest.
    is_urgent: bool,
}

impl DutyCycle {
    /// Notes a round that has taken `taken` messages and left `remaining`.
    pub(super) fn end_round(&mut self, taken: u64, remaining: u64) {
        let before = self.remaining.replace(remaining);
        self.is_urgent = before.is_some_and(|before| 2 * before.saturating_sub(remaining) <= taken);
    }

    /// The rest before a step of `bytes`, if the copy has `worked` since its last rest.
    pub(super) fn rest(&self, bytes: usize, worked: Duration, open_moves: usize) -> Duration {
        if self.is_urgent || bytes < RESTED_BYTES_MIN {
            return Duration::ZERO;
        }
        let open_moves = open_moves.max(1) as u32;
        (REST_MAX * open_moves).min(worked.saturating_mul(TIME_PARTS * open_moves - 1))
    }
}

/// Lets a node's moves fence their groups one at a time, with a rest after each. The work of a
/// switch cannot rest, and switches that compete for the processors all pause their clients longer.
#[derive(Default)]
pub(super) struct Fences(Mutex<FenceState>);

#[derive(Default)]
struct FenceState {
    is_taken: bool,
    rests_until: Option<Instant>,
}

/// A move's permission to fence. Dropping it starts the rest.
pub(super) struct FencePermit<'a> {
    fences: &'a Fences,
    taken_at: Instant,
    queues: usize,
}

impl Fences {
    pub(super) fn try_take(&self, queues: usize) -> Option<FencePermit<'_>> {
        let (mut state, now) = (self.0.lock(), leveret_host::now());
        if state.is_taken || state.rests_until.is_some_and(|until| now < until) {
            return None;
        }
        state.is_taken = true;
        Some(FencePermit {
            fences: self,
            taken_at: now,
            queues,
        })
    }
}

impl Drop for FencePermit<'_> {
    fn drop(&mut self) {
        let rest = FENCE_REST_MAX.min(self.taken_at.age() * FENCE_REST_FACTOR);
        *self.fences.0.lock() = FenceState {
            is_taken: false,
            rests_until: (self.queues >= RESTED_QUEUES_MIN).then(|| leveret_host::now() + rest),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_move_fences_at_a_time() {
        let fences = Fences::default();
        let permit = fences.try_take(1);
        assert!(permit.is_some() && fences.try_take(1).is_none());
        drop(permit);
        assert!(fences.try_take(1).is_some());
    }

    #[test]
    fn copy_rests_only_while_it_gains_on_publishers() {
        let mut cycle = DutyCycle::default();
        let mut rests = |taken, remaining| {
            cycle.end_round(taken, remaining);
            !cycle.rest(1 << 20, Duration::from_millis(5), 1).is_zero()
        };
        assert!(rests(100, 200));
        assert!(rests(100, 110));
        assert!(!rests(100, 90));
        assert!(rests(95, 0));
        assert!(!rests(5, 0));
    }
}
