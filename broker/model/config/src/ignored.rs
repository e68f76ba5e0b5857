//! Settings that a node does not follow, and with which it still starts.

use crate::reader::Key;

/// What it means for the node that a setting is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consequence {
    /// The operator loses nothing: the setting tunes Erlang, or says what the node does anyway.
    Harmless,
    /// The setting does not do what it says. `config check` warns about it.
    NoEffect,
    /// A client, a firewall or a name lookup can notice that. Loading warns about it.
    Visible,
    /// Like `NoEffect`, for an unknown key or an unreadable value. Loading warns about these.
    NotUnderstood,
    /// The value is invalid.
    Invalid(Fallback),
}

impl Consequence {
    /// `Harmless` if `value` makes RabbitMQ behave as Leveret does without the setting `key`.
    pub(crate) fn with_value(self, key: &str, value: &str) -> Consequence {
        let has = |words: &[&str]| words.iter().any(|word| key.contains(word));
        let is_as_here = match value {
            _ if self != Self::Visible => false,
            "true" | "on" => has(&["deprecated_features.permit", "amqp1_0.convert_"]),
            "false" | "off" => has(&["reverse_dns_lookups", "prefer_ipv6"]),
            "25672" => has(&["distribution.listener.port_range", "inet_dist_listen_m"]),
            _ => matches!(
                value,
                "rabbit_mqtt_retained_msg_store_dets" | "rabbit_mqtt_retained_msg_store_ets"
            ),
        };
        if is_as_here { Self::Harmless } else { self }
    }
}

/// What a node does instead of following an invalid value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// The key's protocol does not listen.
    PortsClosed,
    /// Clients need credentials.
    NoAnonymous,
    /// No line goes to syslog, because a default could send it to another host or without TLS.
    NoSyslog,
    /// No log file is rotated, because the default count would delete its lines.
    NoRotation,
    /// The key has its default.
    DefaultApplies,
}

impl Fallback {
    /// The fallback for `key`, or `None` if an invalid value stops the start. Earlier releases
    /// started with any value of these keys.
    pub(crate) fn of(key: &Key) -> Option<Fallback> {
        match Vec::from_iter(key.words().iter().map(String::as_str))[..] {
            [
                "mqtt",
                "message_interceptors",
                "incoming",
                "set_client_id_annotation",
                "enabled",
            ] => Some(Self::DefaultApplies),
            [
                "mqtt" | "stomp" | "stream" | "web_amqp" | "web_mqtt" | "web_stomp",
                ..,
            ] => Some(Self::PortsClosed),
            ["anonymous_login_pass" | "amqp1_0", ..] => Some(Self::NoAnonymous),
            [
                "log",
                "syslog",
                "host" | "ip" | "port" | "transport" | "ssl_options",
                ..,
            ] => Some(Self::NoSyslog),
            ["log", _, "rotation", "count"] => Some(Self::NoRotation),
            [
                "default_consumer_prefetch"
                | "deprecated_features"
                | "link_max_per_session"
                | "max_incoming_window"
                | "max_link_credit"
                | "session_max_per_connection",
                ..,
            ]
            | ["log", "syslog" | "exchange" | "journald", ..]
            | ["log", _, "formatter", _, ..]
            | ["log", _, "rotation" | "file", ..]
            | ["event_exchange", "protocol"]
            | ["management", "cors", ..]
            | ["management", "disable_stats" | "enable_queue_totals"]
            | ["message_interceptors", "outgoing", "timestamp", "enabled"]
            | ["shovel", "topology", "predeclared"]
            | [
                "quorum_queue",
                "initial_cluster_size" | "property_equivalence",
                ..,
            ] => Some(Self::DefaultApplies),
            _ => None,
        }
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::PortsClosed => {
                "The ports of this protocol stay closed until the setting is corrected."
            }
            Self::NoAnonymous => "Anonymous logins are refused until the setting is corrected.",
            Self::NoSyslog => "Nothing is sent to syslog until the setting is corrected.",
            Self::NoRotation => "No log file is rotated until the setting is corrected.",
            Self::DefaultApplies => "The default applies until the setting is corrected.",
        }
    }

    /// The settings that have caused this fallback.
    pub(crate) fn causes(self, ignored: &[Ignored]) -> impl Iterator<Item = &Ignored> {
        ignored
            .iter()
            .filter(move |setting| setting.consequence == Consequence::Invalid(self))
    }
}

/// A setting that the node does not follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ignored {
    /// The key as it was written.
    pub key: String,
    /// Where it was written, as `file:line` or `--set`.
    pub origin: String,
    /// One line for the operator.
    pub why: &'static str,
    /// The meaning for the node.
    pub consequence: Consequence,
}

impl Ignored {
    /// The line that tells the operator.
    pub fn warning(&self) -> String {
        format!(
            "{}: `{}` has no effect. {}",
            self.origin, self.key, self.why
        )
    }
}
