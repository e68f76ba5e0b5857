//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::chain::build_backends;
pub use crate::identity::{expire_decisions, peer_of, request_key};
