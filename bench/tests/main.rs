//! The integration tests of this crate, in one binary because each binary costs build time.

mod latency;
mod peers;
mod signals;
