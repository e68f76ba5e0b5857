//! The configuration as programs build and change it, and its conversion to the node's own.

mod section;
#[cfg(test)]
mod tests;

use std::path::Path;

pub use section::Section;

use crate::config::*;
use crate::configuration::{Configuration, ListenerSettings};
use crate::draft::Draft;
use crate::files::Settings;
use crate::ignored::Ignored;
use crate::keys::find;
use crate::kind::Kind;
use crate::load::{absolute, apply};
use crate::reader::Key;
use crate::{
    BackendPair, Behaviour, ConfigError, DeadLetterSettings, EventExchangeSettings, InterNodeTls,
    PlacementSettings, Protocol, Protocols, Restrictions, ScrubSettings, TlsLimits, Variables,
};

/// The settings that a node starts with.
///
/// Plain data: [`Config::load`] fills and checks it, the server reads it.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The sockets and what is allowed before a connection is open.
    pub net: NetConfig,
    /// Certificates of the TLS listeners.
    pub tls: TlsConfig,
    /// Login mechanisms and the default user.
    pub access: AccessConfig,
    /// Negotiated limits and other bounds.
    pub limits: LimitsConfig,
    /// When publishers are blocked, and when bodies leave memory.
    pub resources: ResourcesConfig,
    /// Defaults of new queues, timers of consumers.
    pub queues: QueuesConfig,
    /// Definitions to import at startup.
    pub definitions: DefinitionsConfig,
    /// Where the log goes and how much of it.
    pub log: LogConfig,
    /// Names and data of this node.
    pub node: NodeConfig,
    /// The journal.
    pub journal: JournalConfig,
    /// The other nodes.
    pub cluster: ClusterConfig,
    /// The HTTP API.
    pub management: HttpConfig,
    /// The metrics endpoint.
    pub prometheus: HttpConfig,
    /// Settings that were accepted and have no effect, for the server to log. In file order.
    pub ignored: Vec<IgnoredSetting>,
    /// The file that was named, if one was, with its whole path.
    pub files: Vec<String>,
    /// The configured keys and values as written, in the order of the key table.
    pub given: Vec<(String, String)>,
}

impl Configuration {
    /// Converts a program's configuration. Its fields count as they are, and the settings without a
    /// field come from [`Config::given`].
    pub fn from_released(released: &Config) -> Self {
        let mut draft = Draft::default();
        let mut given = Vec::from_iter(released.given.iter().filter_map(|(key, value)| {
            let key = Key::from_shown(key);
            let (place, spec) = find(&key)?;
            Some((place, *spec, key, value))
        }));
        // The order of the key table decides between two names of one setting.
        given.sort_by_key(|(place, ..)| *place);
        for (_, mut spec, key, value) in given {
            // A missing CA file or revocation list must fail where it is read, and not be skipped.
            if let Kind::Existing(set) = spec.kind {
                spec.kind = Kind::Path(set);
            }
            // Loading has reported invalid values. One that a program has added must not turn the
            // check of revoked certificates off.
            if spec.apply(&mut draft, &key, value).is_err() && spec.name.ends_with(".crl_check") {
                let _ = spec.apply(&mut draft, &key, "true");
            }
        }
        draft.net.clone_from(&released.net);
        draft.tls.clone_from(&released.tls);
        draft.access.clone_from(&released.access);
        draft.limits.clone_from(&released.limits);
        draft.resources.clone_from(&released.resources);
        draft.queues.clone_from(&released.queues);
        draft.definitions.clone_from(&released.definitions);
        draft.log.clone_from(&released.log);
        draft.node.clone_from(&released.node);
        draft.journal.clone_from(&released.journal);
        draft.cluster.clone_from(&released.cluster);
        draft.management.clone_from(&released.management);
        draft.prometheus.clone_from(&released.prometheus);
        draft.ignored = released
            .ignored
            .iter()
            .map(Ignored::from_released)
            .collect();
        draft.files.clone_from(&released.files);
        draft.given.clone_from(&released.given);
        draft.complete();
        draft.config
    }

    /// The configuration as a program sees it.
    pub fn to_released(&self) -> Config {
        Config {
            net: self.net.clone(),
            tls: self.tls.clone(),
            access: self.access.clone(),
            limits: self.limits.clone(),
            resources: self.resources.clone(),
            queues: self.queues.clone(),
            definitions: self.definitions.clone(),
            log: self.log.clone(),
            node: self.node.clone(),
            journal: self.journal.clone(),
            cluster: self.cluster.clone(),
            management: self.management.clone(),
            prometheus: self.prometheus.clone(),
            ignored: self.ignored.iter().map(Ignored::to_released).collect(),
            files: self.files.clone(),
            given: self.given.clone(),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Configuration::default().to_released()
    }
}

impl Config {
    /// Reads the configuration file at `path`, `conf.d/*.conf` beside it in the order of their names,
    /// and then `overrides` (the `--set key=value` of the command line). Later settings replace earlier
    /// ones. Without a path there are the defaults and the overrides. `$(NAME)` is looked up in the
    /// environment of the process.
    ///
    /// If a limit is given in both forms, the relative one counts here. A node starts with
    /// [`Loaded`], where the absolute one counts.
    ///
    /// # Errors
    /// Everything that is wrong, each with its file and line: lines that cannot be read, unknown keys
    /// (with the key that may have been meant), values of the wrong form, settings that need others.
    pub fn load(path: Option<&Path>, overrides: &[(String, String)]) -> Result<Self, ConfigError> {
        let mut settings = Settings::default();
        if let Some(path) = path {
            settings.add_files(path);
        }
        settings.add_overrides(overrides);
        let mut config = apply(settings, &|name| std::env::var(name).ok())?.to_released();
        config.files = path.map(absolute).into_iter().collect();
        Ok(config)
    }

