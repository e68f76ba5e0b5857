//! Moving messages between AMQP 0-9-1 brokers.
//!
//! - [`uri`]: `amqp://` and `amqps://` with RabbitMQ's query parameters; [`tls`] what TLS needs of them.
//! - [`client`]: an AMQP client of one connection and one channel, over a socket or a pipe.
//! - [`transfer`]: messages from one client to another, each confirmed there before it is acknowledged here.
//! - [`definition`] and [`validate`]: the parameter of a shovel, and RabbitMQ's words for what is wrong with one.
//! - [`shovel`]: a shovel's life, behind [`shovel::Host`] towards the broker that it runs in.
//! - [`migrate`]: definitions and messages of a RabbitMQ, queue by queue, from the command line.
//!
//! The client is our own and not lapin: a shovel whose URI names no host is served without a socket, over a pipe within the process,
//! which lapin cannot use; properties pass through as octets; and lapin would bring an async reactor of its own with some forty crates.
//!
//! Bounds: a message has at most [`client::MESSAGE_BYTES_MAX`], what waits to be written stays below
//! [`client::BACKLOG_BYTES`] and one message, and what is unconfirmed below the prefetch count.

#![forbid(unsafe_code)]

pub mod client;
pub mod definition;
pub mod migrate;
pub mod registry;
pub mod shovel;
pub mod tls;
pub mod transfer;
pub mod uri;
pub mod validate;
