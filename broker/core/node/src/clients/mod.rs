//! The state that the node keeps for each connected client, which other threads can reach: its
//! registry entry, outbox, pending replies and counters.
//!
//! This is the lowest group of the node. It uses no other.

pub(crate) mod connections;
pub(crate) mod in_use;
pub mod outbox;
pub mod pending_reply;
pub(crate) mod reply_routes;
pub(crate) mod submission;
pub mod traffic;
