//! Converts between headers and the properties and arguments of AMQP 0-9-1.

use std::sync::LazyLock;

use leveret_amqp_codec::properties::{
    DELIVERY_MODE_PERSISTENT, NO_PROPERTIES, PropertiesEdit, Property,
};
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef, ShortStr};
use leveret_topology::setting::{Setting, Tag};

use crate::destination::reply_destination;
use crate::error::{Result, invalid_header, shown};
use crate::frame::{Frame, parse};

/// The headers that are properties with a text value.
const TEXTS: [(&str, Property); 9] = [
    ("content-type", Property::ContentType),
    ("content-encoding", Property::ContentEncoding),
    ("correlation-id", Property::CorrelationId),
    ("reply-to", Property::ReplyTo),
    ("expiration", Property::Expiration),
    ("amqp-message-id", Property::MessageId),
    ("type", Property::Type),
    ("user-id", Property::UserId),
    ("app-id", Property::AppId),
];

/// The headers that a publisher cannot pass to a consumer as its own.
const RESERVED: [&str; 10] = [
    "ack",
    "content-length",
    "destination",
    "message-id",
    "persistent",
    "receipt",
    "redelivered",
    "subscription",
    "transaction",
    "user-id",
];

/// The headers that are queue arguments. A queue stores them in this order: the integers first, and
/// each kind by name.
static QUEUE_ARGUMENTS: LazyLock<Vec<&Setting>> = LazyLock::new(|| {
    let mut rows = Vec::from_iter(Setting::tagged(Tag::Stomp));
    rows.sort_by_key(|row| (!row.is_integer(), row.argument));
    rows
});

fn is_reserved(name: &[u8]) -> bool {
    RESERVED.iter().any(|it| it.as_bytes() == name)
}

fn text_property(name: &[u8]) -> Option<Property> {
    TEXTS
        .iter()
        .find(|it| it.0.as_bytes() == name)
        .map(|it| it.1)
}

/// The encoded properties of a SEND frame. `reply_to` replaces that header.
pub(crate) fn properties(
    frame: &Frame,
    reply_to: Option<&[u8]>,
    has_raw_delivery_mode: bool,
) -> Result<Vec<u8>> {
    let (mut edit, mut own) = (PropertiesEdit::new(&NO_PROPERTIES), Vec::new());
    for (name, value) in frame.headers() {
        let too_long = || invalid_header(&shown(name), "at most 255 bytes long");
        if let Some(property) = text_property(name) {
            let value = reply_to
                .filter(|_| property == Property::ReplyTo)
                .unwrap_or(value);
            if value.len() > ShortStr::LEN_MAX {
                return Err(too_long());
            }
            edit = edit.set(property, value);
        } else if name == b"priority"
            && let Some(priority) = parse::<u8>(value)
        {
            edit = edit.set(Property::Priority, vec![priority]);
        } else if name == b"timestamp"
            && let Some(time) = parse::<u64>(value)
        {
            edit = edit.set(Property::Timestamp, time.to_be_bytes().to_vec());
        } else if !is_reserved(name) {
            let name = ShortStr::new(name).map_err(|_| too_long())?;
            own.push((name, FieldValue::LongStr(value.to_vec())));
        }
    }
    if frame.flag("persistent") == Some(true) {
        edit = edit.delivery_mode(DELIVERY_MODE_PERSISTENT);
    } else if !has_raw_delivery_mode && frame.get("persistent").is_some() {
        edit = edit.delivery_mode(1);
    }
    if !own.is_empty() {
        edit = edit.headers(&own.into());
    }
    Ok(edit.to_bytes())
}

