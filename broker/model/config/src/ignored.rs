//! Settings that a node does not follow, and with which it still starts.

/// What it means for the node that a setting is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consequence {
    /// The operator loses nothing: the setting tunes Erlang, or says what the node does anyway.
    Harmless,
    /// The setting does not do what it says. `config check` warns about it.
    NoEffect,
    /// A client, a firewall or a name lookup can notice that. Loading warns about it.
    Visible,
    /// Like `NoEffect`, for an encrypted password of a private key. Loading warns about it.
    Encrypted,
    /// The setting's protocol is off, and no command can open its ports. Loading warns about it.
    ClosesPorts,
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
