//! The configuration of a node: `rabbitmq.conf`, read, checked and typed.
//!
//! The server calls [`Loaded::for_server`] or [`Loaded::for_rabbitmq_server`] before it starts anything
//! else. They combine the files, those of Erlang terms included, with the environment, and return
//! plain data. [`Config::load`] reads only files in the syntax of `rabbitmq.conf`. The keys and their
//! meanings are one table, [`keys`]; the page `docs/reference/configuration.md` is generated from
//! it.
//!
//! Deliberately absent: changing anything while the node runs.

#![forbid(unsafe_code)]

mod backends;
mod behaviour;
mod checks;
mod clock;
mod config;
mod dead_letters;
mod defaults;
mod erlang;
mod error;
mod events;
mod files;
#[doc(hidden)]
pub mod fuzzing;
mod inter_node_tls;
pub mod keys;
mod kind;
mod load;
mod page;
mod placement;
mod protocols;
pub mod reader;
mod report;
mod restrictions;
mod scrub;
mod section;
mod sources;
mod tls_files;
mod tls_limits;
mod values;
mod workers;

pub use backends::{BackendKind, BackendPair, has_url_credentials};
pub use behaviour::{Behaviour, COMPATIBILITY_VARIABLE};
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
pub use section::Section;
pub use sources::{Loaded, Variables, setting_variables};
pub use tls_files::TlsFileOptions;
pub use tls_limits::TlsLimits;
