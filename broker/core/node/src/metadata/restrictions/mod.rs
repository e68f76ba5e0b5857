//! Enforces the node's configured restrictions on metadata changes.
//!
//! The node that receives a request checks it before it proposes a command. Applying a command
//! never depends on the configuration, because the nodes of a cluster may be configured differently.

mod counts;
mod passwords;
mod vhost_defaults;

use std::sync::Arc;

use leveret_auth::Auth;
use leveret_config::{Config, Restrictions};
use leveret_topology::Pattern;

pub use passwords::PasswordError;
use passwords::PasswordRules;
use vhost_defaults::VhostDefaults;

/// A node's restrictions, with their patterns compiled.
#[derive(Debug)]
pub struct Rules {
    configured: Restrictions,
    passwords: PasswordRules,
    vhost_defaults: VhostDefaults,
    auth: Option<Arc<Auth>>,
}

impl Rules {
    /// # Errors
    /// Names the first key whose pattern, policy or password is invalid.
    pub(crate) fn new(config: &Config) -> Result<Self, String> {
        let configured = config.restrictions.clone();
        let passwords = PasswordRules::new(&configured)?;
        Ok(Self {
            vhost_defaults: VhostDefaults::new(&configured, &passwords)?,
            auth: Auth::new(config)?,
            passwords,
            configured,
        })
    }
}

/// Checks the restrictions in `config` as a starting node does. Changes nothing.
///
/// # Errors
/// Names the key that would stop the start.
pub fn check_restrictions(config: &Config) -> Result<(), String> {
    let rules = Rules::new(config)?;
    // An unreadable data directory stops the start with its own error.
    let has_store = crate::base::data_dir::reset::has_store(&config.node.data_dir).unwrap_or(true);
    if !has_store && config.definitions.path.is_none() {
        rules.passwords.check_default_user(&config.access)?;
    }
    Ok(())
}

impl Rules {
    /// The node's configured restrictions.
    pub fn restrictions(&self) -> &Restrictions {
        &self.configured
    }

    /// The node's authentication backends; `None` if only stored users may log in.
    pub fn auth(&self) -> Option<&Arc<Auth>> {
        self.auth.as_ref()
    }
}

/// Compiles the value of `key`. A missing pattern matches everything.
fn compile(key: &str, source: Option<&str>) -> Result<Pattern, String> {
    Pattern::new(source.unwrap_or_default())
        .map_err(|error| format!("`{key}` is not a valid regular expression: {error}"))
}
