//! The node's clock: wall time that never goes backwards while the node runs.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The wall time at startup plus the monotonic time since then. Setting the system clock therefore
/// does not expire queues or messages.
#[derive(Debug)]
pub struct Clock {
    start_ms: u64,
    start: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        let since_1970 = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Clock {
            start_ms: since_1970.as_millis() as u64,
            start: Instant::now(),
        }
    }
}

impl Clock {
    /// Milliseconds since the Unix epoch.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.start_ms + self.start.elapsed().as_millis() as u64
    }

    /// Converts a result of [`Clock::now_ms`] to milliseconds since the node started.
    #[inline]
    pub(crate) fn uptime_ms_at(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.start_ms)
    }

    /// Milliseconds since the node started.
    pub fn uptime_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }
}
