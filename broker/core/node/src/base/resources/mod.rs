//! Measures and limits the node's use of memory and disk.

pub(crate) mod allocator;
pub(crate) mod disk_limit;
pub(crate) mod held;
pub(crate) mod incoming;
pub(crate) mod monitor;
