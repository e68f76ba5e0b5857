//! Renders a message for a reader: JSON indented, and an oslo.messaging envelope unwrapped.

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::Property;
use leveret_lines::{self as lines, PROPERTY_NAMES, property_number};
use leveret_topology::{QueueInfo, QueueType, arguments_to_json};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::queues::search::{Death, Found};

/// A longer body is not parsed as JSON.
pub(super) const PARSED_BYTES_MAX: u32 = 1 << 20;
/// The limit on each field of [`Oslo`]. A reply has them even if it truncates the body.
const OSLO_CHARS_MAX: usize = 255;

#[derive(Deserialize)]
struct Envelope {
    #[serde(rename = "oslo.message")]
    message: String,
}

/// The fields that identify a call, a reply or a notification of oslo.messaging.
#[derive(Serialize, Deserialize)]
struct Oslo {
    method: Option<String>,
    event_type: Option<String>,
    #[serde(rename(deserialize = "_context_request_id"))]
    request_id: Option<String>,
    #[serde(rename(deserialize = "_msg_id"))]
    msg_id: Option<String>,
    #[serde(rename(deserialize = "_reply_q"))]
    reply_queue: Option<String>,
}

pub(super) fn message(queue: &QueueInfo, found: &Found, truncate: u32) -> Value {
    let content = &found.content;
    let is_truncated = found.size > truncate;
    let mut body = &content.body[..content.body.len().min(truncate as usize)];
    if let Err(error) = std::str::from_utf8(body)
        && is_truncated
        && error.error_len().is_none()
    {
        // The cut is inside a character.
        body = &body[..error.valid_up_to()];
    }
    let (payload, encoding) = lines::payload(body);
    let mut shown = json!({
        "id": found.seq.to_string(), "state": found.state, "redelivered": found.redelivered,
        "enqueued_at": found.enqueued_at, "age_ms": found.age_ms,
        "exchange": String::from_utf8_lossy(&content.exchange),
        "routing_key": String::from_utf8_lossy(&content.routing_key),
        "properties": properties(&content.properties), "payload": payload,
        "payload_encoding": encoding, "payload_bytes": found.size, "truncated": is_truncated,
    });
    if let Some(cause) = &found.stuck {
        shown["stuck"] = cause.as_str().into();
    }
    if let Some(due_at) = found.due_at {
        shown["due_at"] = due_at.into();
    }
    if queue.kind == QueueType::Stream {
        shown["offset"] = found.seq.saturating_sub(1).into();
    }
    if let Some(death) = Death::of(&content.properties) {
        let text = |name| death.text(name).map(String::from_utf8_lossy);
        shown["death"] =
            json!({"queue": text("queue"), "reason": text("reason"), "count": death.count()});
    }
    let text = std::str::from_utf8(&content.body)
        .ok()
        .filter(|_| found.size <= PARSED_BYTES_MAX);
    let envelope = text
        .filter(|it| it.trim_start().starts_with('{'))
        .and_then(|it| serde_json::from_str::<Envelope>(it).ok());
    let inner = envelope.as_ref().map(|it| &*it.message);
    if let Some(oslo) = inner.and_then(|it| serde_json::from_str::<Oslo>(it).ok()) {
        shown["oslo"] = json!(oslo);
        for (_, field) in shown["oslo"].as_object_mut().into_iter().flatten() {
            if let Value::String(text) = field {
                *text = text.chars().take(OSLO_CHARS_MAX).collect();
            }
        }
    }
    if let Some(formatted) = inner.or(text).filter(|_| !is_truncated).and_then(indented) {
        shown["formatted"] = formatted.into();
    }
    shown
}

fn properties(raw: &[u8]) -> Map<String, Value> {
    let all = PropertiesRef::new(raw);
    let show = |(property, raw): (Property, &[u8])| {
        let value = match property_number(property, raw) {
            Some(number) => number.into(),
            None if property == Property::Headers => {
                arguments_to_json(&all.decode_headers().unwrap_or_default())
            }
            None => String::from_utf8_lossy(raw).into(),
        };
        (PROPERTY_NAMES[property as usize].to_owned(), value)
    };
    all.iter().map(show).collect()
}

/// Indents a JSON object or array. Unlike a parser, it keeps the order of keys and the digits of
/// numbers. Returns `None` for other text, and if deep nesting would multiply the size.
fn indented(json: &str) -> Option<String> {
    if !json.trim_start().starts_with(['{', '['])
        || serde_json::from_str::<IgnoredAny>(json).is_err()
    {
        return None;
    }
    let (mut out, mut depth, mut last) = (String::new(), 0_usize, ' ');
    for (c, is_quoted) in lines::with_quoting(json) {
        if !is_quoted && c.is_whitespace() {
            continue;
        }
        let token = if is_quoted { '"' } else { c };
        let (opened, closes) = (matches!(last, '{' | '['), matches!(token, '}' | ']'));
        depth = (depth + usize::from(opened)).saturating_sub(closes.into());
        if opened != closes || last == ',' {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", depth));
        } else if last == ':' {
            out.push(' ');
        }
        out.push(c);
        last = token;
        if out.len() > 8 * json.len() + 1024 {
            return None;
        }
    }
    Some(out)
}
