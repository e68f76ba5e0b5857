//! The configuration of a node: `rabbitmq.conf`, read, checked and typed.
//!
//! A node combines its files, those of Erlang terms included, with the environment before it starts
//! anything else. The keys, their meanings and the fields that they set are one table, [`keys`]; the
//! page `docs/reference/configuration.md` is generated from it.
//!
//! Programs get a [`Config`] from [`Loaded::for_server`] or [`Loaded::for_rabbitmq_server`], or from
//! [`Config::load`], which reads only files in the syntax of `rabbitmq.conf`. The node itself works
//! with `internal::Config`, to which a function that takes a [`Config`] converts it.
//!
//! Deliberately absent: changing anything while the node runs.

#![forbid(unsafe_code)]

mod auth;
mod backends;
mod behaviour;
mod caps;
mod checks;
mod config;
mod configuration;
mod dead_letters;
mod defaults;
mod discovery;
mod draft;
mod erlang;
mod error;
mod events;
mod files;
pub mod fuzzing;
mod ignored;
mod inactive;
mod inter_node_tls;
pub mod keys;
mod kind;
mod load;
mod logging;
mod macros;
mod named;
mod page;
mod placement;
mod protocols;
pub mod reader;
mod report;
mod restrictions;
mod scrub;
mod service;
mod sources;
mod stream;
mod tls_files;
mod tls_limits;
mod values;
mod variables;

pub use auth::{
    AuthSettings, CacheSettings, ChainStep, ClientTls, HttpAuthSettings, LdapBind, LdapQueries,
    LdapSettings, OAuthSettings, ProviderSettings, ResourceServerSettings, ScopeAlias, SsoClient,
    SsoSettings,
};
pub use backends::{BackendKind, BackendPair, has_url_credentials};
pub use behaviour::{Behaviour, COMPATIBILITY_VARIABLE};
pub use caps::{
    BACKEND_TIMEOUT_MS_MAX, CLUSTER_MESSAGE_BYTES_MAX, HTTP_BODY_BYTES_MAX, HTTP_CONNECTIONS_MAX,
    MONITOR_INTERVAL_MS_MAX, STANDALONE_MESSAGE_BYTES_MAX,
};
pub use config::*;
pub use configuration::{
    ApiStatistics, Config, CorsSettings, DefaultPrefetch, Explicit, ExplicitAddress,
    ListenerSettings,
};
pub use dead_letters::DeadLetterSettings;
pub use discovery::{ConsulSettings, DiscoverySettings, EtcdSettings, RegistryKind};
pub use erlang::Term;
pub use error::{ConfigError, Problem};
pub use events::EventExchangeSettings;
pub use ignored::{Consequence, Fallback, Ignored};
pub use inter_node_tls::InterNodeTls;
pub use kind::parse_size;
pub use logging::{
    Days, Journald, LOG_CATEGORIES, LevelFormat, LineFormat, LogOutput, LogSettings, Rotation,
    Schedule, SyslogServer, SyslogTransport, TimeFormat,
};
pub use named::Named;
pub use page::reference;
pub use placement::PlacementSettings;
pub use protocols::{
    Amqp10Settings, MqttSettings, Protocol, Protocols, ServiceSettings, StompSettings,
};
pub use restrictions::{
    ApiRestrictions, CountLimits, DefaultLimits, DefaultPolicy, DefaultUser, HttpLimits,
    PasswordRules, Restrictions,
};
pub use scrub::ScrubSettings;
pub use service::Service;
pub use sources::{Variables, setting_variables};
pub use stream::StreamSettings;
pub use tls_files::TlsFileOptions;
pub use tls_limits::TlsLimits;
