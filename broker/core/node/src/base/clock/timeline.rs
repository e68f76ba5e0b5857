//! The rules by which a node finds and keeps its queue time. This module reads no clock and does no
//! I/O.
//!
//! Where the evidence conflicts, the earlier time wins: a message then expires late, not early.

use leveret_queue::{QueueClock, Rewind};

use super::file::Saved;

/// Clocks that differ by no more than this count as equal.
const TOLERANCE_MS: i64 = 50;
/// The rounding error of a time that is computed from several readings.
const ROUNDING_MS: i64 = 3;
/// How long after its start a node waits for all voters, if the hosts' clocks are all that the
/// first ones have and they disagree.
const ALL_VOTERS_TIMEOUT_MS: u64 = 10_000;

/// The host's clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub steady_ms: u64,
    pub wall_ms: u64,
    /// The monotonic clock of the host, which all processes of one boot share.
    pub monotonic_ms: u64,
    /// Identifies the boot of the host; 0 if it is unknown.
    pub boot: u64,
}

/// The evidence for a node's queue time, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Basis {
    /// Only the host's clock.
    HostClock = 0,
    /// A saved time, and the host's clock for the downtime.
    Estimated = 1,
    /// A saved time, and the monotonic clock for the downtime.
    Measured = 2,
    /// The process has compared its time with a majority, or is standalone.
    Agreed = 3,
}

/// A peer's queue time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerTime {
    /// The lowest and the highest value of the peer's queue time minus this node's steady time.
    /// They differ by the round trip.
    pub shift_ms: (i64, i64),
    pub doubt_ms: u64,
    pub basis: Basis,
}

/// `a - b`.
pub(crate) fn difference(a: u64, b: u64) -> i64 {
    a.wrapping_sub(b).cast_signed()
}

/// The median; of an even number of values, the lower one.
fn lower_median(shifts: impl Iterator<Item = i64>) -> Option<i64> {
    let mut shifts: Vec<i64> = shifts.collect();
    shifts.sort_unstable();
    shifts.get(shifts.len().checked_sub(1)? / 2).copied()
}

/// One node's queue time, and the evidence for it.
#[derive(Debug)]
pub(super) struct Timeline {
    pub clock: QueueClock,
    pub basis: Basis,
    /// Queue time minus wall time, before the downtime that is in doubt.
    saved_offset_ms: i64,
    /// How long the host's clock may take to be corrected after a reboot.
    settle_ms: u64,
    /// The steady time at which the doubt ends.
    settled_ms: u64,
}

impl Timeline {
    /// Continues from the time that the previous process saved.
    pub fn start(saved: Option<Saved>, now: Reading, settle_ms: u64) -> Timeline {
        let saved_offset_ms = saved.map_or(0, |saved| saved.offset_ms);
        let estimate_ms = now.wall_ms.saturating_add_signed(saved_offset_ms);
        let (basis, queue_ms, doubt_ms) = match saved {
            None => (Basis::HostClock, estimate_ms, estimate_ms),
            Some(saved) => match now.monotonic_ms.checked_sub(saved.monotonic_ms) {
                Some(down_ms) if now.boot == saved.boot && now.boot != 0 => {
                    let basis = match saved.doubt_ms {
                        0 => Basis::Measured,
                        _ => Basis::Estimated,
                    };
                    let queue_ms = saved.queue_ms.saturating_add(down_ms);
                    (basis, queue_ms, saved.doubt_ms)
                }
                _ => {
                    let reached_ms = saved.queue_ms.saturating_sub(saved.doubt_ms);
                    let queue_ms = estimate_ms.max(reached_ms);
                    (Basis::Estimated, queue_ms, queue_ms - reached_ms)
                }
            },
        };
        let shift_ms = match difference(queue_ms, now.steady_ms) {
            small if (-ROUNDING_MS..=ROUNDING_MS).contains(&small) => 0,
            shift_ms => shift_ms,
        };
        Timeline {
            clock: QueueClock {
                shift_ms,
                started_ms: now.steady_ms,
                doubt_ms,
                rewind: None,
            },
            basis,
            saved_offset_ms,
            settle_ms,
            settled_ms: u64::MAX,
        }
    }

    /// Follows a correction of the host's clock while the downtime is in doubt, and ends the doubt
    /// in due time. Other steps of that clock do not affect queue time.
    pub fn follow_host(&mut self, now: Reading) {
        if self.clock.doubt_ms == 0 {
            return;
        }
        let estimate_ms = now.wall_ms.saturating_add_signed(self.saved_offset_ms);
        let shift_ms = difference(estimate_ms, now.steady_ms);
        if shift_ms < self.clock.shift_ms.saturating_sub(TOLERANCE_MS) {
            self.set_shift(shift_ms.max(self.lowest_shift_ms()), now.steady_ms);
        }
        if now.steady_ms >= self.settled_ms {
            self.clock.doubt_ms = 0;
        }
    }

