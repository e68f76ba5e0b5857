//! Sizes the bytes in flight of an append stream or a snapshot by its rate and its round trip.
//!
//! Each window has a minimum. The bytes beyond the minimums come from one budget of the node.

use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use super::Network;

/// A window holds the bytes of this many round trips. It thus grows until the link or the
/// receiver's disk adds two round trips to an answer.
const ROUND_TRIPS: u32 = 3;

impl Network {
    /// Lets all windows together exceed their minimums by the bytes that `limit` currently returns.
    pub fn limit_windows_by(&self, limit: Box<dyn Fn() -> usize + Send + Sync>) {
        self.0.window_budget.limit.get_or_init(|| limit);
    }
}

/// The bytes in flight beyond the minimums. Without a limit, no window grows.
#[derive(Default)]
pub(super) struct Budget {
    limit: OnceLock<Box<dyn Fn() -> usize + Send + Sync>>,
    used: AtomicUsize,
}

/// A request in flight.
pub(super) struct Sent {
    bytes: usize,
    at: Instant,
    /// The window's bytes in flight, with this request.
    in_flight: usize,
}

pub(super) struct ByteWindow<'b> {
    budget: &'b Budget,
    minimum: usize,
    /// The size that the last measured rate needs.
    wanted: usize,
    in_flight: usize,
}

impl Budget {
    pub(super) fn window(&self, minimum: usize) -> ByteWindow<'_> {
        ByteWindow {
            budget: self,
            minimum,
            wanted: 0,
            in_flight: 0,
        }
    }

    fn is_used_up(&self) -> bool {
        self.limit
            .get()
            .is_none_or(|limit| self.used.load(Relaxed) >= limit())
    }
}

impl ByteWindow<'_> {
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether the next request must wait for an answer. The last one may exceed the window.
    pub(super) fn is_full(&self) -> bool {
        self.in_flight >= self.minimum
            && (self.in_flight >= self.wanted || self.budget.is_used_up())
    }

    pub(super) fn sent(&mut self, bytes: usize, at: Instant) -> Sent {
        self.set_in_flight(self.in_flight + bytes);
        Sent {
            bytes,
            at,
            in_flight: self.in_flight,
        }
    }

    pub(super) fn answered(
        &mut self,
        sent: &Sent,
        now: Instant,
        round_trip: impl FnOnce() -> Duration,
    ) {
        self.set_in_flight(self.in_flight - sent.bytes);
        self.wanted = 0;
        if sent.in_flight * ROUND_TRIPS as usize > self.minimum {
            let share = round_trip().div_duration_f64(now - sent.at).min(1.0);
            self.wanted = (sent.in_flight as f64 * share * f64::from(ROUND_TRIPS)) as usize;
        }
    }

    fn set_in_flight(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.in_flight, bytes);
        let change = bytes
            .max(self.minimum)
            .wrapping_sub(before.max(self.minimum));
        if change != 0 {
            self.budget.used.fetch_add(change, Relaxed);
        }
    }
}

impl Drop for ByteWindow<'_> {
    fn drop(&mut self) {
        self.set_in_flight(0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MIB: usize = 1 << 20;

    fn budget(mib: usize) -> Budget {
        let budget = Budget::default();
        budget.limit.get_or_init(|| Box::new(move || mib * MIB));
        budget
    }

    /// Fills a link that takes `ms_per_mib`. Returns the MiB that are in flight in the end.
    fn run(window: &mut ByteWindow<'_>, round_trip_ms: u64, ms_per_mib: u64) -> usize {
        let round_trip = Duration::from_millis(round_trip_ms);
        let (mut now, mut owed) = (Instant::now(), VecDeque::new());
        let mut link_free = now;
        for _ in 0..2000 {
            if let Some((sent, due)) = owed.pop_front() {
                now = due;
                window.answered(&sent, now, || round_trip);
            }
            while !window.is_full() {
                link_free = link_free.max(now) + Duration::from_millis(ms_per_mib);
                owed.push_back((window.sent(MIB, now), link_free + round_trip));
            }
        }
        owed.len()
    }

    #[test]
    fn window_grows_only_on_a_fast_and_distant_link() {
        let budget = budget(1000);
        assert!((59..=61).contains(&run(&mut budget.window(8 * MIB), 20, 1)));
        assert_eq!(run(&mut budget.window(8 * MIB), 1, 1), 8);
        assert_eq!(run(&mut budget.window(8 * MIB), 20, 10), 8);
    }

    #[test]
    fn windows_share_the_budget_and_return_it() {
        let budget = budget(10);
        let mut first = budget.window(8 * MIB);
        assert_eq!(run(&mut first, 20, 1), 18);
        assert_eq!(run(&mut budget.window(8 * MIB), 20, 1), 8);
        drop(first);
        assert_eq!(run(&mut budget.window(8 * MIB), 20, 1), 18);
    }
}
