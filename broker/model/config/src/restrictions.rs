//! The settings that restrict who may connect and what they may do.

use std::collections::BTreeMap;

/// The restrictions of a node. The default restricts nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Restrictions {
    /// What the HTTP API refuses.
    pub api: ApiRestrictions,
    /// Metrics need a user with the tag `monitoring` or `administrator`.
    pub metrics_need_login: bool,
    /// Maximum open connections of the metrics endpoint, with and without TLS together.
    pub metrics_connections_max: Option<u64>,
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

/// What the HTTP API refuses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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
    /// Maximum open connections, with and without TLS together.
    pub connections_max: Option<u64>,
    /// Maximum size of a request body.
    pub body_bytes_max: Option<u64>,
    /// The web page logs its user out after this time.
    pub session_minutes: Option<u64>,
    /// Headers of every response, by lower-case name.
    pub headers: BTreeMap<&'static str, String>,
}

/// The rules for new passwords.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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
pub struct DefaultLimits {
    /// A regular expression for the virtual host's name. `None` matches every name.
    pub vhost_pattern: Option<String>,
    /// The limits, by their names in definitions.
    pub limits: BTreeMap<&'static str, u64>,
}

/// An operator policy that a new virtual host gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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

/// Lowers `limit` to `other`. `None` is unlimited.
pub(crate) fn lower(limit: &mut Option<u64>, other: Option<u64>) {
    *limit = limit.iter().copied().chain(other).min();
}

#[cfg(test)]
mod tests;