/// Calls `put` with each header of a delivered message. Tables and arrays are left out.
pub(crate) fn of_properties(
    properties: &[u8],
    has_raw_delivery_mode: bool,
    mut put: impl FnMut(&[u8], &[u8]),
) {
    let properties = PropertiesRef::new(properties);
    for (name, property) in TEXTS {
        match (property, properties.get(property)) {
            (_, None) => {}
            (Property::ReplyTo, Some(value)) => put(name.as_bytes(), &reply_destination(value)),
            (_, Some(value)) => put(name.as_bytes(), value),
        }
    }
    if properties.is_persistent() {
        put(b"persistent", b"true");
    } else if has_raw_delivery_mode && let Some(mode) = properties.delivery_mode() {
        put(b"persistent", mode.to_string().as_bytes());
    }
    if let Some(priority) = properties.priority() {
        put(b"priority", priority.to_string().as_bytes());
    }
    if let Some(time) = properties.timestamp() {
        put(b"timestamp", time.to_string().as_bytes());
    }
    for (name, value) in properties.decode_headers().unwrap_or_default() {
        let name = name.as_bytes();
        let is_taken =
            is_reserved(name) || text_property(name).is_some_and(|it| properties.has(it));
        let text = match value {
            _ if is_taken => None,
            FieldValue::LongStr(bytes) => String::from_utf8(bytes).ok(),
            FieldValue::Bool(flag) => Some(flag.to_string()),
            FieldValue::Float(number) => Some(number.to_string()),
            FieldValue::Double(number) => Some(number.to_string()),
            FieldValue::Timestamp(time) => Some(time.to_string()),
            other => other.as_integer().map(|number| number.to_string()),
        };
        if let Some(text) = text {
            put(name, text.as_bytes());
        }
    }
}

pub(crate) fn queue_arguments(frame: &Frame) -> Result<FieldTable> {
    let mut arguments = FieldTable::new();
    for row in QUEUE_ARGUMENTS.iter() {
        let name = row.argument;
        if row.is_integer() {
            if let Some(number) = frame.number::<i64>(name)? {
                arguments.insert(name, number);
            }
        } else if let Some(text) = frame.get(name) {
            arguments.insert(name, FieldValue::LongStr(text.trim_ascii().to_vec()));
        }
    }
    Ok(arguments)
}

/// Refuses the headers with which a subscriber of another broker leaves messages in the queue.
fn check_filters(frame: &Frame) -> Result {
    let selector = frame.get("selector").map(<[u8]>::trim_ascii);
    if selector.is_some_and(|text| !text.is_empty()) {
        return Err(invalid_header(
            "selector",
            "empty, because selectors are not supported",
        ));
    }
    let mut flags = ["browser", "no-local", "activemq.noLocal"].into_iter();
    match flags.find(|name| frame.flag(name) == Some(true)) {
        Some(name) => Err(invalid_header(name, "false, because it is not supported")),
        None => Ok(()),
    }
}

pub(crate) fn consumer_arguments(frame: &Frame) -> Result<FieldTable> {
    check_filters(frame)?;
    let mut arguments = FieldTable::new();
    if let Some(offset) = frame.get("x-stream-offset") {
        let number = offset
            .strip_prefix(b"offset=")
            .and_then(parse)
            .map(FieldValue::Long);
        let time = offset
            .strip_prefix(b"timestamp=")
            .and_then(parse)
            .map(FieldValue::Timestamp);
        let word = || FieldValue::LongStr(offset.to_vec());
        arguments.insert("x-stream-offset", number.or(time).unwrap_or_else(word));
    }
    if let Some(values) = frame.get("x-stream-filter") {
        let values = values
            .split(|it| *it == b',')
            .map(|it| FieldValue::LongStr(it.to_vec()));
        arguments.insert("x-stream-filter", Vec::from_iter(values));
    }
    if let Some(flag) = frame.flag("x-stream-match-unfiltered") {
        arguments.insert("x-stream-match-unfiltered", flag);
    }
    if let Some(priority) = frame.number::<i32>("x-priority")? {
        arguments.insert("x-priority", priority);
    }
    if let Some(digits) = frame.get("x-consumer-timeout") {
        arguments.insert("x-consumer-timeout", FieldValue::LongStr(digits.to_vec()));
    }
    Ok(arguments)
}
