//! Replicated queues: sessions, leaders and the messages between them.
//!
//! This crate knows neither the node nor sockets, so the simulation runs it unchanged.

#![forbid(unsafe_code)]

pub mod blocking;
mod body_store;
pub mod digests;
pub mod leader;
pub mod message;
pub mod proposals;
mod reply;
pub mod session;
pub mod staging;
pub mod transfer;

pub use body_store::{BodyStore, Relocate};
pub use reply::{QueueReply, Reply};
