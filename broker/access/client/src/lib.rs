//! Outbound connections, shared by shovels, migration, the HTTP API and the CLI.
//!
//! - [`uri`] splits a URI into its parts. Every scheme that the product accepts goes through it.
//! - [`tls`] builds the client side of TLS from certificate files.
//! - [`http`] sends one request to a management API, a discovery service or a webhook.
//! - [`grpc`] makes one call to etcd.
//! - [`amqp`] is an AMQP 0-9-1 client with one connection and one channel. It can also stand for
//!   one AMQP 1.0 link.
//! - `stream` is a small client of RabbitMQ's stream protocol.
//! - [`link`] checks the parameters of shovels and federation upstreams.
//!
//! The AMQP client is not lapin for three reasons. In-process connections run over a pipe, which
//! lapin cannot use. Shovels pass message properties through as raw bytes. And lapin would bring
//! its own async reactor, with about forty crates.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod amqp;
pub mod grpc;
pub mod http;
pub mod link;
mod stream;
pub mod tls;
pub mod uri;

pub use stream::StreamClient;
