//! The state that the node keeps for each connected client, which other threads can reach: its
//! registry entry, outbox, pending replies and counters.
//!
//! This folder uses no other folder of the node.

pub(crate) mod connections;
pub(crate) mod in_use;
pub mod outbox;
pub mod pending_reply;
pub(crate) mod reply_routes;
pub(crate) mod submission;
pub mod traffic;
