//! The node's three times: steady time for timeouts and leases, wall time for dates that people and
//! certificates use, and queue time for the age of messages. See `docs/internals/clocks.md`.

mod delivery_time;
pub(crate) mod file;
mod queue_time;
pub(crate) mod timeline;

use std::time::{Instant, UNIX_EPOCH};

use leveret_host::Age;

pub use queue_time::QueueTime;

/// Overrides the system's boot id, for tests. A node that starts with a different boot id assumes
/// that the machine lost power.
const BOOT_ID_VARIABLE: &str = "LEVERET_BOOT_ID";
/// A smaller difference between two readings of a clock is not taken for a step.
const STEP_MIN_MS: u64 = 250;

/// The machine's boot id, which changes with every reboot. Empty if the system provides none.
pub(crate) fn boot_id() -> Vec<u8> {
    if let Some(id) = std::env::var_os(BOOT_ID_VARIABLE) {
        return id.into_encoded_bytes();
    }
    leveret_host::machine::boot_id()
}

/// Wall time: the host's clock, in milliseconds since the Unix epoch. It can step.
pub fn wall_ms() -> u64 {
    let since_1970 = leveret_host::wall_time().duration_since(UNIX_EPOCH);
    since_1970.unwrap_or_default().as_millis() as u64
}

/// Steady time: the wall time at startup plus the monotonic time since then. It never steps.
#[derive(Clone, Debug)]
pub struct Clock {
    start_ms: u64,
    start: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Clock {
            start_ms: wall_ms(),
            start: leveret_host::now(),
        }
    }
}

impl Clock {
    /// Milliseconds since the Unix epoch.
    #[inline]
    pub fn now_ms(&self) -> u64 {
        self.start_ms + self.start.age().as_millis() as u64
    }

    /// Microseconds since the Unix epoch.
    pub(crate) fn now_us(&self) -> u64 {
        self.start_ms * 1000 + self.start.age().as_micros() as u64
    }

    /// Wall time minus steady time: how far the host's clock was set since the node started.
    pub(crate) fn stepped_ms(&self) -> i64 {
        match timeline::difference(wall_ms(), self.now_ms()) {
            small if small.unsigned_abs() < STEP_MIN_MS => 0,
            stepped_ms => stepped_ms,
        }
    }

    /// Converts a result of [`Clock::now_ms`] to milliseconds since the node started.
    #[inline]
    pub(crate) fn uptime_ms_at(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.start_ms)
    }

    /// Milliseconds since the node started.
    pub fn uptime_ms(&self) -> u64 {
        self.start.age().as_millis() as u64
    }
}
