//! The integration tests of this crate, in one binary because each binary costs build time.

mod append;
mod checkpoint;
mod common;
mod corpus;
mod damage;
mod failure;
mod fixtures;
mod suite;
mod watermark;
