//! The settings that restrict who may connect and what they may do.
//!
//! They are derived from [`Config::given`], because [`Config`] is built by literal outside this
//! workspace and cannot gain a field.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};

use crate::config::{Config, HttpConfig};
use crate::keys::find;
use crate::reader::Key;
use crate::tls_limits::TlsLimits;

/// The restrictions of a node. The default restricts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restrictions {
    /// Limits of the AMQP listeners with TLS.
    pub amqp_tls: TlsLimits,
    /// Limits of the HTTP API's listeners.
    pub management: HttpLimits,
    /// Limits of the metrics listeners.
    pub prometheus: HttpLimits,
    /// What the HTTP API refuses.
    pub api: ApiRestrictions,
    /// Metrics need a user with the tag `monitoring` or `administrator`.
    pub metrics_need_login: bool,
    /// The interface of the inter-node listener, unless `cluster.listen` is set.
    pub inter_node_interface: Option<IpAddr>,
    /// The rules for new passwords.
    pub passwords: PasswordRules,
    /// Maximum numbers of objects.
    pub counts: CountLimits,
    /// Limits of new virtual hosts, by rule name. The first rule that matches applies.
    pub default_limits: BTreeMap<String, DefaultLimits>,
    /// Operator policies of new virtual hosts, by policy name.
    pub default_policies: BTreeMap<String, DefaultPolicy>,
    /// Users of new virtual hosts, by user name.
    pub default_users: BTreeMap<String, DefaultUser>,
}

/// Limits of the listeners of one HTTP service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpLimits {
    /// Limits of the TLS listener.
    pub tls: TlsLimits,
    /// Maximum open connections, with and without TLS together.
    pub connections_max: Option<u64>,
}

/// What the HTTP API refuses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApiRestrictions {
    /// Every login with a name and a password is refused.
    pub basic_auth_disabled: bool,
    /// Operator policies cannot be changed.
    pub operator_policies_locked: bool,
    /// Replicas of queues cannot be added or removed.
    pub replicas_locked: bool,
    /// The API's reference needs a login.
    pub reference_needs_login: bool,
    /// Only a 405 response lists the allowed methods.
    pub hide_allow_header: bool,
    /// Maximum size of a request body.
    pub body_bytes_max: Option<u64>,
    /// The web page logs its user out after this time.
    pub session_minutes: Option<u64>,
    /// Headers of every response, by lower-case name.
    pub headers: BTreeMap<&'static str, String>,
}

/// The rules for new passwords.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PasswordRules {
    /// Minimum length in bytes.
    pub length_min: Option<u64>,
    /// A regular expression that must match.
    pub pattern: Option<String>,
    /// RabbitMQ's name of the configured hash function.
    pub hashing: Option<&'static str>,
}

/// Maximum numbers of objects. `None` is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CountLimits {
    /// Virtual hosts in the cluster.
    pub vhosts: Option<u64>,
    /// Queues in the cluster.
    pub queues: Option<u64>,
    /// Exchanges in the cluster, including the predeclared ones.
    pub exchanges: Option<u64>,
    /// Channels on this node.
    pub channels: Option<u64>,
    /// Consumers on one channel.
    pub consumers: Option<u64>,
    /// Runtime parameters in the cluster, by component.
    pub parameters: BTreeMap<String, u64>,
}

/// The limits that a new virtual host gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DefaultLimits {
    /// A regular expression for the virtual host's name. `None` matches every name.
    pub vhost_pattern: Option<String>,
    /// The limits, by their names in definitions.
    pub limits: BTreeMap<&'static str, u64>,
}

/// An operator policy that a new virtual host gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DefaultPolicy {
    /// A regular expression for the virtual host's name. `None` matches every name.
    pub vhost_pattern: Option<String>,
    /// The policy's pattern. `None` matches every queue.
    pub queue_pattern: Option<String>,
    /// The policy's `apply-to`. `None` is `all`.
    pub apply_to: Option<String>,
    /// The policy's keys. Numbers are decimal, and lists are separated by commas.
    pub definition: BTreeMap<&'static str, String>,
}

