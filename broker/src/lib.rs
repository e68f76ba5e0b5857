//! Leveret is an AMQP broker. This library runs it inside your program or test:
//!
//! ```
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let broker = leveret::Broker::start()?; // free ports, temporary data
//!     let connection = lapin::Connection::connect(broker.url(), Default::default()).await?;
//!     let channel = connection.create_channel().await?;
//!     let declare = channel.queue_declare("jobs".into(), Default::default(), Default::default());
//!     assert_eq!(declare.await?.name().as_str(), "jobs");
//!     connection.close(200, "done".into()).await?;
//!     broker.stop()?; // or drop it
//!     Ok(())
//! }
//! ```
//!
//! A program needs only three items. They work with any client, and with or without a runtime.
//!
//! | item | purpose |
//! |---|---|
//! | [`Broker`] | Starts a broker, gives its URL, and stops it. |
//! | [`BrokerBuilder`] | Adds a data directory or settings. |
//! | [`BrokerError`] | Says why a start or a stop failed. |
//!
//! # The parts of the binary
//!
//! The modules make up the `leveret` binary; `ARCHITECTURE.md` describes the crates below them.
//! Each module imports only those that follow it:
//!
//! - [`cli`]: the command line of the `leveret` binary.
//! - `local_cluster`: runs a cluster on one machine.
//! - `rabbitmq_server`: starts a node from RabbitMQ's files and variables.
//! - [`server`]: signals, start and stop.
//! - [`management`]: the node's side of the HTTP API.
//! - [`admin`]: the node's side of `leveret ctl`.
//! - `deployment`: finds out which program has started the process.
//! - `doctor`: gathers the facts for a diagnosis.
//! - `status`: the reports of this node and of its peers.
//! - `shovels`: runs the shovels that are placed on this node.
//! - `reload`: applies a changed configuration.
//! - `listeners`: opens, changes and closes all listeners.
//! - `logging`: the log's outputs and formats.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod admin;
pub mod cli;
mod data_location;
mod deployment;
mod doctor;
mod listeners;
mod local_cluster;
mod logging;
pub mod management;
mod rabbitmq_server;
mod reload;
pub mod server;
mod shovels;
mod status;
mod version;

pub use server::embedded::{Broker, BrokerBuilder, BrokerError};
pub use version::set_commit;
