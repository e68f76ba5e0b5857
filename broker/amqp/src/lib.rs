//! AMQP 0-9-1 connections and channels, as state machines from bytes to bytes.
//!
//! This crate opens no socket. The binary feeds a [`connection::Connection`] and writes its output.
//!
//! It publishes through the node's [`Publisher`](leveret_node::Publisher) and consumes through
//! [`Subscription`](leveret_node::Subscription), and cannot tell a standalone node from a cluster
//! member. `connection/publish.rs` has the path from publish to confirm.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod channel;
mod compat;
pub mod connection;
mod events;
