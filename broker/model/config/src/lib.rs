//! The configuration of a node: `rabbitmq.conf`, read, checked and typed.
//!
//! A node combines its files, those of Erlang terms included, with the environment before it starts
//! anything else. The keys, their meanings and the fields that they set are one table, `keys`; the
//! page `docs/reference/configuration.md` is generated from it.
//!
//! A node gets its [`Config`] from [`Config::for_server`] or [`Config::for_rabbitmq_server`].
//! [`Config::from_text`] reads one text in the syntax of `rabbitmq.conf`, for tests.
//!
//! [`Config::reloaded`] says what a running node takes from a configuration that is read again.

#![forbid(unsafe_code)]

mod access;
mod auth;
mod backends;
mod backup;
mod caps;
mod checks;
mod cluster;
mod compatibility;
mod config;
mod deferred;
mod discovery;
mod draft;
mod erlang;
mod error;
mod files;
pub mod fuzzing;
mod http;
mod ignored;
mod inactive;
mod keys;
mod kind;
mod limits;
mod load;
mod logging;
mod macros;
mod named;
mod net;
mod node;
mod page;
mod plugins;
mod protocol;
mod protocols;
mod queues;
mod reader;
mod reload;
mod report;
mod restrictions;
mod sources;
mod stream;
mod tls;
mod tls_limits;
mod values;
mod variables;

pub use access::{AccessConfig, DefinitionsConfig, Mechanism, Permissions};
pub use auth::{
    AuthSettings, CacheSettings, ChainStep, ClientTls, HttpAuthSettings, LdapBind, LdapQueries,
    LdapSettings, OAuthSettings, ProviderSettings, ResourceServerSettings, ScopeAlias, SsoClient,
    SsoSettings,
};
pub use backends::{BackendKind, BackendPair, has_url_credentials};
pub use backup::BackupConfig;
pub use caps::{
    BACKEND_TIMEOUT_MS_MAX, CLUSTER_MESSAGE_BYTES_MAX, HTTP_BODY_BYTES_MAX, HTTP_CONNECTIONS_MAX,
    MONITOR_INTERVAL_MS_MAX, STANDALONE_MESSAGE_BYTES_MAX,
};
pub use cluster::{ClusterConfig, ClusterTls, PartitionHandling, PlacementSettings};
pub use compatibility::COMPATIBILITY_VARIABLE;
pub use config::{Config, Explicit, ExplicitAddress};
pub use discovery::{ConsulSettings, DiscoverySettings, EtcdSettings, PeerDiscovery};
pub use erlang::Term;
pub use error::{ConfigError, Problem};
pub use http::{ApiStatistics, CorsSettings, HttpConfig};
pub use ignored::{Consequence, Ignored};
pub use kind::parse_size;
pub use limits::{Limit, LimitsConfig, ResourcesConfig};
pub use logging::{
    Days, Journald, LOG_CATEGORIES, LevelFormat, LineFormat, LogConfig, LogFormat, LogLevel,
    LogOutput, Rotation, Schedule, SyslogServer, SyslogTransport, TimeFormat,
};
pub use named::Named;
pub use net::{
    ListenAddr, ListenHost, ListenerSettings, NetConfig, Network, TcpOptions, UnixSocket,
};
pub use node::{JournalConfig, NodeConfig, ScrubSettings};
pub use page::reference;
pub use plugins::{EventExchangeSettings, Interceptors, ShovelSettings};
pub use protocol::Protocol;
pub use protocols::{Amqp10Settings, MqttSettings, ProtocolSettings, Protocols, StompSettings};
pub use queues::{DeadLetterSettings, DefaultPrefetch, LeaderLocator, QueuesConfig};
pub use reload::Changes;
pub use restrictions::{
    ApiRestrictions, CountLimits, DefaultLimits, DefaultPolicy, DefaultUser, PasswordRules,
    Restrictions,
};
pub use sources::{Variables, argument_variables, setting_variables};
pub use stream::StreamSettings;
pub use tls::{CertLogin, SanKind, SniCertificate, TlsConfig, TlsFileOptions, TlsVersion};
pub use tls_limits::TlsLimits;
