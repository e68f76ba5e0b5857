//! The forms in which RabbitMQ's tools show the protocol of a connection.

use serde_json::{Value, json};

use crate::{ConnectionDetails, ConnectionReport};

/// The client property in which a [`ConnectionReport`] carries its protocol. The report's fields
/// are fixed, and an older peer shows this one as any other property.
const PROPERTY: &str = "x-leveret-protocol";
/// The same for the connection's details.
const DETAILS: &str = "x-leveret-details";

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

impl ConnectionReport {
    /// Adds the connection's protocol to the report.
    pub fn with_protocol(mut self, protocol: ProtocolName) -> Self {
        if let Some(properties) = self.client_properties.as_object_mut() {
            match protocol {
                ProtocolName::AMQP_0_9_1 => properties.remove(PROPERTY),
                // RabbitMQ writes only STOMP's version with a dot.
                other if other.label() == "stomp" => {
                    properties.insert(PROPERTY.to_owned(), other.0.replace('-', ".").into())
                }
                other => properties.insert(PROPERTY.to_owned(), other.0.into()),
            };
        }
        self
    }

    /// Adds the connection's details to the report.
    pub fn with_details(mut self, details: &ConnectionDetails) -> Self {
        if let Some(properties) = self.client_properties.as_object_mut() {
            match *details == ConnectionDetails::default() {
                true => properties.remove(DETAILS),
                false => properties.insert(DETAILS.to_owned(), json!(details)),
            };
        }
        self
    }

    /// The connection's details.
    pub fn details(&self) -> ConnectionDetails {
        let carried = self.client_properties.get(DETAILS).cloned();
        let details = carried.and_then(|json| serde_json::from_value(json).ok());
        details.unwrap_or_default()
    }

    /// The connection's protocol.
    pub fn protocol(&self) -> &str {
        let carried = self.client_properties.get(PROPERTY).and_then(Value::as_str);
        carried.unwrap_or(ProtocolName::AMQP_0_9_1.0)
    }

    /// The client's own properties.
    pub fn own_properties(&self) -> Value {
        let mut properties = self.client_properties.clone();
        if let Some(fields) = properties.as_object_mut() {
            fields.remove(PROPERTY);
            fields.remove(DETAILS);
        }
        properties
    }
}
