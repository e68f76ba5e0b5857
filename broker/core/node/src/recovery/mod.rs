//! Gets a node's data back after a restart, damage or loss.
//!
//! | module | source of the data |
//! |---|---|
//! | `journal_replay` | this node's checkpoints and journal, at each start |
//! | `local_damage` | finds damaged records here, and replaces them or sets their messages aside |
//! | `peer_repair` | the logs and messages that other members still have |
//!
//! This folder may use `tools` and the later rows of the table in `lib.rs`.

pub(crate) mod journal_replay;
pub mod local_damage;
pub(crate) mod peer_repair;
