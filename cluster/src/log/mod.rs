//! A node's storage as groups see it: one journal shared by all groups, and a checkpoint for each.
//!
//! - [`LogStore`] opens the journal, restores the checkpoints and replays the records after them.
//! - [`GroupLog`] appends the entries of a group that is not replicated.
//! - [`DurableWatch`] notifies callers that wait for a journal location to become durable.
//! - [`reclaim`] writes checkpoints, removes dead segments and compacts sparse ones.
//! - [`compactor`] measures segments and moves the messages out of sparse ones.

mod advice;
pub mod compactor;
mod continuity;
mod group;
pub mod reclaim;
mod store;
mod watch;
mod watermark;

pub use group::GroupLog;
pub use store::{
    LogStore, LogStoreConfig, Mode, OpenError, Recovered, RecoveredGroup, Replica, STAGED,
};
pub use watch::{DurableWatch, Notify};
