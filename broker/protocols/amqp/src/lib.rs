//! AMQP 0-9-1 connections and channels, as state machines from bytes to bytes.
//!
//! This crate opens no socket. The node's driver runs a [`connection::Connection`].
//!
//! It only translates between frames and a [`ClientSession`](leveret_node::session::ClientSession),
//! and cannot tell a standalone node from a cluster member.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod channel;
pub mod connection;
