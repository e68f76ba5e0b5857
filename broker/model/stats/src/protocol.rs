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

    fn parts(self) -> (&'static str, &'static str) {
        self.0.rsplit_once(' ').unwrap_or((self.0, ""))
    }

    /// The name in the HTTP API. RabbitMQ writes only STOMP's version with a dot.
    pub(crate) fn listed(self) -> Cow<'static, str> {
        match self.label() {
            "stomp" => self.0.replace('-', ".").into(),
            _ => self.0.into(),
        }
    }

    /// The Erlang term of the CLI and of events, and the CLI's JSON.
    pub fn term(self) -> (String, Value) {
        let (name, version) = self.parts();
        let numbers: Vec<u8> = version.split('-').flat_map(str::parse).collect();
        let version = format!("{{{}}}", version.replace('-', ","));
        match name {
            "AMQP" => (version, json!(numbers)),
            _ => (format!("{{'{name}',{version}}}"), json!([name, numbers])),
        }
    }

    /// The label of message counters.
    pub fn label(self) -> &'static str {
        match Self(self.0.trim_start_matches("Web ")).parts() {
            ("AMQP", "1-0") => "amqp10",
            ("MQTT", "3-1") => "mqtt310",
            ("MQTT", "5-0") => "mqtt50",
            ("MQTT", _) => "mqtt311",
            ("STOMP", _) => "stomp",
            _ => "amqp091",
        }
    }

    /// The label of login counters, which has no version for MQTT.
    pub fn family(self) -> &'static str {
        match self.label() {
            label if label.starts_with("mqtt") => "mqtt",
            label => label,
        }
    }
}
