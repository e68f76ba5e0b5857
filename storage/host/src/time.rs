//! The monotonic clock and the wall clock.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

/// The monotonic time. It agrees with `tokio::time::Instant::now`.
#[inline]
pub fn now() -> Instant {
    if crate::is_simulated() {
        tokio::time::Instant::now().into_std()
    } else {
        Instant::now()
    }
}

/// An instant that is the same for the whole process, and never in the future.
pub fn origin() -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(|| tokio::time::Instant::now().into_std());
    crate::current().map_or_else(|| *ORIGIN, |host| host.origin())
}

/// The wall time. It can step.
pub fn wall_time() -> SystemTime {
    crate::current().map_or_else(SystemTime::now, |host| host.wall_time())
}

/// Replaces `Instant::elapsed`, which reads the operating system's clock.
pub trait Age {
    /// The time since this instant, by the host's clock.
    fn age(&self) -> Duration;
}

impl Age for Instant {
    #[inline]
    fn age(&self) -> Duration {
        now().saturating_duration_since(*self)
    }
}

impl Age for tokio::time::Instant {
    #[inline]
    fn age(&self) -> Duration {
        self.elapsed()
    }
}
