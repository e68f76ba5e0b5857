//! Decides when a leader may propose another entry.
//!
//! With fast commits, a few entries in flight keep the disks busy, and batches that arrive
//! meanwhile share the next entry. With a long round trip or a slow sync, such a batch would wait
//! for a whole commit before its own begins. Further entries therefore leave at intervals.

use crate::session::BULK_BYTES;

/// Proposals that may be in flight without an interval between them.
const PROPOSALS_MAX: usize = 4;
/// Limit on proposals in flight. A follower accepts 64 unanswered appends.
const PACED_PROPOSALS_MAX: usize = 56;
/// The shortest interval, in milliseconds.
const INTERVAL_MIN_MS: u64 = 10;
/// The interval grows to this fraction of the time without a commit. Two syncs of 5 s then need
/// fewer than [`PACED_PROPOSALS_MAX`] entries, and a batch waits for a third of a sync at most.
const INTERVAL_DIVISOR: u64 = 3;

/// The pacing of one era's proposals.
#[derive(Default)]
pub(super) struct Window {
    /// Proposals in flight at the last call.
    in_flight: usize,
    /// When an entry was last committed, or proposed with none in flight.
    progress_ms: u64,
    proposed_ms: u64,
    timer_ms: u64,
    /// The last entry had [`BULK_BYTES`] or more.
    follows_bulk: bool,
}

impl Window {
    /// Records the size of a proposed entry.
    pub(super) fn proposed(&mut self, bytes: usize) {
        self.follows_bulk = bytes >= BULK_BYTES;
    }

    /// Whether an entry of `bytes` may go although bulk entries fill the window. One small entry may
    /// follow each large one, so a quiet client does not wait for a commit before its own begins.
    pub(super) fn lets_pass(&self, bytes: usize) -> bool {
        self.follows_bulk && bytes < BULK_BYTES && self.in_flight < PACED_PROPOSALS_MAX
    }

    /// Records the number of proposals in flight, and returns the time from which another may go.
    pub(super) fn opens_ms(&mut self, in_flight: usize, now_ms: u64) -> u64 {
        let before = std::mem::replace(&mut self.in_flight, in_flight);
        if in_flight < before || before == 0 {
            self.progress_ms = now_ms;
        }
        if in_flight > before {
            self.proposed_ms = now_ms;
        }
        let stalled_ms = self.proposed_ms.saturating_sub(self.progress_ms);
        match in_flight {
            0..PROPOSALS_MAX => 0,
            PROPOSALS_MAX..PACED_PROPOSALS_MAX => {
                self.proposed_ms + INTERVAL_MIN_MS.max(stalled_ms / INTERVAL_DIVISOR)
            }
            _ => u64::MAX,
        }
    }

    /// Returns when the leader must check its batch again. `due_ms` is `u64::MAX` for an empty one.
    ///
    /// A timer that was set for a full window stays set until it expires. A busy group would
    /// otherwise set and clear it for every entry.
    pub(super) fn timer_ms(&mut self, in_flight: usize, due_ms: u64, now_ms: u64) -> u64 {
        let opens_ms = self.opens_ms(in_flight, now_ms);
        if self.timer_ms <= now_ms {
            self.timer_ms = u64::MAX;
        }
        if due_ms < opens_ms {
            self.timer_ms = self.timer_ms.min(opens_ms);
        }
        self.timer_ms.min(due_ms.max(opens_ms))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Offers a batch every millisecond. Returns the longest wait for a proposal, and the most
    /// proposals in flight.
    fn run(commit_ms: impl Fn(u64) -> u64) -> (u64, usize) {
        let (mut window, mut commits) = (Window::default(), VecDeque::new());
        let (mut proposed_ms, mut longest, mut most) = (0, 0, 0);
        for now_ms in 0..40_000 {
            commits.retain(|at| *at > now_ms);
            if window.opens_ms(commits.len(), now_ms) <= now_ms {
                commits.push_back(commit_ms(now_ms));
                longest = longest.max(now_ms - std::mem::replace(&mut proposed_ms, now_ms));
            }
            assert!(window.timer_ms(commits.len(), now_ms + 1, now_ms) > now_ms);
            most = most.max(commits.len());
        }
        (longest, most)
    }

    #[test]
    fn one_small_entry_follows_each_bulk_entry_through_a_full_window() {
        let mut window = Window::default();
        window.proposed(BULK_BYTES);
        assert!(window.opens_ms(PROPOSALS_MAX, 0) > 0);
        assert!(window.lets_pass(100) && !window.lets_pass(BULK_BYTES));
        window.proposed(100);
        assert!(!window.lets_pass(100));
        window.proposed(BULK_BYTES);
        window.opens_ms(PACED_PROPOSALS_MAX, 0);
        assert!(!window.lets_pass(100));
    }

    #[test]
    fn batch_waits_for_a_fraction_of_a_round_trip() {
        let (longest, most) = run(|now_ms| now_ms + 200);
        assert!(longest <= 200 / 3 && most <= 24, "{longest} ms, {most}");
    }

    #[test]
    fn batch_waits_for_less_than_one_slow_sync() {
        let (longest, most) = run(|now_ms| (now_ms / 5000 + 2) * 5000);
        assert!(longest < 5000, "{longest} ms");
        assert!(most < PACED_PROPOSALS_MAX, "{most}");
    }
}