    /// Reads a configuration from `text`, as if it were the file `name`. Other files are not read:
    /// `include` and `$(<file)` are errors, and `$(NAME)` can only name a key.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn from_text(text: &str, name: &str) -> Result<Self, ConfigError> {
        Configuration::from_text(text, name).map(|config| config.to_released())
    }

    /// Every setting with its value as it would be written: what was given, and the defaults of keys that were not. Keys that have no
    /// default are not there unless they were given.
    pub fn effective(&self) -> Vec<(String, String)> {
        Configuration::from_released(self).effective()
    }
}

/// Each of these methods parses [`Config::given`]. Call it once and keep the result.
impl Config {
    /// The restrictions on clients and users.
    pub fn restrictions(&self) -> Restrictions {
        Configuration::from_released(self).restrictions
    }

    /// The behaviour of new queues and published messages.
    pub fn behaviour(&self) -> Behaviour {
        Configuration::from_released(self).behaviour
    }

    /// The settings of the protocols beside AMQP 0-9-1.
    pub fn protocols(&self) -> Protocols {
        Configuration::from_released(self).protocols
    }

    /// The bounds on dead letters in flight.
    pub fn dead_letters(&self) -> DeadLetterSettings {
        Configuration::from_released(self).dead_letters
    }

    /// The settings of the event exchange.
    pub fn event_exchange(&self) -> EventExchangeSettings {
        Configuration::from_released(self).event_exchange
    }

    /// The scrubber's settings.
    pub fn scrub(&self) -> ScrubSettings {
        Configuration::from_released(self).scrub
    }

    /// The settings of replica placement.
    pub fn placement(&self) -> PlacementSettings {
        Configuration::from_released(self).placement
    }

    /// The options of TLS between nodes.
    pub fn inter_node_tls(&self) -> InterNodeTls {
        Configuration::from_released(self).inter_node_tls
    }

    /// How long the host's clock may take to be corrected after a reboot, in milliseconds.
    pub fn clock_settle_ms(&self) -> u64 {
        Configuration::from_released(self).clock_settle_ms
    }

    /// Whether a worker may busy-poll between closely spaced inputs.
    pub fn busy_polls(&self) -> bool {
        Configuration::from_released(self).busy_polls
    }

    /// Whether an alarm on one node blocks the publishers of all nodes.
    pub fn has_cluster_wide_alarms(&self) -> bool {
        Configuration::from_released(self).has_cluster_wide_alarms
    }

    /// The backends of AMQP logins, in the order in which they are tried.
    pub fn auth_backends(&self) -> Vec<BackendPair> {
        Configuration::from_released(self).auth.amqp_chain()
    }

    /// The backends of HTTP logins.
    pub fn http_auth_backends(&self) -> Vec<BackendPair> {
        Configuration::from_released(self).auth.http_chain()
    }

    /// The backends behind the cache.
    pub fn cached_backend(&self) -> BackendPair {
        Configuration::from_released(self).auth.cached_backend()
    }
}

impl Protocols {
    /// The bad setting that keeps the requested listeners of `protocol` closed.
    pub fn obstacle<'a>(
        &self,
        protocol: Protocol,
        config: &'a Config,
    ) -> Option<&'a IgnoredSetting> {
        config.ignored.iter().find(|setting| {
            self.obstacle_among(protocol.into(), &[Ignored::from_released(setting)])
                .is_some()
        })
    }

    /// `config` with the listeners of an optional protocol in place of AMQP's, if it has any.
    pub fn listener(&self, protocol: Protocol, config: &Config) -> Option<(Config, TlsLimits)> {
        let ListenerSettings { net, tls, limits } =
            Configuration::from_released(config).listener_with(protocol.into(), self)?;
        let mut config = config.clone();
        (config.net, config.tls) = (net, tls);
        Some((config, limits))
    }
}

/// A configuration, with the warnings that the node logs once its log is open.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Loaded {
    /// The settings in effect.
    pub config: Config,
    /// One line for each setting or file that does not do what its author may expect.
    pub warnings: Vec<String>,
    /// The origin of each entry of [`Config::given`].
    origins: Vec<String>,
}

impl Loaded {
    pub(crate) fn new(config: Configuration) -> Self {
        Loaded {
            config: config.to_released(),
            warnings: config.warnings,
            origins: config.origins,
        }
    }

    /// Loads the configuration of `leveret server`: `path` with `conf.d` and `advanced.config`
    /// beside it, the environment, and `overrides`.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn for_server(
        path: Option<&Path>,
        variables: Variables,
        overrides: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        Configuration::for_server(path, variables, overrides).map(Self::new)
    }

    /// Loads the configuration of `rabbitmq-server` from the files that RabbitMQ would read.
    /// `directory` is RabbitMQ's configuration directory, normally `/etc/rabbitmq`.
    ///
    /// # Errors
    /// As [`Config::load`]. Also fails if `RABBITMQ_CONFIG_FILE` names a missing file and no other
    /// file sets more than `loopback_users`, because the node would start with the user `guest`.
    pub fn for_rabbitmq_server(
        directory: &Path,
        variables: Variables,
        overrides: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        Configuration::for_rabbitmq_server(directory, variables, overrides).map(Self::new)
    }

    /// Lists the files, the listeners, the settings with their origins, the defaults in effect, the
    /// ignored settings and the warnings. Secrets are hidden. `overrides` names the origin of the
    /// settings that the caller passed as overrides.
    pub fn report(&self, overrides: &str) -> String {
        let mut config = Configuration::from_released(&self.config);
        config.warnings.clone_from(&self.warnings);
        config.origins.clone_from(&self.origins);
        config.report(overrides)
    }
}
