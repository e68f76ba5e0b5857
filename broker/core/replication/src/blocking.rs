//! Keeps large copies from stalling the async runtime.

pub use leveret_cluster::blocking::{LONG_BYTES, run_blocking};
