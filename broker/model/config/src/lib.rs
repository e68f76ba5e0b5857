//! The configuration of a node: `rabbitmq.conf`, read, checked and typed.
//!
//! A node combines its files, those of Erlang terms included, with the environment before it starts
//! anything else. The keys, their meanings and the fields that they set are one table, [`keys`]; the
//! page `docs/reference/configuration.md` is generated from it.
//!
//! Programs get a [`Config`] from [`Loaded::for_server`] or [`Loaded::for_rabbitmq_server`], or from
//! [`Config::load`], which reads only files in the syntax of `rabbitmq.conf`. The node itself works
//! with `internal::Configuration`, to which a function that takes a [`Config`] converts it.
//!
//! Deliberately absent: changing anything while the node runs.
//!
//! A module `internal` and hidden methods added to a type after 0.5.0 are internal, and may change.

#![forbid(unsafe_code)]

mod auth;
mod backends;
mod behaviour;
mod caps;
mod checks;
mod compat;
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
#[doc(hidden)]
pub mod fuzzing;
mod ignored;
mod inactive;
mod inter_node_tls;
#[doc(hidden)]
pub mod internal;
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

pub use backends::{BackendKind, BackendPair, has_url_credentials};
pub use behaviour::{Behaviour, COMPATIBILITY_VARIABLE};
pub use compat::{Config, Loaded, Section};
pub use config::*;
pub use dead_letters::DeadLetterSettings;
pub use erlang::Term;
pub use error::{ConfigError, Problem};
pub use events::EventExchangeSettings;
pub use inter_node_tls::InterNodeTls;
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
pub use sources::{Variables, setting_variables};
pub use tls_files::TlsFileOptions;
pub use tls_limits::TlsLimits;
