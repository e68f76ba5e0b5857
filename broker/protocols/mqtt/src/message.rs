//! Converts between a PUBLISH and the properties of a stored message, which are those of
//! AMQP 0-9-1.

use std::borrow::Cow;

use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue, PropertiesRef, ShortStr};
use leveret_amqp10_codec::SENT_TIME;
use leveret_amqp10_codec::message::ENCODED_TYPE;
use leveret_amqp10_codec::name::unescape;

use crate::failure::{Failure, Reason, ensure};
use crate::packet::Publish;
use crate::packet::properties::{self as ids, Properties, Value};
use crate::packet::wire::as_text;
use crate::topic::Mapping;

const OWN_PREFIX: &[u8] = b"x-mqtt-";
const QOS: &[u8] = b"x-mqtt-publish-qos";
const RETAIN: &[u8] = b"x-mqtt-retain";
const IS_UTF8: &[u8] = b"x-mqtt-utf8";
/// The whole of a routing key that is too long for a queue.
const LONG_KEY: &[u8] = b"x-mqtt-routing-key";
/// The publisher, if it has a subscription with No Local.
const CLIENT_ID: &[u8] = b"x-mqtt-client-id";
/// The binding key of the new subscription for which a retained message was enqueued.
const RETAINED_FOR: &[u8] = b"x-mqtt-retained-for";
/// The forwarded properties as they came, if the other headers cannot express them.
const VERBATIM: &[u8] = b"x-mqtt-properties";
/// The publisher, if the node annotates messages with it.
const CLIENT_ID_ANNOTATION: &[u8] = b"x-opt-mqtt-client-id";
const REPLY_TO_TOPIC: &[u8] = b"x-reply-to-topic";
const CORRELATION_ID: &[u8] = b"x-correlation-id";
/// The content type of a payload that consists of AMQP 1.0's value or sequence sections.
const ENCODED_CONTENT_TYPE: &str = "message/vnd.rabbitmq.amqp";

const KEY_BYTES_MAX: usize = 255;
/// Limit on the stored properties, which must fit in one AMQP frame of the default size.
const PROPERTIES_BYTES_MAX: usize = 120 << 10;
/// Limit on the user properties that become headers.
const HEADERS_MAX: usize = 256;
/// The longest `expiration` that a queue takes: ten years.
const EXPIRY_S_MAX: u32 = 315_360_000;

pub(crate) fn ttl_ms(publish: &Publish<'_>) -> Option<u64> {
    let seconds = publish.properties.number(ids::MESSAGE_EXPIRY)?;
    Some(u64::from(seconds.min(EXPIRY_S_MAX)) * 1000)
}

fn is_reserved(name: &[u8]) -> bool {
    name.starts_with(OWN_PREFIX) || [REPLY_TO_TOPIC, CORRELATION_ID, b"CC", b"BCC"].contains(&name)
}

/// Whether an interceptor sets this header. MQTT has no annotations, so subscribers do not get it.
fn is_annotation(name: &[u8]) -> bool {
    name == CLIENT_ID_ANNOTATION || name == SENT_TIME.as_bytes()
}

fn check_size(bytes: usize) -> Result<(), Failure> {
    ensure(
        bytes <= PROPERTIES_BYTES_MAX,
        Reason::PacketTooLarge,
        "the topic and properties exceed 120 KiB",
    )
}

/// The stored properties of a message with the routing key `key`. A will has no `now_ms`.
#[inline]
pub(crate) fn encode(
    publish: &Publish<'_>,
    key: &[u8],
    client_id: Option<&str>,
    mapping: Mapping,
    now_ms: impl FnOnce() -> Option<u64>,
) -> Result<Cow<'static, [u8]>, Failure> {
    let is_plain = !publish.retain
        && key.len() <= KEY_BYTES_MAX
        && client_id.is_none()
        && publish
            .properties
            .iter()
            .all(|(id, _)| id == ids::TOPIC_ALIAS);
    match publish.qos {
        // Only the delivery mode.
        0 if is_plain => Ok(Cow::Borrowed(&[0x10, 0, 1])),
        1 if is_plain => Ok(Cow::Borrowed(&[0x10, 0, 2])),
        _ => encode_all(publish, key, client_id, mapping, now_ms()).map(Cow::Owned),
    }
}

