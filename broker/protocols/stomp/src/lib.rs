//! STOMP 1.0 to 1.2 with RabbitMQ's destinations, as a state machine from bytes to bytes.
//!
//! A [`Connection`] parses a frame, translates it into steps, and runs each step as one request to
//! its [`ClientSession`](leveret_node::session::ClientSession). It stores, routes and authorizes
//! nothing itself.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod connection;
mod destination;
mod error;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod headers;
mod writer;

pub use connection::Connection;
