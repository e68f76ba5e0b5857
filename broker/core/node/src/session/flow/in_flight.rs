//! Backpressure: the node-wide limit on published bytes that are not yet durable or committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The lowest node-wide limit on published bytes that are not yet durable or committed. The broker
/// stops reading from a connection that reaches its share.
///
/// The limit bounds what a new publish, or a consumer reattach after a leader change, has to queue
/// behind. It also keeps publishers from starving the heartbeats between nodes.
const IN_FLIGHT_BYTES_MIN: usize = 8 << 20;
/// The limit for each worker of a larger node.
const IN_FLIGHT_BYTES_PER_WORKER: usize = 2 << 20;
/// Beyond this round trip, the limit grows in proportion, so that it allows the same rate.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(2);

/// In-flight bytes that every connection may have, however many connections there are.
const IN_FLIGHT_BYTES_EACH: usize = 64 << 10;

/// Counts the node's connections that have at least 64 KiB in flight. These split the node-wide
/// limit evenly.
///
/// A connection keeps the bytes that it already has in flight. While nothing commits, 200
/// connections can therefore hold six times the limit.
#[derive(Clone, Debug)]
pub struct InFlightBudget {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    sharers: AtomicUsize,
    bytes_max: AtomicUsize,
    /// The values of `bytes_max` for near peers, and for the most distant ones.
    near_bytes: usize,
    far_bytes: usize,
}

impl Default for InFlightBudget {
    fn default() -> Self {
        InFlightBudget::new(1, 0)
    }
}

impl InFlightBudget {
    /// The budget of a node. It grows with the workers, up to 64 MiB or a 32nd of the watermark.
    pub(crate) fn new(workers: usize, watermark_bytes: u64) -> Self {
        let far_bytes = ((watermark_bytes / 32).min(64 << 20) as usize).max(IN_FLIGHT_BYTES_MIN);
        let near_bytes =
            (workers * IN_FLIGHT_BYTES_PER_WORKER).clamp(IN_FLIGHT_BYTES_MIN, far_bytes);
        let shared = Arc::new(Shared {
            sharers: 0.into(),
            bytes_max: near_bytes.into(),
            near_bytes,
            far_bytes,
        });
        InFlightBudget { shared }
    }

    /// Adjusts the limit to the round trip to a majority of the nodes.
    pub(crate) fn follow_round_trip(&self, round_trip: Duration) {
        let shared = &*self.shared;
        let wanted = shared.near_bytes as f64 * round_trip.div_duration_f64(NEAR_ROUND_TRIP);
        let bytes = (wanted as usize).clamp(shared.near_bytes, shared.far_bytes);
        shared.bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Records that a connection's bytes in flight change from `before` to `now`. Returns whether
    /// the connection has reached its fair share.
    #[inline]
    pub fn update(&self, before: usize, now: usize) -> bool {
        let shares = now >= IN_FLIGHT_BYTES_EACH;
        match (before >= IN_FLIGHT_BYTES_EACH, shares) {
            (false, true) => _ = self.shared.sharers.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.shared.sharers.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        shares
            && now.saturating_mul(self.shared.sharers.load(Ordering::Relaxed))
                >= self.shared.bytes_max.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_follows_the_round_trip_within_the_memory() {
        let budget = InFlightBudget::new(1, 1536 << 20);
        for (round_trip_ms, mib) in [(10, 40), (200, 48), (1, 8)] {
            budget.follow_round_trip(Duration::from_millis(round_trip_ms));
            assert!(!budget.update(0, (mib << 20) - 1));
            assert!(budget.update((mib << 20) - 1, mib << 20));
            budget.update(mib << 20, 0);
        }
    }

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
