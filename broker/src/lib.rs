//! The Leveret broker: this crate wires the node, the AMQP crate, the HTTP API, the shovels and the
//! CLI into one process. `ARCHITECTURE.md` describes the crates.
//!
//! - [`cli`]: the command line of the `leveret` binary.
//! - [`server`]: sockets, signals, logs, start and stop.
//! - [`admin`]: the node's side of `leveret ctl`.
//! - [`management`]: the node's side of the HTTP API.
//! - [`shovels`]: runs the shovels that are placed on this node.
//! - [`rabbitmq_server`]: starts a node from RabbitMQ's files and variables.
//! - [`local_cluster`]: runs a cluster on one machine.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod admin;
pub mod cli;
mod compat;
mod config_check;
mod doctor;
pub mod local_cluster;
pub mod management;
pub mod rabbitmq_server;
pub mod server;
pub mod shovels;
mod version;

#[doc(hidden)]
pub use compat::*;
