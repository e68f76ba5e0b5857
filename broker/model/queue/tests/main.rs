//! The integration tests of this crate, in one binary because each binary costs build time.

mod common;
mod dead_letters;
mod entry_format;
mod failover;
mod handover;
mod keys;
mod late;
mod lead;
mod picks;
mod random_commands;
mod replica;
mod scenarios;
mod streams;
