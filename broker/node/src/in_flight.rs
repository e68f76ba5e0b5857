//! Backpressure: the node-wide limit on published bytes that are not yet durable or committed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that are not safe yet, of all of a node's connections together, at which their sockets are not read any more. Who comes next waits behind all
/// of them, and so do a session's claims with a new leader; nor do heartbeats between nodes have their turn while publishers always have one.
const UNSAFE_BYTES_MAX: usize = 8 << 20;

/// What each connection may have of them, however many there are.
const UNSAFE_BYTES_EACH: usize = 64 << 10;

/// How many connections of a node have `UNSAFE_BYTES_EACH` or more that are not safe yet: they share `UNSAFE_BYTES_MAX` evenly. Who came first keeps what it has
/// until that is safe: while nothing becomes so, 200 connections have six times as much.
#[derive(Clone, Debug, Default)]
pub struct Sharers(Arc<AtomicUsize>);

impl Sharers {
    /// Records that a connection's bytes in flight change from `before` to `now`. Returns whether
    /// the connection has reached its fair share.
    #[inline]
    pub fn update(&self, before: usize, now: usize) -> bool {
        let shares = now >= UNSAFE_BYTES_EACH;
        match (before >= UNSAFE_BYTES_EACH, shares) {
            (false, true) => _ = self.0.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.0.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        shares && now.saturating_mul(self.0.load(Ordering::Relaxed)) >= UNSAFE_BYTES_MAX
    }
}
