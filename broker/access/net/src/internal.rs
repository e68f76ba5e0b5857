//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::descriptors::connections_at_hard_limit;
pub use crate::work_tracker::{Work, WorkTracker};