fn encode_all(
    publish: &Publish<'_>,
    key: &[u8],
    client_id: Option<&str>,
    mapping: Mapping,
    now_ms: Option<u64>,
) -> Result<Vec<u8>, Failure> {
    check_size(publish.properties.bytes())?;
    let short = |text: &str| ShortStr::new(text.as_bytes()).ok();
    let mut stored = BasicProperties {
        delivery_mode: Some(1 + publish.qos.min(1)),
        expiration: ttl_ms(publish).and_then(|ms| short(&ms.to_string())),
        // As in RabbitMQ, this lets a consumer of another protocol compute the remaining time.
        timestamp: ttl_ms(publish).and(now_ms).map(|ms| ms / 1000),
        ..BasicProperties::default()
    };
    let (mut headers, mut is_exact) = (FieldTable::new(), true);
    for property in publish.properties.iter() {
        match property {
            (ids::PAYLOAD_FORMAT, Value::Number(format)) => headers.insert(IS_UTF8, format == 1),
            (ids::RESPONSE_TOPIC, Value::Text(name)) => {
                headers.insert(REPLY_TO_TOPIC, mapping.key(name))
            }
            (ids::CONTENT_TYPE, Value::Text(text)) => {
                stored.content_type = short(text);
                is_exact &= stored.content_type.is_some();
            }
            (ids::CORRELATION_DATA, Value::Binary(data)) => match as_text(data).and_then(short) {
                None => headers.insert(CORRELATION_ID, FieldValue::LongStr(data.to_vec())),
                text => stored.correlation_id = text,
            },
            (_, Value::Pair(name, value)) => {
                is_exact &= !is_annotation(name.as_bytes());
                let fits = name.len() <= KEY_BYTES_MAX && headers.len() < HEADERS_MAX;
                if fits && !is_reserved(name.as_bytes()) && !headers.contains(name) {
                    headers.insert(name, value)
                } else {
                    is_exact = false
                }
            }
            _ => {}
        }
    }
    if !is_exact {
        let mut verbatim = Vec::new();
        for (id, value) in publish
            .properties
            .iter()
            .filter(|(id, _)| ids::FORWARDED >> id & 1 == 1)
        {
            ids::put(&mut verbatim, id, value);
        }
        headers.insert(VERBATIM, FieldValue::Binary(verbatim));
    }
    let own = [
        (publish.qos == 2).then_some((QOS, FieldValue::Byte(2))),
        publish.retain.then_some((RETAIN, FieldValue::Bool(true))),
        (key.len() > KEY_BYTES_MAX).then(|| (LONG_KEY, FieldValue::LongStr(key.to_vec()))),
        client_id.map(|id| (CLIENT_ID, id.into())),
    ];
    for (name, value) in own.into_iter().flatten() {
        headers.insert(name, value);
    }
    stored.headers = (!headers.is_empty()).then_some(headers);
    let encoded = stored.to_bytes();
    check_size(encoded.len()).map(|()| encoded)
}

/// Adds the `message-id` by which queues recognise a resend.
pub(crate) fn with_token(properties: &[u8], token: u64) -> Vec<u8> {
    let id = format!("mqtt-{token:016x}").into_bytes();
    PropertiesEdit::new(properties)
        .set(Property::MessageId, id)
        .to_bytes()
}

/// Adds the publisher's client id. It replaces a user property of the same name.
pub(crate) fn with_client_id(properties: &[u8], client_id: &str) -> Result<Vec<u8>, Failure> {
    let annotated = with_header(properties, CLIENT_ID_ANNOTATION, client_id);
    check_size(annotated.len()).map(|()| annotated)
}

/// Marks the copy of a retained message for the subscription with this binding key.
pub(crate) fn retained_for(properties: &[u8], binding: &str) -> Vec<u8> {
    with_header(properties, RETAINED_FOR, binding)
}

fn with_header(properties: &[u8], name: &[u8], value: &str) -> Vec<u8> {
    let mut headers = PropertiesRef::new(properties)
        .decode_headers()
        .unwrap_or_default();
    headers.insert(name, value);
    PropertiesEdit::new(properties).headers(&headers).to_bytes()
}

/// The parts of a stored message that decide how it is delivered. Any protocol may have written
/// its headers.
#[derive(Debug, Default)]
pub(crate) struct Envelope<'a> {
    pub key: &'a [u8],
    pub qos: u8,
    pub retain: bool,
    pub client_id: Option<&'a [u8]>,
    pub retained_for: Option<&'a [u8]>,
}

