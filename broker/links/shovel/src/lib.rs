//! Shovels: each runs a [`leveret_transfer::Transfer`] between two clients of [`leveret_client`].
//!
//! - [`definition`] parses a shovel's runtime parameter, which [`leveret_client::link`] validates.
//! - [`shovel`] runs and reconnects a shovel. It reaches the local broker through [`shovel::Host`].
//! - [`connect`] opens the connections of shovels and federation links.
//!
//! Bounds: a message has at most [`leveret_client::amqp::MESSAGE_BYTES_MAX`] bytes, queued output
//! stays below [`leveret_client::amqp::BACKLOG_BYTES`] plus one message, and unconfirmed messages
//! stay below the prefetch count.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod connect;
mod declared;
pub mod definition;
mod http_headers;
mod position;
pub mod registry;
pub mod renewal;
pub mod shovel;
