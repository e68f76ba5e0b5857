//! Backpressure: the node-wide limit on published bytes that are not yet durable or committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The lowest node-wide limit on published bytes that are not yet durable or committed. The broker
/// stops reading from a connection that reaches its share.
///
/// The limit bounds what a new publish, or a consumer reattach after a leader change, has to queue
/// behind. It also keeps publishers from starving the heartbeats between nodes.
const IN_FLIGHT_BYTES_MIN: usize = 8 << 20;
/// The limit for each worker of a larger node.
const IN_FLIGHT_BYTES_PER_WORKER: usize = 2 << 20;

/// In-flight bytes that every connection may have, however many connections there are.
const IN_FLIGHT_BYTES_EACH: usize = 64 << 10;

/// Counts the node's connections that have at least 64 KiB in flight. These split the node-wide
/// limit evenly.
///
/// A connection keeps the bytes that it already has in flight. While nothing commits, 200
/// connections can therefore hold six times the limit.
#[derive(Clone, Debug)]
pub struct InFlightBudget {
    sharers: Arc<AtomicUsize>,
    bytes_max: usize,
}

impl Default for InFlightBudget {
    fn default() -> Self {
        InFlightBudget::new(1, 0)
    }
}

impl InFlightBudget {
    /// The budget of a node. It grows with the workers, up to 64 MiB or a 32nd of the watermark.
    pub(crate) fn new(workers: usize, watermark_bytes: u64) -> Self {
        let most = (watermark_bytes / 32).min(64 << 20) as usize;
        InFlightBudget {
            sharers: Arc::default(),
            bytes_max: (workers * IN_FLIGHT_BYTES_PER_WORKER)
                .min(most)
                .max(IN_FLIGHT_BYTES_MIN),
        }
    }

    /// Records that a connection's bytes in flight change from `before` to `now`. Returns whether
    /// the connection has reached its fair share.
    #[inline]
    pub fn update(&self, before: usize, now: usize) -> bool {
        let shares = now >= IN_FLIGHT_BYTES_EACH;
        match (before >= IN_FLIGHT_BYTES_EACH, shares) {
            (false, true) => _ = self.sharers.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.sharers.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        shares && now.saturating_mul(self.sharers.load(Ordering::Relaxed)) >= self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_grows_with_workers_within_the_memory() {
        for (workers, watermark_mib, mib) in
            [(1, 8192, 8), (16, 8192, 32), (512, 8192, 64), (32, 200, 8)]
        {
            let budget = InFlightBudget::new(workers, watermark_mib << 20);
            assert!(!budget.update(0, (mib << 20) - 1));
            assert!(budget.update((mib << 20) - 1, mib << 20));
        }
    }
}