impl<'a> Envelope<'a> {
    #[inline]
    pub fn of(key: &'a [u8], properties: &'a [u8]) -> Envelope<'a> {
        let properties = PropertiesRef::new(properties);
        let mut envelope = Envelope {
            key,
            qos: properties.is_persistent().into(),
            ..Envelope::default()
        };
        // Permissions were checked for the stored key, so a header may only complete a cut one.
        let completes = |long: &&[u8]| {
            key.len() > KEY_BYTES_MAX - 4 && long.starts_with(key) && as_text(long).is_some()
        };
        for field in properties.headers().iter().flat_map(|all| all.iter()) {
            match field.name {
                QOS if envelope.qos == 1 && field.raw.last() == Some(&2) => envelope.qos = 2,
                RETAIN => envelope.retain = field.raw == [1],
                LONG_KEY => envelope.key = field.as_longstr().filter(completes).unwrap_or(key),
                CLIENT_ID => envelope.client_id = field.as_longstr(),
                RETAINED_FOR => envelope.retained_for = field.as_longstr(),
                _ => {}
            }
        }
        envelope
    }
}

/// The routing key of an AMQP 1.0 reply address, if that address has MQTT's exchange.
fn response_key<'a>(properties: PropertiesRef<'a>, exchange: &str) -> Option<Cow<'a, str>> {
    let address = as_text(properties.reply_to()?)?;
    let (named, key) = address.strip_prefix("/exchanges/")?.split_once('/')?;
    let is_topic = |key: &Cow<'_, str>| as_text(key.as_bytes()).is_some_and(crate::topic::is_topic);
    let is_own = unescape(named)? == exchange;
    unescape(key).filter(|key| is_own && is_topic(key))
}

/// Appends the version 5 properties of a stored message, except its expiry.
pub(crate) fn put_forwarded(
    out: &mut Vec<u8>,
    properties: &[u8],
    mapping: Mapping,
    exchange: &str,
) {
    let properties = PropertiesRef::new(properties);
    let headers = properties.headers();
    let header = |name| Some(headers?.get(name)?.raw);
    if let Some(verbatim) =
        header(VERBATIM).filter(|it| Properties::validate(it, ids::FORWARDED).is_ok())
    {
        return out.extend_from_slice(verbatim);
    }
    if let Some(&[is_utf8 @ ..=1]) = header(IS_UTF8) {
        ids::put(out, ids::PAYLOAD_FORMAT, Value::Number(is_utf8.into()));
    }
    let encoded = (properties.kind() == Some(ENCODED_TYPE)).then_some(ENCODED_CONTENT_TYPE);
    if let Some(text) = encoded.or_else(|| as_text(properties.content_type()?)) {
        ids::put(out, ids::CONTENT_TYPE, Value::Text(text));
    }
    let response = header(REPLY_TO_TOPIC).and_then(as_text).map(Cow::Borrowed);
    if let Some(key) = response.or_else(|| response_key(properties, exchange)) {
        let mut name = Vec::new();
        mapping.put_topic(&mut name, key.as_bytes());
        ids::put(out, ids::RESPONSE_TOPIC, Value::Binary(&name));
    }
    let correlation = properties
        .correlation_id()
        .or_else(|| header(CORRELATION_ID));
    if let Some(data) = correlation.filter(|it| it.len() <= usize::from(u16::MAX)) {
        ids::put(out, ids::CORRELATION_DATA, Value::Binary(data));
    }
    for field in headers
        .iter()
        .flat_map(|all| all.iter())
        .filter(|it| !is_reserved(it.name) && !is_annotation(it.name))
    {
        let text = match field.as_longstr() {
            Some(bytes) => as_text(bytes).map(Cow::Borrowed),
            None => field.value().ok().and_then(scalar_text).map(Cow::Owned),
        };
        if let (Some(name), Some(text)) = (as_text(field.name), text) {
            ids::put(out, ids::USER_PROPERTY, Value::Pair(name, &text));
        }
    }
}

fn scalar_text(value: FieldValue) -> Option<String> {
    match value {
        FieldValue::Void => Some(String::new()),
        FieldValue::Bool(flag) => Some(flag.to_string()),
        FieldValue::Float(number) => Some(number.to_string()),
        FieldValue::Double(number) => Some(number.to_string()),
        FieldValue::Timestamp(seconds) => Some(seconds.to_string()),
        other => other.as_integer().map(|number| number.to_string()),
    }
}
