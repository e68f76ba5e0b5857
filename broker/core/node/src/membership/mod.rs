//! Changes to a cluster's shape: a node becomes a member (`formation`), members are admitted and
//! removed (`members`), replicas move (`placement`), queues move (`moves`), a node is drained,
//! an upgrade is finalized.
//!
//! This folder may use `maintenance` and the later rows of the table in `lib.rs`.

pub(crate) mod drain;
pub mod formation;
pub mod members;
pub(crate) mod moves;
pub mod placement;
pub(crate) mod upgrade;
