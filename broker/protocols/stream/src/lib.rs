//! Connections of RabbitMQ's stream protocol, on the streams that all protocols share.
//!
//! `connection` handles a client's frames with its session. `subscription` builds chunks, and
//! `writer` turns the session's confirms into publishing ids. The crate does no I/O, and keeps no
//! state beyond a connection. docs/internals/streams.md has the design.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod chunks;
mod connection;
mod entries;
mod error;
mod subscription;
mod timer;
mod writer;

pub use connection::Connection;
