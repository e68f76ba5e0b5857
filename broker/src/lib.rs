//! The Leveret broker: this crate wires the node, the AMQP crate, the HTTP API, the shovels and the
//! CLI into one process. `ARCHITECTURE.md` describes the crates.
//!
//! Each module imports only those that follow it:
//!
//! - [`cli`]: the command line of the `leveret` binary.
//! - [`local_cluster`]: runs a cluster on one machine.
//! - [`rabbitmq_server`]: starts a node from RabbitMQ's files and variables.
//! - [`server`]: listeners, signals, start and stop.
//! - [`management`]: the node's side of the HTTP API.
//! - [`admin`]: the node's side of `leveret ctl`.
//! - `doctor`: gathers the facts for a diagnosis.
//! - `status`: the reports of this node and of its peers.
//! - [`shovels`]: runs the shovels that are placed on this node.
//! - `listeners`: opens the listeners of HTTP and of the optional protocols.
//! - [`logging`]: the log's outputs and formats.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod admin;
pub mod cli;
mod compat;
mod doctor;
mod listeners;
pub mod local_cluster;
pub mod logging;
pub mod management;
pub mod rabbitmq_server;
pub mod server;
pub mod shovels;
mod status;
mod version;

#[doc(hidden)]
pub use compat::*;
pub use version::set_commit;
