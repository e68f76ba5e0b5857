//! The bytes of a message. They follow from its id, so a consumer can verify each of them.

use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue};
use leveret_client::amqp::Content;

use super::methods::short;
use super::rules::KEY_HEADERS;
use super::topology::QueueIndex;
use crate::checks::{Message, MessageId};
use crate::random::Random;

/// The size of properties that nearly fill a frame, and exceed it once the broker adds a header.
const LARGE_PROPERTIES_BYTES: usize = (128 << 10) - 64;
const PADDING: &str = "padding";
/// The AMQP 1.0 client sends headers as annotations, which need this prefix to become headers.
const CONTEXT: &str = "x-context";
/// A further key of each `BCC` header. No delivery may contain it.
const SECRET_KEY: &str = "secret.key";

fn body(id: MessageId, bytes: usize) -> Vec<u8> {
    let mut random = Random::new(id as u64);
    let mut pattern = Vec::from_iter((0..8).flat_map(|_| random.draw().to_le_bytes()));
    // With a prime period, a block at the wrong offset does not match.
    pattern.truncate(61);
    let mut body = pattern.repeat(bytes.div_ceil(pattern.len()));
    body.truncate(bytes);
    body
}

fn properties(id: MessageId, message: &Message) -> BasicProperties {
    let mut headers = FieldTable::new();
    headers.insert("x-deduplication-header", id.to_string());
    for (name, key) in KEY_HEADERS.into_iter().zip(message.keys) {
        if let Some(key) = key {
            headers.insert(name, format!("k{key}"));
        }
    }
    if message.context_bytes > 0 {
        headers.insert(CONTEXT, "c".repeat(message.context_bytes));
    }
    if let Some(ms) = message.delay_ms {
        headers.insert("x-delay", ms as i64);
    }
    if let Some((header, key)) = &message.routed_by {
        let secret = (*header == "BCC").then_some(SECRET_KEY);
        let keys = secret.into_iter().chain([key.as_str()]);
        headers.insert(*header, Vec::from_iter(keys.map(FieldValue::from)));
    }
    let mut properties = BasicProperties {
        headers: Some(headers),
        delivery_mode: Some(if message.is_transient { 1 } else { 2 }),
        priority: (message.priority > 0).then_some(message.priority),
        expiration: message.expiration_ms.map(|ms| short(&ms.to_string())),
        message_id: Some(short(&id.to_string())),
        ..Default::default()
    };
    if message.has_large_header {
        let padding = "p".repeat(LARGE_PROPERTIES_BYTES - properties.to_bytes().len());
        properties
            .headers
            .get_or_insert_default()
            .insert(PADDING, padding);
    }
    properties
}

pub(super) fn encode(id: MessageId, message: &Message) -> Content {
    Content {
        properties: properties(id, message).to_bytes(),
        body: body(id, message.body_bytes),
    }
}

/// Like [`encode`] for a later queue of the chain, where the message must not expire, and has
/// only its routing key.
pub(super) fn encode_forwarded(id: MessageId, message: &Message) -> Content {
    let mut properties = BasicProperties {
        expiration: None,
        ..properties(id, message)
    };
    if let Some(((header, _), headers)) =
        (message.routed_by.as_ref()).zip(properties.headers.as_mut())
    {
        headers.remove(*header);
    }
    Content {
        properties: properties.to_bytes(),
        body: body(id, message.body_bytes),
    }
}

/// A message that only tests a route. Consumers discard it.
pub(super) fn probe() -> Content {
    let properties = BasicProperties {
        delivery_mode: Some(2),
        ..Default::default()
    };
    Content {
        properties: properties.to_bytes(),
        body: b"probe".to_vec(),
    }
}

/// An intact message, with the headers that the broker added.
pub(super) struct Decoded {
    pub(super) id: MessageId,
    pub(super) offset: Option<u64>,
    pub(super) deaths: Vec<(QueueIndex, String)>,
}

/// Compares a delivery with the published message. Returns `None` for a probe.
pub(super) fn decode(content: &Content, messages: &[Message]) -> Result<Option<Decoded>, String> {
    let got = BasicProperties::decode(&content.properties).map_err(|error| error.to_string())?;
    if got.message_id.is_none() && content.body == probe().body {
        return Ok(None);
    }
    let id = got
        .message_id
        .as_ref()
        .and_then(|id| id.as_str()?.parse().ok());
    let id: MessageId = id
        .filter(|&id| id < messages.len())
        .ok_or_else(|| format!("no client published the id {:?}", got.message_id))?;
    if content.body != body(id, messages[id].body_bytes) {
        return Err(format!(
            "message {id} has another body, of {} bytes",
            content.body.len()
        ));
    }
    let mut parts = content.properties.windows(SECRET_KEY.len());
    if messages[id].routed_by.is_some() && parts.any(|part| part == SECRET_KEY.as_bytes()) {
        return Err(format!("message {id} shows a key of its header BCC"));
    }
    let sent = properties(id, &messages[id]);
    let (headers, sent_headers) = (
        got.headers.unwrap_or_default(),
        sent.headers.unwrap_or_default(),
    );
    // With RabbitMQ 4's behaviour, a transient message from STOMP has no delivery mode.
    let (mode, priority) = (got.delivery_mode, got.priority);
    if (mode.or(Some(1)), priority) != (sent.delivery_mode, sent.priority) {
        return Err(format!(
            "message {id} has the delivery mode {mode:?} and the priority {priority:?}"
        ));
    }
    let mut checked = [PADDING, CONTEXT, "x-deduplication-header"]
        .into_iter()
        .chain(KEY_HEADERS);
    if let Some(name) = checked.find(|name| headers.get(name) != sent_headers.get(name)) {
        return Err(format!(
            "message {id} has lost or changed the header {name}"
        ));
    }
    let deaths = headers
        .get("x-death")
        .and_then(FieldValue::as_array)
        .unwrap_or_default();
    let offset = headers
        .get("x-stream-offset")
        .and_then(FieldValue::as_integer);
    Ok(Some(Decoded {
        id,
        offset: offset.map(|it| it as u64),
        deaths: deaths.iter().filter_map(death).collect(),
    }))
}

fn death(entry: &FieldValue) -> Option<(QueueIndex, String)> {
    let text = |name| entry.as_table()?.get(name)?.as_text();
    Some((
        text("queue")?.strip_prefix('q')?.parse().ok()?,
        text("reason")?.to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_or_invented_messages_are_detected() {
        let message = Message {
            body_bytes: 500,
            ..Message::default()
        };
        let messages = std::slice::from_ref(&message);
        let mut content = encode(0, &message);
        assert!(matches!(
            decode(&content, messages),
            Ok(Some(Decoded { id: 0, .. }))
        ));
        content.body[499] ^= 1;
        assert!(decode(&content, messages).is_err());
        assert!(decode(&encode(1, &message), messages).is_err());
        let urgent = Message {
            priority: 1,
            ..message.clone()
        };
        assert!(decode(&encode(0, &urgent), messages).is_err());
    }

    #[test]
    fn delivery_that_shows_a_bcc_key_is_detected() {
        let message = Message {
            routed_by: Some(("BCC", "q0".to_owned())),
            ..Message::default()
        };
        let messages = std::slice::from_ref(&message);
        assert!(decode(&encode(0, &message), messages).is_err());
        assert!(decode(&encode_forwarded(0, &message), messages).is_ok());
    }
}
