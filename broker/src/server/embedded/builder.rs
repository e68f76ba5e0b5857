//! The options of an embedded broker, and the configuration that follows from them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use leveret_config::{Config, PeerDiscovery};

use super::runner::{Data, Runner};
use super::{Broker, BrokerError};
use crate::server::ephemeral::{DATA_DIR_KEY, SHORT_SHUTDOWN, SMALL_SEGMENTS, endpoints};

const NO_CLUSTER: &str = "an embedded broker is standalone. Remove `cluster_formation.*` and \
    `cluster.cookie_file`, or run `leveret local-cluster`";
const NO_LISTENER: &str = "`listeners.tcp = none` leaves no AMQP listener. Add `listeners.ssl.1`";

/// The data directory and the settings of a [`Broker`]. [`Broker::builder`] creates it.
#[derive(Clone, Default)]
#[must_use = "call `start` to run the broker"]
pub struct BrokerBuilder {
    data_dir: Option<PathBuf>,
    settings: Vec<(String, String)>,
}

impl BrokerBuilder {
    /// Keeps the data in `dir`, which is created if it is missing and remains after the stop.
    /// Confirms then wait for the disk. Temporary data are never synced.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets a key of `rabbitmq.conf`, as in `set("max_message_size", "1MiB")`. The value is taken
    /// literally, and replaces an earlier one. [`Self::start`] checks it.
    ///
    /// `log.*`, `leveret.pid_file` and `leveret.busy_poll` have no effect.
    pub fn set(mut self, key: &str, value: impl fmt::Display) -> Self {
        match key {
            DATA_DIR_KEY => self.data_dir = Some(value.to_string().into()),
            _ => self.settings.push((key.to_owned(), value.to_string())),
        }
        self
    }

    /// Starts the broker. Blocks until it accepts clients.
    ///
    /// # Errors
    /// [`BrokerError::Settings`] or [`BrokerError::Start`].
    pub fn start(self) -> Result<Broker, BrokerError> {
        let config = self
            .configure(&BTreeMap::new())
            .map_err(BrokerError::Settings)?;
        let data = Data::new(self.data_dir.as_deref()).map_err(BrokerError::Start)?;
        let data_dir = data.path().to_owned();
        let (runner, listener_urls) =
            Runner::start(self, config, data).map_err(BrokerError::Start)?;
        let url = listener_urls.get("amqp").or(listener_urls.get("amqp_tls"));
        let url = url.ok_or_else(|| BrokerError::Settings(NO_LISTENER.to_owned()))?;
        Ok(Broker {
            url: url.clone(),
            listener_urls,
            data_dir,
            runner,
        })
    }

    /// Builds the configuration. A listener without a given port gets its port in `ports`, or else
    /// a free one.
    pub(super) fn configure(&self, ports: &BTreeMap<String, u16>) -> Result<Config, String> {
        let own = parse(&self.settings)?;
        let cluster = &own.cluster;
        if !cluster.nodes.is_empty()
            || own.discovery.backend != PeerDiscovery::ClassicConfig
            || cluster.cookie_file.is_some()
        {
            return Err(NO_CLUSTER.to_owned());
        }
        let mut settings = endpoints::settings(&own, ports);
        let segments = self.data_dir.is_none().then_some(SMALL_SEGMENTS);
        for (key, value) in segments.into_iter().chain([SHORT_SHUTDOWN]) {
            settings.push((key.to_owned(), value.to_owned()));
        }
        settings.extend_from_slice(&self.settings);
        let mut config = parse(&settings)?;
        // Busy polling has one wakeup for the whole process, so it can serve only one runtime.
        config.node.busy_polls = false;
        Ok(config)
    }
}

fn parse(settings: &[(String, String)]) -> Result<Config, String> {
    Config::for_server(None, &|_| None, settings).map_err(|error| {
        let messages = error.problems.into_iter().map(|problem| problem.message);
        messages.collect::<Vec<_>>().join("; ")
    })
}

impl fmt::Debug for BrokerBuilder {
    /// Omits the settings, which may contain passwords.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerBuilder")
            .field("data_dir", &self.data_dir)
            .finish_non_exhaustive()
    }
}
