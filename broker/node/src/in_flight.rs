//! Backpressure: the node-wide limit on published bytes that are not yet durable or committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Node-wide limit on published bytes that are not yet durable or committed. The broker stops
/// reading from a connection that reaches its share.
///
/// The limit bounds what a new publish, or a consumer reattach after a leader change, has to queue
/// behind. It also keeps publishers from starving the heartbeats between nodes.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;

/// In-flight bytes that every connection may have, however many connections there are.
const IN_FLIGHT_BYTES_EACH: usize = 64 << 10;

/// Counts the node's connections that have at least 64 KiB in flight. These split the node-wide
/// limit of 8 MiB evenly.
///
/// A connection keeps the bytes that it already has in flight. While nothing commits, 200
/// connections can therefore hold six times the limit.
#[derive(Clone, Debug, Default)]
pub struct InFlightBudget(Arc<AtomicUsize>);

impl InFlightBudget {
    /// Records that a connection's bytes in flight change from `before` to `now`. Returns whether
    /// the connection has reached its fair share.
    #[inline]
    pub fn update(&self, before: usize, now: usize) -> bool {
        let shares = now >= IN_FLIGHT_BYTES_EACH;
        match (before >= IN_FLIGHT_BYTES_EACH, shares) {
            (false, true) => _ = self.0.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.0.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        shares && now.saturating_mul(self.0.load(Ordering::Relaxed)) >= IN_FLIGHT_BYTES_MAX
    }
}
