//! The integration tests of this crate, in one binary because each binary costs build time.

mod bootstrap;
mod common;
mod corpus;
mod encryption;
mod group;
mod log_storage;
mod network;
mod nodes;
mod peers;
mod raft_suite;
mod relay;
mod wire;
mod wire_corpus;
