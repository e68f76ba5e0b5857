//! The forms in which RabbitMQ's tools show the protocol of a connection.

use std::borrow::Cow;

use serde_json::{Value, json};

/// A protocol with its version as the HTTP API shows it, such as `Web MQTT 3-1-1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolName(pub &'static str);

impl Default for ProtocolName {
    fn default() -> Self {
        Self::AMQP_0_9_1
    }
}

impl ProtocolName {
    /// AMQP 0-9-1.
    pub const AMQP_0_9_1: Self = Self("AMQP 0-9-1");

    /// The name in the HTTP API. RabbitMQ writes only STOMP's version with a dot.
    pub fn listed(self) -> Cow<'static, str> {
        match self.label() {
            "stomp" => self.0.replace('-', ".").into(),
            _ => self.0.into(),
        }
    }

    /// The Erlang term of the CLI and of events, and the CLI's JSON.
    pub fn term(self) -> (String, Value) {
        term(self.0)
    }

    /// The label of message counters.
    pub fn label(self) -> &'static str {
        label(self.0)
    }

    /// The label of login counters, which has no version for MQTT.
    pub fn family(self) -> &'static str {
        family(self.0)
    }
}

fn parts(protocol: &str) -> (&str, &str) {
    protocol.rsplit_once(' ').unwrap_or((protocol, ""))
}

pub(crate) fn term(protocol: &str) -> (String, Value) {
    let (name, version) = parts(protocol);
    let numbers: Vec<u8> = version.split(['-', '.']).flat_map(str::parse).collect();
    let version = format!("{{{}}}", version.replace(['-', '.'], ","));
    match name {
        "stream" => (name.to_owned(), json!(name)),
        "AMQP" => (version, json!(numbers)),
        _ => (format!("{{'{name}',{version}}}"), json!([name, numbers])),
    }
}

fn label(protocol: &str) -> &'static str {
    match parts(protocol.trim_start_matches("Web ")) {
        ("AMQP", "1-0") => "amqp10",
        ("MQTT", "3-1") => "mqtt310",
        ("MQTT", "5-0") => "mqtt50",
        ("MQTT", _) => "mqtt311",
        ("STOMP", _) => "stomp",
        ("stream", _) => "stream",
        _ => "amqp091",
    }
}

pub(crate) fn family(protocol: &str) -> &'static str {
    match label(protocol) {
        label if label.starts_with("mqtt") => "mqtt",
        label => label,
    }
}
