//! Flow control for the bulk publishers of a session.
//!
//! Acks and other clients' messages queue behind the bytes that a publisher has in flight. A
//! delay-based congestion window, as in TCP Vegas, keeps that queue short and still fills a slow
//! link or disk. The leader can also pause the publishers of one queue.

use std::time::{Duration, Instant};

use leveret_bytes::QueueId;

use super::GroupSession;

/// The size from which an entry counts as bulk publishing.
pub const BULK_BYTES: usize = 16 << 10;
/// The number of uncommitted batches from which small ones count as bulk publishing too.
pub(super) const BULK_BATCHES: usize = 16;

const WINDOW_MIN: usize = 256 << 10;
pub(super) const WINDOW_INITIAL: usize = 1 << 20;
const WINDOW_MAX: usize = 64 << 20;
/// The queueing delay that is tolerated beyond twice the base latency. A batch may wait for one
/// whole sync before its own.
const DELAY_TARGET: Duration = Duration::from_millis(4);
/// The rate for which a leader computes pauses. A group that commits more slowly has slower
/// consumers too, so its pauses are stretched.
const NOMINAL_BYTES_PER_S: f64 = 64e6;
const STRETCH_MAX: f64 = 32.0;
/// How far a pause reaches ahead, before it is stretched.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Limit on a group's queues whose publishers are paused.
pub(crate) const PAUSED_QUEUES_MAX: usize = 32;

/// A batch whose commit is being timed.
struct Sample {
    number: u64,
    sent: Instant,
    /// The session's uncommitted bytes, with this batch.
    in_flight: usize,
}

/// Times one batch at a time, and adjusts the window by the result.
#[derive(Default)]
pub(super) struct CommitTimer {
    sample: Option<Sample>,
    /// The commit latency without a queue.
    base: Option<Duration>,
    /// The nominal rate divided by the commit rate under bulk load, smoothed.
    slowdown: f64,
}

impl CommitTimer {
    pub(super) fn is_idle(&self) -> bool {
        self.sample.is_none()
    }

    pub(super) fn start(&mut self, number: u64, in_flight: usize) {
        let sent = leveret_host::now();
        self.sample = Some(Sample {
            number,
            sent,
            in_flight,
        });
    }

    /// Returns the new window, if the commit of the batches up to `number` ends the sample.
    pub(super) fn committed(&mut self, number: u64, window: usize) -> Option<usize> {
        let sample = self.sample.take_if(|sample| sample.number <= number)?;
        Some(self.adjust(window, sample.in_flight, leveret_host::now() - sample.sent))
    }

    fn adjust(&mut self, window: usize, in_flight: usize, latency: Duration) -> usize {
        if in_flight >= WINDOW_MIN / 2 {
            let slowdown = NOMINAL_BYTES_PER_S * latency.as_secs_f64() / in_flight as f64;
            self.slowdown = self.slowdown.midpoint(slowdown.min(STRETCH_MAX));
        }
        let base = match self.base {
            // The smallest window causes no queue, so the link or disk has become slower.
            Some(base) if window == WINDOW_MIN => latency.min(base + base / 2),
            base => latency.min(base.unwrap_or(latency)),
        };
        self.base = Some(base.max(DELAY_TARGET / 16));
        let target = 2 * base + DELAY_TARGET;
        let next = if latency > target {
            let factor = target.div_duration_f64(latency).clamp(0.5, 0.875);
            (window as f64 * factor) as usize
        } else {
            // The limit leaves room for a publisher that alternates between groups.
            (window + window / 4).min(window.max(in_flight.saturating_mul(16)))
        };
        next.clamp(WINDOW_MIN, WINDOW_MAX)
    }
}

impl GroupSession {
    /// The uncommitted bytes that one connection should have in this group.
    #[inline]
    pub fn window(&self) -> usize {
        self.window.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Extends the pause of a queue's bulk publishers by `pause_ms`. With 0 they resume.
    pub fn pause_publishers(&self, queue: QueueId, pause_ms: u8) {
        let stretch = self.inner.lock().timer.slowdown.max(1.0);
        let (mut paused, now) = (self.paused.lock(), leveret_host::now());
        let current = paused.iter().find(|(other, _)| *other == queue);
        let left = current.map_or(Duration::ZERO, |(_, until)| {
            until.saturating_duration_since(now)
        });
        paused.retain(|(other, until)| *other != queue && *until > now);
        if pause_ms > 0 && paused.len() < PAUSED_QUEUES_MAX {
            let pause = left + Duration::from_millis(pause_ms.into()).mul_f64(stretch);
            paused.push((queue, now + pause.min(PAUSE_MAX.mul_f64(stretch))));
        }
    }

    /// Returns one of `queues` whose bulk publishers are paused.
    pub fn paused_queue(&self, mut queues: impl Iterator<Item = QueueId>) -> Option<QueueId> {
        let mut paused = self.paused.lock();
        if paused.is_empty() {
            return None;
        }
        let now = leveret_host::now();
        paused.retain(|(_, until)| *until > now);
        queues.find(|queue| paused.iter().any(|(other, _)| other == queue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a publisher at full speed over a path of 100 MB/s, with each round trip in turn.
    /// Returns the range of the last windows, in milliseconds of that path.
    fn windows_ms(round_trips_ms: &[u64]) -> (usize, usize) {
        let (mut timer, mut window, mut all) = (CommitTimer::default(), WINDOW_MIN, Vec::new());
        for ms in round_trips_ms.iter().flat_map(|ms| [*ms; 100]) {
            let latency = Duration::from_micros((1000 * ms).max(window as u64 / 100));
            window = timer.adjust(window, window, latency);
            all.push(window / 100_000);
        }
        let last = all.iter().rev().take(50);
        last.fold((usize::MAX, 0), |(low, high), ms| {
            (low.min(*ms), high.max(*ms))
        })
    }

    #[test]
    fn window_keeps_the_queue_short_on_a_fast_path() {
        assert!(windows_ms(&[1]).1 <= 12);
    }

    #[test]
    fn window_fills_a_path_that_is_or_becomes_slow() {
        assert!(windows_ms(&[100]).0 >= 100);
        assert!(windows_ms(&[1, 100]).0 >= 100);
    }
}
