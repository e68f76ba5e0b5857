//! The JSON of a [`ConnectionProfile`]: the client's properties, and two more with reserved names.
//!
//! The encoder always overwrites or removes those two, so a client cannot set them.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::ConnectionProfile;
use crate::{ConnectionDetails, ProtocolName};

/// Absent for AMQP 0-9-1.
const PROTOCOL: &str = "x-leveret-protocol";
/// Absent if the details are empty.
const DETAILS: &str = "x-leveret-details";

fn put(encoded: &mut Value, name: &str, value: Option<Value>) {
    if let Some(properties) = encoded.as_object_mut() {
        match value {
            Some(value) => properties.insert(name.to_owned(), value),
            None => properties.remove(name),
        };
    }
}

pub(crate) fn put_protocol(encoded: &mut Value, protocol: &str) {
    let is_sent = protocol != ProtocolName::AMQP_0_9_1.0;
    put(encoded, PROTOCOL, is_sent.then(|| protocol.into()));
}

pub(crate) fn put_details(encoded: &mut Value, details: &ConnectionDetails) {
    let is_sent = *details != ConnectionDetails::default();
    put(encoded, DETAILS, is_sent.then(|| json!(details)));
}

pub(crate) fn protocol(encoded: &Value) -> &str {
    encoded[PROTOCOL]
        .as_str()
        .unwrap_or(ProtocolName::AMQP_0_9_1.0)
}

pub(crate) fn details(encoded: &Value) -> ConnectionDetails {
    let details = encoded.get(DETAILS).map(ConnectionDetails::deserialize);
    details.and_then(Result::ok).unwrap_or_default()
}

pub(crate) fn without_reserved(mut properties: Value) -> Value {
    put(&mut properties, PROTOCOL, None);
    put(&mut properties, DETAILS, None);
    properties
}

pub(crate) fn encode(profile: &ConnectionProfile) -> Value {
    let mut encoded = profile.client_properties.clone();
    put_protocol(&mut encoded, &profile.protocol);
    put_details(&mut encoded, &profile.details);
    encoded
}

pub(crate) fn decode(encoded: Value) -> ConnectionProfile {
    ConnectionProfile {
        protocol: protocol(&encoded).to_owned().into(),
        details: details(&encoded),
        client_properties: without_reserved(encoded),
    }
}

impl Serialize for ConnectionProfile {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        encode(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ConnectionProfile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Value::deserialize(deserializer).map(decode)
    }
}
