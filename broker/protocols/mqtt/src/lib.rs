//! MQTT 3.1, 3.1.1 and 5, as a state machine from bytes to bytes above `ClientSession`.
//!
//! `docs/reference/mqtt.md` has the mapping to exchanges and queues, and
//! `docs/internals/stored-sessions.md` the reasons why QoS 2 holds when a node fails. Section
//! numbers refer to MQTT 5.0.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod connection;
mod failure;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod message;
mod note;
mod packet;
mod progress;
mod sender;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topic;

pub use connection::Connection;
