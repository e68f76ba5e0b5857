//! Paths of release 0.1.0 whose items now live elsewhere.

pub use crate::log::reclaim;
