//! RabbitMQ's restrictions that Leveret accepts and does not enforce. The start warns of each.

use crate::reader::Key;

const CIPHERS: &str = "clients may use every cipher suite that Leveret offers";
const VERSIONS: &str =
    "the listener takes the TLS versions of `ssl_options.versions`, by default 1.2 and 1.3";
const REVOKED: &str = "revoked client certificates are accepted";

/// Prefixes of keys, each with what stays open.
const GUARDS: &[(&str, &str)] = &[
    (
        "management.disable_basic_auth",
        "the HTTP API still accepts user names and passwords",
    ),
    (
        "management.oauth_enabled",
        "the management page logs users in by password, not by OAuth 2",
    ),
    (
        "management.login_session_timeout",
        "sessions of the management page do not end after this time",
    ),
    (
        "management.restrictions",
        "the HTTP API still allows the restricted operations",
    ),
    ("management.ssl.versions", VERSIONS),
    ("management.ssl.ciphers", CIPHERS),
    ("management.ssl.crl_check", REVOKED),
    (
        "management.listener.ssl_opts",
        "the listener uses only the certificates and client checks of `management.ssl.*` or `ssl_options.*`",
    ),
    (
        "prometheus.authentication",
        "anyone who reaches the port can read the metrics",
    ),
    ("prometheus.ssl.versions", VERSIONS),
    ("prometheus.ssl.ciphers", CIPHERS),
    ("prometheus.ssl.crl_check", REVOKED),
    ("ssl_options.ciphers", CIPHERS),
    (
        "credential_validator",
        "passwords of any length and form are accepted",
    ),
    (
        "default_limits",
        "new virtual hosts have no limits; set them with `set_vhost_limits`",
    ),
    (
        "default_policies",
        "new virtual hosts have no operator policy; set one with `set_operator_policy`",
    ),
    ("vhost_max", "any number of virtual hosts can be created"),
    (
        "cluster_queue_limit",
        "only the limits of virtual hosts bound the number of queues",
    ),
    (
        "cluster_exchange_limit",
        "any number of exchanges can be declared",
    ),
    (
        "channel_max_per_node",
        "channels are limited only per connection and per user",
    ),
    (
        "consumer_max_per_channel",
        "a channel can have any number of consumers",
    ),
    (
        "ranch_connection_max",
        "only `connection_max` limits the connections of the node",
    ),
    (
        "runtime_parameters.limits",
        "the number of runtime parameters is not limited",
    ),
];

fn left_open(key: &Key) -> Option<&'static str> {
    let mut guards = GUARDS.iter();
    let guard = guards.find(|(prefix, _)| key.starts_with(&Key::dotted(prefix)));
    guard.map(|(_, open)| *open)
}

/// Whether `key` is a restriction that Leveret does not enforce.
pub(crate) fn is_guard(key: &Key) -> bool {
    left_open(key).is_some()
}

/// What a setting leaves open. Returns `None` if it restricts nothing.
pub(crate) fn consequence(key: &Key, value: &str) -> Option<&'static str> {
    left_open(key).filter(|_| !matches!(value, "false" | "off" | "infinity"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{Effect, find};

    #[test]
    fn every_guard_is_a_key_without_effect() {
        for (prefix, _) in GUARDS {
            let key = Key::dotted(prefix);
            let (_, spec) = find(&key).or_else(|| find(&key.child("1"))).unwrap();
            assert_eq!(spec.effect, Effect::NoEffect, "{prefix}");
        }
    }
}
