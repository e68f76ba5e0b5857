//! The rules of delayed messages and delayed retry. See `docs/internals/queue-machine.md`.

use crate::{Message, NewMessage, Seq};

/// The highest priority level of a delay queue. Each level is a *lane*.
pub(crate) const LANE_MAX: u8 = 240;

/// Set in the first number of a requeued range: the deliveries failed (`basic.reject`), and were
/// not merely returned. A queue with [`Retry`] tells the two apart, and a quorum queue counts them
/// in its [amendments](crate::amendment).
pub const FAILED: u64 = 1 << 63;

/// Set in a sequence number among the delivery counts: the value is the message's retry time, in
/// seconds since the Unix epoch.
pub(crate) const RETRY_TIME: Seq = 1 << 63;

/// The lane of a delay: the delay rounded down to four significant bits. Shorter delays have higher
/// levels, which a peek shows first.
fn lane(delay_ms: u64) -> u8 {
    let delay_ms = delay_ms.min(1 << 32);
    let shift = delay_ms.max(8).ilog2() - 3;
    LANE_MAX - (u64::from(shift) * 8 + (delay_ms >> shift)) as u8
}

/// How long a message stays in a lane. It is more than eight ninths of each of the lane's delays.
fn lane_ms(lane: u8) -> u64 {
    match u64::from(LANE_MAX.saturating_sub(lane)) {
        rank @ 0..8 => rank,
        rank => (8 + rank % 8) << (rank / 8 - 1),
    }
}

impl<'a> NewMessage<'a> {
    /// This message as a delay queue stores it, to be due `delay_ms` after `now_ms`.
    #[must_use]
    pub fn delayed(&self, delay_ms: u64, now_ms: u64) -> NewMessage<'a> {
        NewMessage {
            persistent: true,
            expiration_ms: Some(delay_ms),
            priority: lane(delay_ms),
            time_ms: now_ms,
            ..*self
        }
    }
}

impl Message {
    /// When a message of a delay queue is due, in milliseconds since the Unix epoch.
    pub fn due_ms(&self) -> u64 {
        let delay_ms = self.expiration_ms().unwrap_or(0);
        self.time_ms().saturating_add(delay_ms)
    }

    /// When a message of a delay queue leaves its lane.
    pub(crate) fn leaves_lane_ms(&self, clock: &crate::QueueClock, now_ms: u64) -> u64 {
        let published_ms = clock.published_ms(self.time_ms(), now_ms);
        let at_ms = published_ms.saturating_add(lane_ms(self.priority()));
        at_ms.min(clock.due_ms(self, now_ms))
    }
}

/// A queue's delayed retry: how long a requeued message waits before it is ready again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    /// A message waits after a failed delivery: a reject, or the loss of its channel.
    pub delays_failed: bool,
    /// A message waits after any other requeue.
    pub delays_returned: bool,
    /// The delay for each failed delivery, in milliseconds.
    pub min_ms: u64,
    /// The longest delay, in milliseconds.
    pub max_ms: u64,
}

impl Retry {
    /// Whether a message waits after a delivery that failed, or after one that did not.
    pub(crate) fn applies(&self, has_failed: bool) -> bool {
        if has_failed {
            self.delays_failed
        } else {
            self.delays_returned
        }
    }

    /// The delay of a message after `failures` failed deliveries.
    pub(crate) fn delay_ms(&self, failures: u32) -> u64 {
        let delay_ms = self.min_ms.saturating_mul(failures.max(1).into());
        delay_ms.min(self.max_ms)
    }

    /// The delay of message `seq` after `requeues` requeues, with exponential backoff. The jitter
    /// adds up to half, and spreads messages that failed together even at the longest delay.
    pub(crate) fn exponential_ms(&self, requeues: u32, seq: Seq) -> u64 {
        let doubled_ms = self
            .min_ms
            .saturating_mul(2_u64.saturating_pow(requeues.max(1) - 1));
        let high_ms = doubled_ms.saturating_add(doubled_ms / 2).min(self.max_ms);
        let low_ms = (high_ms - high_ms / 3).max(self.min_ms).min(high_ms);
        // Fibonacci hashing spreads consecutive numbers evenly.
        let fraction = (seq ^ u64::from(requeues) << 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        low_ms + ((u128::from(high_ms - low_ms) * u128::from(fraction)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_keeps_a_message_for_most_of_its_delay_and_never_longer() {
        let edges = (1..=32).flat_map(|bit| [(1_u64 << bit) - 1, 1 << bit, (3 << bit) / 4]);
        for delay_ms in edges.chain(1..300) {
            let stays_ms = lane_ms(lane(delay_ms));
            assert!(stays_ms <= delay_ms && delay_ms - stays_ms <= delay_ms / 9);
        }
        assert_eq!((lane(0), lane(u64::MAX)), (LANE_MAX, 0));
    }
}
