//! AMQP 1.0 with RabbitMQ 4's mapping, as a state machine from bytes to bytes above `ClientSession`.
//!
//! | AMQP 1.0 | node |
//! |---|---|
//! | session | a `SessionChannel` in confirm mode, whose number is one higher |
//! | link to the broker | publishes; an unsettled transfer is answered by its confirm |
//! | link from the broker | a consumer with link credit, whose tag is the link's handle |
//! | message | 0-9-1 properties and body, and an original from which its sections are restored |
//!
//! `connection` handles input, and `wire` encodes output; both change `session` and `link`. Types,
//! frames and messages are in [`leveret_amqp10_codec`], which also explains why no library is used. As in
//! RabbitMQ, there are no transactions and no resumed links.

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod address;
mod backlog;
mod connection;
mod error;
mod filter;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod link;
mod management;
mod report;
mod session;
#[cfg(test)]
mod tests;
mod wire;

pub use connection::Connection;
