//! Settings that RabbitMQ starts with and that Leveret cannot follow: Erlang parameters, which no
//! schema checks, and encrypted values.
//!
//! Such a setting may be a restriction. It stops the start if the node would use it, and is a
//! warning otherwise.

use crate::files::Settings;
use crate::keys::formation;
use crate::reader::Key;
use crate::{Config, Consequence, Protocol};

const PORTS_CLOSED: &str = "The ports of this protocol stay closed until the setting is corrected.";

/// A problem that counts only if the node uses its key.
#[derive(Debug)]
pub(crate) struct Deferred {
    key: Key,
    origin: String,
    message: String,
}

/// Whether `key` belongs to a protocol with ports of its own.
pub(crate) fn is_protocol_key(key: &Key) -> bool {
    let mut protocols = Protocol::OPTIONAL.into_iter();
    protocols.any(|protocol| key.starts_with(&Key::single(protocol.key())))
}

/// Whether the default of `key` could send the log to another host or without TLS, or delete lines.
pub(crate) fn protects_log(key: &Key) -> bool {
    let words = Vec::from_iter(key.words().iter().map(String::as_str));
    match words[..] {
        ["log", _, "rotation", "count"] => true,
        ["log", "syslog", option, ..] => {
            matches!(option, "host" | "ip" | "port" | "transport" | "ssl_options")
        }
        _ => false,
    }
}

impl Settings {
    /// Records a problem for [`Self::check_deferred`].
    pub(crate) fn defer(&mut self, key: &Key, origin: &str, message: String) {
        self.deferred.push(Deferred {
            key: key.clone(),
            origin: origin.to_owned(),
            message,
        });
    }

    /// Reports the deferred problems. `backend` is the name of the peer discovery.
    pub(crate) fn check_deferred(&mut self, config: &Config, backend: &str) {
        for Deferred {
            key,
            origin,
            message,
        } in std::mem::take(&mut self.deferred)
        {
            if is_used(&key, config, backend) {
                self.problem(&origin, message);
            } else if is_protocol_key(&key) {
                self.warnings
                    .push(format!("{origin}: {message}. {PORTS_CLOSED}"));
                let reason = (PORTS_CLOSED, Consequence::ClosesPorts);
                self.ignore(key.to_string(), &origin, reason);
            } else if key.starts_with(&Key::single("ssl_options")) {
                self.warnings.push(format!(
                    "{origin}: {message} before you add a listener with TLS"
                ));
            } else {
                self.warnings.push(format!("{origin}: {message}"));
            }
        }
    }
}

fn is_used(key: &Key, config: &Config, backend: &str) -> bool {
    let words = Vec::from_iter(key.words().iter().map(String::as_str));
    match words[..] {
        ["ssl_options", ..] => config.has_tls_listener(),
        ["cluster_formation", ..] => !formation::is_unused(&key.to_string(), backend),
        ["log", "syslog", ..] => config.log.syslog.is_on,
        [family, ..] if is_protocol_key(key) => {
            // An address is itself the request for a listener.
            let names_address = |word: &&str| word.contains("listener") || *word == "port";
            let listens = |protocol: Protocol| {
                protocol.has_keys_in(family) && config.protocols.is_requested(protocol)
            };
            words.iter().any(names_address) || Protocol::OPTIONAL.into_iter().any(listens)
        }
        _ => true,
    }
}
