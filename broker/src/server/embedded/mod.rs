//! A standalone node inside another program's process: the library's interface.
//!
//! The node runs on threads of its own, so the caller needs no runtime and may be inside one.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

mod builder;
mod runner;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

pub use builder::BrokerBuilder;
use runner::Runner;

/// A broker that runs inside this process. Dropping it stops it, as [`Broker::stop`] does.
///
/// A process can run several brokers. They install no signal handler, panic hook or logger, and
/// take no settings from files or the environment. They log through `tracing`.
#[must_use = "dropping a broker stops it"]
pub struct Broker {
    url: String,
    listener_urls: BTreeMap<String, String>,
    data_dir: PathBuf,
    runner: Runner,
}

impl Broker {
    /// Starts a broker with temporary data on free loopback ports. Blocks until it accepts clients.
    ///
    /// # Errors
    /// [`BrokerError::Start`], for example if the temporary directory cannot be created.
    pub fn start() -> Result<Broker, BrokerError> {
        Broker::builder().start()
    }

    /// Prepares a broker with a data directory or with settings.
    pub fn builder() -> BrokerBuilder {
        BrokerBuilder::default()
    }

    /// The AMQP URL with the default user and virtual host, such as
    /// `amqp://guest:guest@127.0.0.1:40123/%2F`. It has TLS only if there is no plain listener.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The URL of the listener `amqp`, `http`, `metrics`, `mqtt`, `stomp`, `stream`, `web_mqtt` or
    /// `web_stomp`, if the broker started with it. Append `_tls` to the name of one with TLS.
    pub fn listener_url(&self, name: &str) -> Option<&str> {
        self.listener_urls.get(name).map(String::as_str)
    }

    /// The data directory, through which `leveret ctl` reaches this broker.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Disconnects the clients, closes the ports and the store, and removes temporary data. Blocks
    /// until another broker can use the ports and the data directory.
    ///
    /// # Errors
    /// [`BrokerError::Failed`] if the broker had to stop earlier, or cannot stop cleanly.
    pub fn stop(mut self) -> Result<(), BrokerError> {
        self.runner.stop().map_err(BrokerError::Failed)
    }
}

impl fmt::Debug for Broker {
    /// Omits the URLs, which contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker")
            .field("data_dir", &self.data_dir)
            .finish_non_exhaustive()
    }
}

/// Why a [`Broker`] did not start, or did not stop cleanly. The texts are for people.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum BrokerError {
    /// A key is unknown, a value has the wrong form, or settings conflict.
    Settings(String),
    /// The start failed, for example because a port or the data directory is in use.
    Start(String),
    /// The running broker failed, for example because it could not write to its disk.
    Failed(String),
}

impl fmt::Display for BrokerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settings(reason) => write!(f, "the broker's settings are invalid: {reason}"),
            Self::Start(reason) => write!(f, "the broker did not start: {reason}"),
            Self::Failed(reason) => write!(f, "the broker failed: {reason}"),
        }
    }
}

impl std::error::Error for BrokerError {}
