//! Keys that Leveret follows, and that have no effect because of the other settings.

use crate::draft::Draft;
use crate::ignored::Consequence::{self, Harmless, NoEffect, Visible};
use crate::ignored::Ignored;
use crate::keys::{Effect, find};
use crate::logging::SyslogTransport;
use crate::reader::Key;
use crate::{BackendKind, Config, Protocol};

/// The reason for the operator, and its weight.
type Reason = (&'static str, Consequence);

const REPLACED: Reason = ("Another key replaces it.", NoEffect);

impl Config {
    /// The given settings that the other ones leave without effect.
    pub(crate) fn inactive(&self) -> Vec<Ignored> {
        let replaced = self.replaced_keys();
        let given = self.given.iter().zip(&self.origins);
        let inactive = given.filter_map(|((key, value), origin)| {
            let parsed = Key::from_shown(key);
            find(&parsed).filter(|(_, spec)| spec.effect == Effect::Used)?;
            let (why, consequence) = self
                .why_inactive(&parsed, value)
                .or_else(|| replaced.contains(&key.as_str()).then_some(REPLACED))?;
            Some(Ignored {
                key: key.clone(),
                origin: origin.clone(),
                why,
                consequence,
            })
        });
        let is_new = |one: &Ignored| self.ignored.iter().all(|other| other.key != one.key);
        inactive.filter(is_new).collect()
    }

    /// The keys whose whole effect a later key of the table undoes.
    fn replaced_keys(&self) -> Vec<&str> {
        let fixed = Vec::from_iter(self.given.iter().filter_map(|(name, value)| {
            let key = Key::from_shown(name);
            let (_, spec) = find(&key).filter(|(_, spec)| !spec.name.contains('$'))?;
            Some((name.as_str(), spec, key, value))
        }));
        let result_of = |order: &mut dyn Iterator<Item = usize>| {
            let mut draft = Draft::default();
            for (_, spec, key, value) in order.filter_map(|at| fixed.get(at)) {
                // Loading has reported an invalid value.
                let _ = spec.apply(&mut draft, key, value);
            }
            draft.explicit = Default::default();
            draft
        };
        let all = || 0..fixed.len();
        let whole = result_of(&mut all());
        let is_replaced = |at: usize| {
            result_of(&mut all().chain([at])) != whole
                && result_of(&mut all().filter(|other| *other != at)) == whole
        };
        let replaced = fixed.iter().enumerate().filter(|(at, _)| is_replaced(*at));
        replaced.map(|(_, (name, ..))| *name).collect()
    }

    /// Why `key` has no effect, whether it is given or has its default.
    pub(crate) fn why_inactive(&self, key: &Key, value: &str) -> Option<Reason> {
        let words = Vec::from_iter(key.words().iter().map(String::as_str));
        let uses = |kind| self.auth.uses(kind);
        let unused_backend = ("No chain of logins has this backend.", NoEffect);
        let (is_inactive, reason) = match words[..] {
            ["log", ..] => return self.why_log_inactive(&words, value),
            [.., "versions", _] if matches!(value, "tlsv1.1" | "tlsv1" | "sslv3") => (
                true,
                ("Versions before TLS 1.2 are never offered.", NoEffect),
            ),
            ["auth_cache", ..] => (!uses(BackendKind::Cache), unused_backend),
            ["auth_http", ..] => (!uses(BackendKind::Http), unused_backend),
            ["auth_ldap", ..] => (!uses(BackendKind::Ldap), unused_backend),
            ["auth_oauth2", ..] => (!uses(BackendKind::OAuth2), unused_backend),
            ["auth_mechanisms", _] => (
                !matches!(value, "PLAIN" | "AMQPLAIN" | "EXTERNAL" | "ANONYMOUS"),
                (
                    "Clients are offered only `PLAIN`, `AMQPLAIN`, `EXTERNAL` and `ANONYMOUS`.",
                    Visible,
                ),
            ),
            ["management", "oauth_enabled"] => (
                matches!(value, "true" | "on") && !self.auth.sso.enabled,
                (
                    "The web page has no single sign-on, because no OAuth 2 backend works. Add \
                     `oauth2` to `auth_backends`.",
                    Visible,
                ),
            ),
            ["management", "load_definitions"] => (
                self.definitions.path.as_ref() != Some(&value.into()),
                REPLACED,
            ),
            ["default_queue_type"] => (
                matches!(value, "stream" | "rabbit_stream_queue"),
                (
                    "New queues are classic. Run `update_vhost_metadata --default-queue-type \
                     stream` for each virtual host.",
                    Visible,
                ),
            ),
            [
                "default_user" | "default_pass" | "default_user_tags" | "default_permissions",
                ..,
            ] => (
                self.definitions.path.is_some(),
                (
                    "A node that imports definitions creates no default user.",
                    Harmless,
                ),
            ),
            _ => return self.why_listener_inactive(&words, value),
        };
        is_inactive.then_some(reason)
    }

    fn why_listener_inactive(&self, key: &[&str], value: &str) -> Option<Reason> {
        // These values keep a listener closed.
        if value == "none" {
            return None;
        }
        let (is_inactive, reason) = match *key {
            ["listeners", "tcp", _] => (self.net.tcp_listeners.is_empty(), REPLACED),
            ["listeners", "ssl", _] => (self.net.tls_listeners.is_empty(), REPLACED),
            ["ssl_options", "crl_sources", ..] => return None,
            ["ssl_options", ..] => (
                !self.has_tls_listener(),
                (
                    "No listener has TLS. Set `listeners.ssl.default`.",
                    NoEffect,
                ),
            ),
            [family @ ("management" | "prometheus"), ref rest @ ..] => {
                return self.why_http_inactive(family, rest);
            }
            [family, ref rest @ ..] => {
                let mut services = Protocol::OPTIONAL.into_iter();
                let service = services.find(|service| service.key() == family)?;
                return self.why_service_inactive(service, rest);
            }
            [] => return None,
        };
        is_inactive.then_some(reason)
    }

    fn why_http_inactive(&self, family: &str, key: &[&str]) -> Option<Reason> {
        let http = match family {
            "management" => &self.management,
            _ => &self.prometheus,
        };
        let is_turned_off = self.given.iter().any(|(key, value)| {
            let rest = key.strip_prefix(family);
            value == "none" && matches!(rest, Some(".tcp" | ".tcp.listener"))
        });
        let (is_inactive, reason) = match *key {
            // This limit counts the connections of both ports.
            [_, "max_connections"] => return None,
            ["tcp", "port"] => (http.port.is_none() && is_turned_off, REPLACED),
            ["tcp", "ip"] => (
                http.port.is_none() && (http.tls_port.is_none() || http.tls_ip.is_some()),
                ("The port without TLS is closed.", Harmless),
            ),
            ["ssl", _, ..] | ["listener", "ssl_opts", ..] => (
                http.tls_port.is_none(),
                (
                    "The service has no port with TLS. Set its `ssl.port`.",
                    if key.last() == Some(&"certfile") {
                        Visible
                    } else {
                        NoEffect
                    },
                ),
            ),
            _ => return None,
        };
        is_inactive.then_some(reason)
    }

    fn why_service_inactive(&self, service: Protocol, key: &[&str]) -> Option<Reason> {
        let mut users = Protocol::OPTIONAL.into_iter();
        if !users.any(|user| user.has_keys_in(service.key()) && self.protocols.is_requested(user)) {
            return Some(("It applies once the protocol is enabled.", Harmless));
        }
        let [plain, secure] = self.protocols.addresses(service);
        let endpoints = &self.protocols.of(service).endpoints;
        let (is_inactive, reason) = match *key {
            ["listeners", "tcp", _] => (plain.is_empty(), REPLACED),
            ["listeners", "ssl", _] => (secure.is_empty(), REPLACED),
            ["tcp", "ip" | "port"] => (endpoints[0].listed.is_some(), REPLACED),
            ["ssl", "ip" | "port"] if endpoints[1].listed.is_some() => (true, REPLACED),
            ["ssl", option, ..] if option != "backlog" => (
                secure.is_empty(),
                (
                    "The protocol has no port with TLS. Set its `ssl.port`.",
                    NoEffect,
                ),
            ),
            _ => return None,
        };
        is_inactive.then_some(reason)
    }

    fn why_log_inactive(&self, key: &[&str], value: &str) -> Option<Reason> {
        let log = &self.log;
        let (is_inactive, why) = match *key {
            ["log", "file" | "default", "rotation", _] => (
                log.file.is_none() && log.category_files.is_empty(),
                "The node has no log file.",
            ),
            ["log", category, "rotation", _] => (
                log.category_files.get(category).is_none(),
                "The category has no file of its own.",
            ),
            ["log", "syslog", "ssl_options", _] if log.syslog.is_on => (
                log.syslog_server.transport != SyslogTransport::Tls,
                "`log.syslog.transport` is not `tls`.",
            ),
            ["log", "syslog", _, ..] if !log.syslog.is_on => (true, "`log.syslog` is off."),
            ["log", "exchange", _, ..] if !log.exchange.is_on => (true, "`log.exchange` is off."),
            ["log", "journald", _] => (!log.journald.is_on, "`log.journald` is off."),
            ["log", "console", _, ..] if !log.console => {
                return Some(("`log.console` is off.", Harmless));
            }
            ["log", "dir"] | ["log", "file", _, ..]
                if log.file.is_none() && log.category_files.is_empty() =>
            {
                return Some(("The node has no log file.", Harmless));
            }
            ["log", output, "formatter", kind @ ("json" | "plaintext"), _] => (
                !value.is_empty() && self.logs_json(output) != (kind == "json"),
                "The output has the other `formatter`.",
            ),
            _ => return None,
        };
        is_inactive.then_some((why, NoEffect))
    }

    fn logs_json(&self, output: &str) -> bool {
        let format = match output {
            "console" => self.log.console_format,
            "file" => self.log.file_format,
            "exchange" => self.log.exchange.format,
            _ => self.log.syslog.format,
        };
        format == crate::LogFormat::Json
    }

    /// Whether any listener for clients or for HTTP has TLS.
    pub(crate) fn has_tls_listener(&self) -> bool {
        let has_tls = |service| !self.protocols.addresses(service)[1].is_empty();
        !self.net.tls_listeners.is_empty()
            || self
                .management
                .tls_port
                .or(self.prometheus.tls_port)
                .is_some()
            || Protocol::OPTIONAL.into_iter().any(has_tls)
    }

    /// One line for each HTTP port that RabbitMQ opens with these keys, and that stays closed.
    pub(crate) fn closed_port_warnings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (family, http, port) in [
            ("management", &self.management, 15672),
            ("prometheus", &self.prometheus, 15692),
        ] {
            let (own, old) = (format!("{family}.tcp"), format!("{family}.listener.ssl"));
            let given = || self.given.iter().zip(&self.origins);
            let is_chosen = given().any(|((key, value), _)| {
                key.starts_with(&own) && value == "none" || *key == old && value == "true"
            });
            let first = given().find(|((key, _), _)| key.starts_with(&own));
            if let Some(((key, _), origin)) = first.filter(|_| http.port.is_none() && !is_chosen) {
                lines.push(format!(
                    "{origin}: `{key}` does not open the port without TLS beside \
                     `{family}.ssl.port`, as it does in RabbitMQ. Set `{own}.port = {port}` if \
                     clients need that port"
                ));
            }
        }
        lines
    }
}
