//! Pauses the bulk publishers of a queue whose consumers fall behind.
//!
//! While a backlog has grown, each delivery earns a short pause. Fast consumers therefore hold the
//! publishers to their own rate. Slow or stalled ones earn almost nothing, and the queue buffers.
//!
//! Work is counted in *units*: one for each message, and one for each [`UNIT_BYTES`] of its body.

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::{EntryBuilder, Machine};

use super::actions::Action;
use crate::session::{BULK_BYTES, PAUSED_QUEUES_MAX};

const UNIT_BYTES: u64 = 2048;
/// The delivered units that earn a pause of 1 ms.
const UNITS_PER_MS: u64 = 40;
/// The growth of the backlog from which publishers pause. It keeps consumers busy while they resume.
const GROWTH_MIN: u64 = 4096;
/// Consumers need not make up for more growth than this.
const GROWTH_MAX: u64 = 8 * GROWTH_MIN;
/// A shorter pause is not worth a frame.
const PAUSE_MS_MIN: u64 = 2;
/// How long a queue is watched after its last bulk publish.
const WATCH_MS: u64 = 2000;

/// The progress of a queue's consumers.
#[derive(Default)]
struct Lag {
    /// The backlog from which growth counts, in units.
    floor: u64,
    /// The queue's delivery count up to which pauses are earned.
    consumed: u64,
    has_paused: bool,
}

impl Lag {
    /// Returns the milliseconds by which to extend the pause, or 0 to end it.
    fn update(&mut self, ready: u64, ready_bytes: u64, consumed: u64) -> Option<u8> {
        let backlog = ready + ready_bytes / UNIT_BYTES;
        self.floor = self
            .floor
            .clamp(backlog.saturating_sub(GROWTH_MAX), backlog);
        if backlog - self.floor < GROWTH_MIN {
            self.consumed = consumed;
            return std::mem::take(&mut self.has_paused).then_some(0);
        }
        let delivered = consumed.saturating_sub(self.consumed);
        let earned_ms = delivered.saturating_mul(backlog) / ready.max(1) / UNITS_PER_MS;
        if earned_ms < PAUSE_MS_MIN {
            return None;
        }
        (self.consumed, self.has_paused) = (consumed, true);
        Some(u8::try_from(earned_ms).unwrap_or(u8::MAX))
    }
}

struct Watched {
    queue: QueueId,
    /// The nodes of the bulk publishers.
    nodes: Vec<NodeId>,
    published_ms: u64,
    lag: Lag,
}

/// The queues of a group that have consumers, a backlog and bulk publishers.
#[derive(Default)]
pub(super) struct Throttle(Vec<Watched>);

impl Throttle {
    /// Records an entry that a client of `node` has published.
    pub(super) fn published(
        &mut self,
        node: NodeId,
        entry: &EntryBuilder,
        machine: &Machine,
        now_ms: u64,
    ) {
        if entry.len() < BULK_BYTES {
            return;
        }
        for id in entry.queues().take(PAUSED_QUEUES_MAX) {
            if let Some(watched) = self.0.iter_mut().find(|watched| watched.queue == id) {
                watched.published_ms = now_ms;
                if !watched.nodes.contains(&node) {
                    watched.nodes.push(node);
                }
            } else if self.0.len() < PAUSED_QUEUES_MAX
                && let Some(queue) = machine.queue(id)
                && let depth = queue.depth()
                && depth.consumers > 0
                && depth.ready > 0
            {
                self.0.push(Watched {
                    queue: id,
                    nodes: vec![node],
                    published_ms: now_ms,
                    lag: Lag {
                        floor: u64::MAX,
                        ..Lag::default()
                    },
                });
            }
        }
    }

    /// Announces the pauses that have changed.
    pub(super) fn update(
        &mut self,
        machine: &Machine,
        now_ms: u64,
        mut announce: impl FnMut(Action),
    ) {
        self.0.retain_mut(|watched| {
            // A backlog of blocked keys does not show that consumers are slow.
            let queue = machine
                .queue(watched.queue)
                .filter(|queue| !queue.is_limited());
            let Some((depth, Some(consumed))) =
                queue.map(|queue| (queue.depth(), queue.consumed()))
            else {
                return false;
            };
            if let Some(pause_ms) = watched.lag.update(depth.ready, depth.ready_bytes, consumed) {
                for node in &watched.nodes {
                    announce(Action::PausePublishers(*node, watched.queue, pause_ms));
                }
            }
            now_ms < watched.published_ms + WATCH_MS
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers 1,000 messages of `size` each millisecond. Returns how many are published in one.
    fn publish_rate(consumer_rate: u64, size: u64, mut ready: u64) -> u64 {
        const RUN_MS: u64 = 20_000;
        let (mut lag, mut published, mut consumed, mut until_ms) = (Lag::default(), 0, 0, 0);
        for now_ms in 0..RUN_MS {
            let new = if now_ms >= until_ms { 1000 } else { 0 };
            let taken = consumer_rate.min(ready + new);
            (published, consumed, ready) = (published + new, consumed + taken, ready + new - taken);
            if let Some(pause_ms) = lag.update(ready, ready * size, consumed) {
                until_ms = match pause_ms {
                    0 => 0,
                    _ => until_ms.max(now_ms + 1) + u64::from(pause_ms),
                };
            }
        }
        published / RUN_MS
    }

    #[test]
    fn fast_consumer_sets_the_publishers_rate() {
        assert_eq!(publish_rate(50, 100, 0), 50);
        assert_eq!(publish_rate(500, 100, 0), 500);
        assert_eq!(publish_rate(10, 16_000, 0), 10);
    }

    #[test]
    fn slow_or_stalled_consumer_does_not_hold_the_publisher() {
        assert_eq!(publish_rate(0, 100, 0), 1000);
        assert!(publish_rate(1, 100, 0) > 950);
    }

    #[test]
    fn old_backlog_does_not_stop_the_publisher() {
        assert!(publish_rate(500, 100, 1 << 30) > 490);
        assert!(publish_rate(2000, 100, 1 << 30) > 990);
    }
}
