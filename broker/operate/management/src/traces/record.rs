//! Trace record formats: one JSON line, or several lines of readable text.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_amqp_codec::FieldTable;
use leveret_topology::arguments_to_json;
use serde_json::{Value, json};

use crate::trace_request::Format;

impl Format {
    /// The record of a message that the firehose published with this key and these headers.
    pub fn record(self, now: &str, key: &str, headers: &FieldTable, body: &[u8]) -> String {
        let headers = arguments_to_json(headers);
        let of = |name: &str| headers.get(name).unwrap_or(&Value::Null);
        let queue = key.strip_prefix("deliver.");
        let kind = if queue.is_some() {
            "received"
        } else {
            "published"
        };
        match self {
            Format::Json => {
                // RabbitMQ writes "none" for fields that do not apply.
                let routed = if queue.is_some() {
                    &json!("none")
                } else {
                    of("routed_queues")
                };
                let record = json!({
                    "timestamp": now, "type": kind, "node": of("node"), "connection": of("connection"), "vhost": of("vhost"),
                    "user": of("user"), "channel": of("channel"), "exchange": of("exchange_name"),
                    "queue": queue.unwrap_or("none"), "routed_queues": routed, "routing_keys": of("routing_keys"),
                    "properties": of("properties"), "payload": STANDARD.encode(body),
                });
                format!("{record}\n")
            }
            Format::Text => {
                let mut out = format!("\n{}\n{now}: Message {kind}\n\n", "=".repeat(80));
                let mut line = |label: &str, value: &Value| {
                    let plain = value.as_str().map(str::to_owned);
                    // Writing to a string succeeds.
                    let _ = writeln!(
                        out,
                        "{label:<14}{}",
                        plain.unwrap_or_else(|| value.to_string())
                    );
                };
                line("Node:", of("node"));
                line("Connection:", of("connection"));
                line("Virtual host:", of("vhost"));
                line("User:", of("user"));
                line("Channel:", of("channel"));
                line("Exchange:", of("exchange_name"));
                line("Routing keys:", of("routing_keys"));
                match queue {
                    Some(queue) => line("Queue:", &json!(queue)),
                    None => line("Routed queues: ", of("routed_queues")),
                }
                line("Properties:", of("properties"));
                let _ = write!(out, "Payload: \n{}\n", String::from_utf8_lossy(body));
                out
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::FieldValue;

    use super::*;

    fn headers() -> FieldTable {
        let mut headers = FieldTable::new();
        headers.insert("exchange_name", "x");
        headers.insert("channel", FieldValue::Int(1));
        headers.insert("routed_queues", vec![FieldValue::from("q")]);
        headers
    }

    #[test]
    fn json_record_is_one_line() {
        let line = Format::Json.record("now", "publish.x", &headers(), b"\xff\n");
        assert!(line.ends_with('\n') && line.matches('\n').count() == 1);
        let record: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(
            (&record["type"], &record["queue"]),
            (&json!("published"), &json!("none"))
        );
        assert_eq!(
            (&record["routed_queues"], &record["payload"]),
            (&json!(["q"]), &json!("/wo="))
        );
        let line = Format::Json.record("now", "deliver.a.b", &headers(), b"");
        let record: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(
            (&record["type"], &record["queue"]),
            (&json!("received"), &json!("a.b"))
        );
        assert_eq!(record["routed_queues"], "none");
    }

    #[test]
    fn text_record_has_labelled_lines() {
        let text = Format::Text.record("now", "publish.x", &headers(), b"hello");
        for part in [
            "now: Message published\n",
            "\nChannel:      1\n",
            "\nExchange:     x\n",
            "\nRouted queues: [\"q\"]\n",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert!(text.ends_with("\nPayload: \nhello\n"));
    }
}
