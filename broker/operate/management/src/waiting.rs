//! The API's representation of fetched and peeked messages.

use leveret_amqp_codec::BasicProperties;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::json;

/// Options for peeking at ready messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peek {
    /// The number of messages to skip.
    pub skip: u64,
    /// The maximum number of messages.
    pub count: usize,
    /// The maximum bytes of each body.
    pub truncate: usize,
    /// Whether UTF-8 bodies are shown as text rather than base64.
    pub auto: bool,
}

/// A message.
#[derive(Debug, Clone, Copy)]
pub struct Shown<'a> {
    /// The exchange that it was published to.
    pub exchange: &'a [u8],
    /// Its routing key.
    pub routing_key: &'a [u8],
    /// Its properties.
    pub properties: &'a BasicProperties,
    /// Its body.
    pub body: &'a [u8],
    /// It was delivered before.
    pub redelivered: bool,
    /// The number of ready messages after this one.
    pub remaining: u64,
}

impl Shown<'_> {
    /// The message as RabbitMQ's API writes it.
    pub fn value(&self, truncate: usize, auto: bool) -> Value {
        let body = self.body.get(..truncate).unwrap_or(self.body);
        let (payload, encoding) = json::payload_value(body, auto);
        json!({
            "payload_bytes": self.body.len(), "redelivered": self.redelivered,
            "exchange": String::from_utf8_lossy(self.exchange),
            "routing_key": String::from_utf8_lossy(self.routing_key),
            "message_count": self.remaining, "properties": json::properties_value(self.properties),
            "payload": payload, "payload_encoding": encoding,
        })
    }
}
