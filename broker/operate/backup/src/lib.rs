//! Online backup and restore: `leveret backup` and `leveret restore`, and the node's side of both.
//!
//! The commands reach a node with ordinary control requests, so they work over the control socket,
//! the HTTP API and the inter-node port, with the authorization of each.
//!
//! | module | purpose |
//! |---|---|
//! | `format` | writes and reads the backup file, which `FORMAT.md` specifies |
//! | `definitions` | the metadata commands in a backup, and the order in which a restore runs them |
//! | `protocol` | the requests from the commands to the node |
//! | `schedule` | a node's own periodic backups |
//! | `service` | answers those requests on a node |
//! | `tool` | the two commands |

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod check;
mod definitions;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod positions;
mod protocol;
mod schedule;
mod service;
mod sessions;
mod tool;

pub use protocol::VERBS;
pub use schedule::{Schedule, last_backup_ms};
pub use service::handle;
pub use tool::definitions::read_definitions;
pub use tool::{commands, run, run_through};
