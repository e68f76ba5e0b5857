//! Changes to a cluster's shape: a node becomes a member (`formation`), members are admitted and
//! removed (`members`), replicas move (`placement`), a node is drained, an upgrade is finalized.
//!
//! This group uses `maintenance`, `recovery`, `tools` and the groups below them.

pub(crate) mod drain;
pub mod formation;
pub mod members;
pub mod placement;
pub(crate) mod upgrade;

#[doc(hidden)]
pub use crate::compat::members::membership::*;
