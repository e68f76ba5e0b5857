//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use leveret_bytes::internal::{ClusterFeature, DataFeature};

pub use crate::peers::repeats::RepeatFinder;
