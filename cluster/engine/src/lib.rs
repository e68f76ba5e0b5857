//! The one compiled copy of openraft that a node runs.
//!
//! Generic and `async` code is compiled in the crate that polls it, at that crate's optimisation
//! level. This crate boxes the future that starts a group, so it holds the machine code of all
//! the tasks that the group spawns. The profile `dev` can therefore optimise Raft alone, and a
//! change to the node does not compile Raft again. The source of a group is in `leveret-cluster`.
//!
//! A module `internal` and hidden methods added to a type after 0.5.0 are internal, and may change.

#[doc(hidden)]
pub mod internal;
