//! The bodies of a log's last entries, which stay in memory until they are applied.

use std::collections::VecDeque;

use super::RECENT_BYTES_MAX;
use crate::raft::types::Body;

fn x_recent() -> usize {
    #[allow(clippy::disallowed_methods)]
    static X: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
        std::env::var("X_RECENT")
            .ok()
            .and_then(|v| v.parse().ok())
            .unwrap_or(RECENT_BYTES_MAX)
    });
    *X
}

/// Limit on the bodies that a group holds in memory.
const RECENT_ENTRIES_MAX: usize = 4096;

/// The bodies of the last entries of the log.
#[derive(Default)]
pub(super) struct Recent {
    bodies: VecDeque<Body>,
    bytes: usize,
}

impl Recent {
    fn size(body: &Body) -> usize {
        match body {
            Body::Normal(payload) => payload.len(),
            _ => 64,
        }
    }

    pub(super) fn push(&mut self, body: Body) {
        self.bytes += Self::size(&body);
        self.bodies.push_back(body);
        while self.bytes > x_recent() || self.bodies.len() > RECENT_ENTRIES_MAX {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(body) = self.bodies.pop_front() {
            self.bytes -= Self::size(&body);
        }
    }

    /// The body of the entry that is `from_end` before the end of the log.
    pub(super) fn get(&self, from_end: u64) -> Option<&Body> {
        let at = (self.bodies.len() as u64).checked_sub(from_end)?;
        self.bodies.get(at as usize)
    }

    pub(super) fn truncate(&mut self, count: u64) {
        for _ in 0..count {
            if let Some(body) = self.bodies.pop_back() {
                self.bytes -= Self::size(&body);
            }
        }
    }

    /// Keeps the last `count`.
    pub(super) fn keep(&mut self, count: u64) {
        self.keep_at_least(count, 0);
    }

    /// Keeps the last `count`, or the last `bytes` if that is more.
    pub(super) fn keep_at_least(&mut self, count: u64, bytes: usize) {
        while self.bodies.len() as u64 > count && self.bytes >= bytes {
            self.pop_front();
        }
        if self.bodies.is_empty() {
            self.bodies = VecDeque::new();
        }
    }
}
