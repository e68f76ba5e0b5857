//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::leader::suspects::suspend_node;
pub use crate::session::lease::{LeasePeriod, SessionLease};
