//! The administrative operations that the CLI and the HTTP API share.
//!
//! A front end finds an object through [`Operations`], parses its request, calls one method, and
//! words the [`OperationError`] as its RabbitMQ counterpart does. The front end also authorizes the
//! caller. Every change blocks until it is durable, so the caller must not hold the topology lock.

mod error;
pub(crate) mod parameters;
pub(crate) mod permissions;
pub(crate) mod policies;
pub(crate) mod replicas;
pub(crate) mod super_streams;
pub(crate) mod users;
pub(crate) mod vhosts;

use leveret_topology::{Command, HashingAlgorithm, Name, Topology};
use parking_lot::RwLockReadGuard;
use serde_json::{Map, Value, json};

use crate::subjects::Metadata;
pub use error::OperationError;

type Result<T = ()> = std::result::Result<T, OperationError>;

/// Limits by name, as a request gives them.
type Limits = Map<String, Value>;

/// The node on which operations run.
pub trait Backend: Copy {
    /// The metadata.
    fn topology(&self) -> RwLockReadGuard<'_, Topology>;
    /// Whether commands only go into a plan.
    fn is_rehearsal(&self) -> bool {
        false
    }
    /// Applies a command, and waits until it is durable.
    fn commit(&self, command: Command) -> Result;
    /// Fails with the configured rule that a new password breaks.
    fn check_password(&self, password: &str) -> std::result::Result<(), String>;
    /// The hash function of new passwords.
    fn password_hashing(&self) -> HashingAlgorithm;
}

/// The backend of work that outlasts a request, such as a trace.
impl Backend for &dyn Metadata {
    fn topology(&self) -> RwLockReadGuard<'_, Topology> {
        Metadata::topology(*self)
    }

    fn commit(&self, command: Command) -> Result {
        Ok(Metadata::commit(*self, &command, None)?)
    }

    fn check_password(&self, password: &str) -> std::result::Result<(), String> {
        Metadata::check_password(*self, password)
    }

    fn password_hashing(&self) -> HashingAlgorithm {
        Metadata::password_hashing(*self)
    }
}

/// The entry to all operations.
pub struct Operations<B>(pub B);

/// Trims tags, and drops empty ones.
fn clean_tags(tags: &[&str]) -> Vec<Name> {
    let trimmed = tags.iter().map(|tag| tag.trim());
    trimmed
        .filter(|tag| !tag.is_empty())
        .map(Name::from)
        .collect()
}

/// The limits of a user or a virtual host, by name.
pub fn named_limits(limits: impl serde::Serialize) -> Limits {
    match json!(limits) {
        Value::Object(named) => named,
        _ => Limits::new(),
    }
}
