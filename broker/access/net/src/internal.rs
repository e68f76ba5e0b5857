//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::descriptors::connections_at_hard_limit;
pub use crate::work_tracker::{Work, WorkTracker};

/// The time that this worker has spent on polls for input since the last call.
#[inline]
pub fn take_polled_time() -> std::time::Duration {
    crate::worker::take_polled()
}