    /// Takes the time of the majority. `peers` are the other voters that have answered. A node that
    /// does not vote passes `false` for `is_voter`.
    pub fn agree(&mut self, peers: &[PeerTime], is_voter: bool, voters: usize, now_ms: u64) {
        let own_ms = self.clock.shift_ms;
        let own = PeerTime {
            shift_ms: (own_ms, own_ms),
            doubt_ms: self.clock.doubt_ms,
            basis: self.basis,
        };
        let all = || peers.iter().chain(is_voter.then_some(&own));
        let Some(best) = all().map(|time| time.basis).max() else {
            return;
        };
        let is_first = self.basis != Basis::Agreed;
        let joins = is_first && best == Basis::Agreed;
        if all().count() * 2 <= voters && !joins {
            return;
        }
        // A peer differs only by as much as the round trip cannot explain.
        let shift_of = |time: &PeerTime| match own_ms.max(time.shift_ms.0).min(time.shift_ms.1) {
            near if near.abs_diff(own_ms) <= TOLERANCE_MS.unsigned_abs() => own_ms,
            _ => time.shift_ms.0,
        };
        if best == Basis::HostClock
            && all().count() < voters
            && all().any(|time| shift_of(time) != own_ms)
            && now_ms < self.clock.started_ms + ALL_VOTERS_TIMEOUT_MS
        {
            return;
        }
        let counted = || all().filter(|time| time.basis == best);
        let mut shift_ms = lower_median(counted().map(shift_of)).unwrap_or(own_ms);
        // A step forward ages the messages that this node has dated, so it takes a majority.
        let ahead = counted().filter(|time| shift_of(time) > own_ms && time.doubt_ms == 0);
        if !is_first && ahead.count() * 2 <= voters {
            shift_ms = shift_ms.min(own_ms);
        }
        let is_confirmed = best == Basis::HostClock
            || best >= Basis::Measured && counted().any(|time| time.doubt_ms == 0);
        if is_first {
            // No node's saved time lies in the future.
            let lowest = |time: &PeerTime| shift_of(time).saturating_sub_unsigned(time.doubt_ms);
            let saved = all().filter(|time| time.basis != Basis::HostClock);
            let saved = saved.filter(|time| !is_confirmed || time.doubt_ms > 0);
            let lowest_ms = saved.map(lowest).max().unwrap_or(shift_ms);
            self.clock.shift_ms = shift_ms.max(lowest_ms);
            self.clock.doubt_ms = if is_confirmed || self.settle_ms == 0 {
                0
            } else {
                self.clock.shift_ms.abs_diff(lowest_ms)
            };
            self.basis = Basis::Agreed;
            self.settled_ms = now_ms.saturating_add(self.settle_ms);
        } else if self.clock.doubt_ms > 0 {
            // The first host whose clock is corrected corrects all nodes.
            let earliest_ms = counted().map(shift_of).fold(own_ms, i64::min);
            self.set_shift(earliest_ms.max(self.lowest_shift_ms()), now_ms);
        } else {
            self.set_shift(shift_ms, now_ms);
        }
    }

    /// The shift if none of the time in doubt has passed.
    fn lowest_shift_ms(&self) -> i64 {
        let clock = &self.clock;
        clock.shift_ms.saturating_sub_unsigned(clock.doubt_ms)
    }

    fn set_shift(&mut self, shift_ms: i64, now_ms: u64) {
        let clock = &mut self.clock;
        if shift_ms < clock.shift_ms && clock.doubt_ms > 0 {
            let back_ms = shift_ms.abs_diff(clock.shift_ms);
            clock.doubt_ms = clock.doubt_ms.saturating_sub(back_ms);
            // A small correction must not replace a large one.
            if back_ms > self.settle_ms {
                // Other nodes may have started, and dated messages, before this one.
                let started_ms = clock.started_ms.saturating_sub(self.settle_ms);
                clock.rewind = Some(Rewind {
                    from_ms: clock.to_queue(started_ms),
                    at_ms: now_ms,
                });
            }
        }
        clock.shift_ms = shift_ms;
    }

    /// The state for the next process; `None` while the time is not agreed.
    pub fn saved(&self, now: Reading) -> Option<Saved> {
        let queue_ms = self.clock.to_queue(now.steady_ms);
        (self.basis == Basis::Agreed).then(|| Saved {
            queue_ms,
            doubt_ms: self.clock.doubt_ms,
            offset_ms: match difference(queue_ms, now.wall_ms) {
                // The host's clock may have been corrected since the last `follow_host`.
                offset_ms if self.clock.doubt_ms > 0 => offset_ms.min(self.saved_offset_ms),
                offset_ms => offset_ms,
            },
            monotonic_ms: now.monotonic_ms,
            boot: now.boot,
        })
    }
}

#[cfg(test)]
mod tests;
