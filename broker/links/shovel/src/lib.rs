//! Moves messages between AMQP brokers, using the clients in [`leveret_client`].
//!
//! - [`transfer`] moves messages from one client to another. The destination confirms each message
//!   before it is acknowledged to the source.
//! - [`definition`] parses a shovel's runtime parameter, which [`leveret_client::link`] validates.
//! - [`shovel`] runs and reconnects a shovel. It reaches the local broker through [`shovel::Host`].
//! - [`connect`] opens the connections of shovels and federation links.
//! - [`migrate`] copies the definitions and messages of a RabbitMQ broker, queue by queue, for the
//!   command line.
//!
//! Bounds: a message has at most [`leveret_client::amqp::MESSAGE_BYTES_MAX`] bytes, queued output
//! stays below [`leveret_client::amqp::BACKLOG_BYTES`] plus one message, and unconfirmed messages
//! stay below the prefetch count.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod connect;
mod declared;
pub mod definition;
pub mod migrate;
mod position;
pub mod registry;
pub mod renewal;
pub mod shovel;
pub mod transfer;