/// A user who gets permissions in a new virtual host, and is created if missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DefaultUser {
    /// A regular expression for the virtual host's name. `None` matches every name.
    pub vhost_pattern: Option<String>,
    /// The password. Without one the user cannot log in by password.
    pub password: Option<String>,
    /// The user's tags.
    pub tags: Vec<String>,
    /// The configure permission. `None` is `.*`.
    pub configure: Option<String>,
    /// The write permission. `None` is `.*`.
    pub write: Option<String>,
    /// The read permission. `None` is `.*`.
    pub read: Option<String>,
}

impl Config {
    /// Derives the restrictions from the given settings. Call it once and keep the result.
    pub fn restrictions(&self) -> Restrictions {
        let mut all = Draft::of_given(self).restrictions;
        for version in &self.tls.versions {
            all.amqp_tls
                .allow_version("ssl_options.versions", Some(*version));
        }
        let files = |prefix| self.section(prefix).tls_file_options();
        all.amqp_tls.files = files("ssl_options");
        all.prometheus.tls.files = files("prometheus.ssl");
        all.management.tls.files = files("management.ssl");
        let old_names = files("management.listener.ssl_opts");
        all.management.tls.files.inherit(&old_names);
        for (limits, http) in [
            (&mut all.management, &self.management),
            (&mut all.prometheus, &self.prometheus),
        ] {
            limits.tls.inherit(&all.amqp_tls, has_certificate(http));
        }
        all
    }
}

fn has_certificate(http: &HttpConfig) -> bool {
    http.cert_file.is_some() || http.key_file.is_some()
}

/// The target of the key table's setters. It dereferences to the [`Config`].
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Draft {
    pub(crate) config: Config,
    pub(crate) restrictions: Restrictions,
    pub(crate) clock_settle_ms: crate::clock::SettleMs,
    pub(crate) dead_letters: crate::DeadLetterSettings,
    pub(crate) events: crate::EventExchangeSettings,
    pub(crate) scrub: crate::ScrubSettings,
    pub(crate) behaviour: crate::Behaviour,
    pub(crate) never_busy_polls: bool,
    pub(crate) placement: crate::PlacementSettings,
    pub(crate) protocols: crate::Protocols,
    pub(crate) inter_node_tls: crate::InterNodeTls,
    /// The free word of the key that is being set.
    pub(crate) name: String,
}

impl Draft {
    /// Applies the given settings of `config` to the defaults.
    pub(crate) fn of_given(config: &Config) -> Draft {
        let mut draft = Draft::default();
        for (key, value) in &config.given {
            let key = Key::from_shown(key);
            if let Some((_, spec)) = find(&key) {
                // Loading has refused invalid values.
                let _ = spec.kind.set(&mut draft, spec.free_word(&key), value);
            }
        }
        draft
    }

    pub(crate) fn default_limits(&mut self) -> &mut DefaultLimits {
        let all = &mut self.restrictions.default_limits;
        all.entry(self.name.clone()).or_default()
    }

    pub(crate) fn default_policy(&mut self) -> &mut DefaultPolicy {
        let all = &mut self.restrictions.default_policies;
        all.entry(self.name.clone()).or_default()
    }

    pub(crate) fn default_user(&mut self) -> &mut DefaultUser {
        let all = &mut self.restrictions.default_users;
        all.entry(self.name.clone()).or_default()
    }

    pub(crate) fn set_policy_key(&mut self, key: &'static str, value: impl ToString) {
        let definition = &mut self.default_policy().definition;
        definition.insert(key, value.to_string());
    }

    pub(crate) fn set_header(&mut self, name: &'static str, value: String) {
        self.restrictions.api.headers.insert(name, value);
    }
}

impl Deref for Draft {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

impl DerefMut for Draft {
    fn deref_mut(&mut self) -> &mut Config {
        &mut self.config
    }
}

/// Lowers `limit` to `other`. `None` is unlimited.
pub(crate) fn lower(limit: &mut Option<u64>, other: Option<u64>) {
    *limit = limit.iter().copied().chain(other).min();
}

#[cfg(test)]
mod tests;
