//! The integration tests of this crate, in one binary because each binary costs build time.

mod common;
mod corpus;
mod differential;
mod golden;
mod roundtrip;
