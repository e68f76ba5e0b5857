//! Repairs a member's Raft logs and checkpoints from its peers, and keeps a member that may have
//! lost acknowledged data from voting. `docs/internals/repair.md` has the design.
//!
//! - [`table`] makes the decisions; the other parts gather its facts and carry out its actions.
//! - [`Salvage`] makes a store open that damage keeps from opening.
//! - [`Unread`] fetches log entries that become unreadable while the node runs.
//! - [`Standing`] detects lost data with the help of the peers, and restricts voting.
//! - [`message`] has the requests between nodes.
//!
//! These types do no network I/O: the node carries their requests.

mod entries;
mod lineage;
mod log;
pub mod message;
mod progress;
mod salvage;
mod standing;
pub mod table;
#[cfg(test)]
mod tests;

pub use entries::{Supplied, Unread, answer_as_outsider, proven_entries};
pub use lineage::AppliedMembers;
pub(crate) use progress::require_recovery;
pub use salvage::{Salvage, SalvageError, Salvaged, is_damage};
pub use standing::{Hold, Standing, Unsaved};
