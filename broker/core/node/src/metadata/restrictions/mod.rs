//! Enforces the node's configured restrictions on metadata changes.
//!
//! The node that receives a request checks it before it proposes a command. Applying a command
//! never depends on the configuration, because the nodes of a cluster may be configured differently.

mod counts;
mod passwords;
mod vhost_defaults;

use std::sync::{Arc, Weak};

use leveret_auth::Auth;
use leveret_config::{Config, Restrictions};
use leveret_topology::Pattern;
use parking_lot::{Mutex, RwLock};

pub use passwords::PasswordError;
use passwords::PasswordRules;
use vhost_defaults::VhostDefaults;

/// A node's restrictions and login backends. A reload replaces them as a whole.
#[derive(Debug)]
pub struct Rules {
    current: RwLock<Arc<RuleSet>>,
    /// The backends from before a reload, while open connections use them.
    retired: Mutex<Vec<Weak<Auth>>>,
}

/// The restrictions of one configuration, with their patterns compiled.
#[derive(Debug)]
pub(crate) struct RuleSet {
    configured: Arc<Restrictions>,
    passwords: PasswordRules,
    vhost_defaults: VhostDefaults,
    auth: Option<Arc<Auth>>,
}

impl RuleSet {
    fn new(config: &Config, auth: Option<Arc<Auth>>) -> Result<Arc<RuleSet>, String> {
        let configured = Arc::new(config.restrictions.clone());
        let passwords = PasswordRules::new(&configured)?;
        Ok(Arc::new(RuleSet {
            vhost_defaults: VhostDefaults::new(&configured, &passwords)?,
            auth,
            passwords,
            configured,
        }))
    }
}

impl Rules {
    /// # Errors
    /// Names the first key whose pattern, policy or password is invalid.
    pub(crate) fn new(config: &Config) -> Result<Self, String> {
        Ok(Self {
            current: RwLock::new(RuleSet::new(config, Auth::new(config)?)?),
            retired: Mutex::default(),
        })
    }

    /// The rules of `config`. Backends with the settings of `previous` keep their caches.
    pub(crate) fn successor(
        &self,
        previous: &Config,
        config: &Config,
    ) -> Result<Arc<RuleSet>, String> {
        let auth = if previous.auth == config.auth {
            self.auth()
        } else {
            Auth::new(config)?
        };
        RuleSet::new(config, auth)
    }

    pub(crate) fn replace(&self, rules: Arc<RuleSet>) {
        let previous = std::mem::replace(&mut *self.current.write(), rules);
        let mut retired = self.retired.lock();
        let leaving = previous.auth.as_ref().map(Arc::downgrade);
        let current = self.auth().as_ref().map_or_else(Weak::new, Arc::downgrade);
        retired.extend(leaving);
        retired.retain(|auth| auth.strong_count() > 0 && !auth.ptr_eq(&current));
    }

    fn current(&self) -> Arc<RuleSet> {
        Arc::clone(&self.current.read())
    }
}

/// Checks the restrictions in `config` as a starting node does. Changes nothing.
///
/// # Errors
/// Names the key that would stop the start.
pub fn check_restrictions(config: &Config) -> Result<(), String> {
    let rules = Rules::new(config)?.current();
    // An unreadable data directory stops the start with its own error.
    let has_store = crate::base::data_dir::reset::has_store(&config.node.data_dir).unwrap_or(true);
    if !has_store && config.definitions.path.is_none() {
        rules.passwords.check_default_user(&config.access)?;
    }
    Ok(())
}

impl Rules {
    /// The node's configured restrictions.
    pub fn restrictions(&self) -> Arc<Restrictions> {
        Arc::clone(&self.current.read().configured)
    }

    /// The node's authentication backends; `None` if only stored users may log in.
    pub fn auth(&self) -> Option<Arc<Auth>> {
        self.current.read().auth.clone()
    }

    /// Empties the backends' caches, and has all open connections recheck their permissions.
    pub fn clear_auth_caches(&self) {
        let retired = Vec::from_iter(self.retired.lock().iter().filter_map(Weak::upgrade));
        for auth in retired.into_iter().chain(self.auth()) {
            auth.clear_cache();
        }
    }
}

/// Compiles the value of `key`. A missing pattern matches everything.
fn compile(key: &str, source: Option<&str>) -> Result<Pattern, String> {
    Pattern::new(source.unwrap_or_default())
        .map_err(|error| format!("`{key}` is not a valid regular expression: {error}"))
}
