//! The JSON Lines of export, import and `consume --json`, which keep every property and the type of
//! every header. `docs/reference/messages.md` describes the format.

#![forbid(unsafe_code)]

mod properties;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_amqp_codec::field_table::{decode_table, encode_table_body};
use leveret_amqp_codec::properties::{
    DELIVERY_MODE_PERSISTENT, NO_PROPERTIES, PropertiesEdit, Property, append_original,
};
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef, ShortStr};
use leveret_amqp10_codec::{hidden_keys, without_hidden_keys};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

pub use self::properties::{PROPERTY_NAMES, property_named, property_number};

type Result<T> = std::result::Result<T, String>;

/// Deeper tables and arrays are written in AMQP's encoding, because JSON parsers limit the depth.
const DEPTH_MAX: usize = 16;
/// The limit on the JSON values of a line. A parsed value takes many times the size of its text.
const VALUES_MAX: usize = 400_000;
/// The values that a JSON object counts for.
const OBJECT_VALUES: usize = 40;
const ORIGINAL_BYTES_MAX: usize = 1 << 20;
/// The fields of exports, listings and `basic.get` over HTTP that an import ignores.
const IGNORED_FIELDS: &str = "id enqueued_at due_at age_ms state offset redelivered message_count death oslo formatted truncated \
    unacked_ms node connection client user channel consumer_tag";

/// The parts of a message that a line holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message<B> {
    /// The exchange that the message was published to.
    pub exchange: B,
    /// The routing key that the message was published with.
    pub routing_key: B,
    /// The encoded property flags and list.
    pub properties: B,
    /// The body.
    pub body: B,
}

/// The characters of JSON, each with whether it belongs to a string.
pub fn with_quoting(json: &str) -> impl Iterator<Item = (char, bool)> {
    let (mut is_inside, mut is_escaped) = (false, false);
    json.chars().map(move |c| {
        is_inside ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        (c, is_inside || c == '"')
    })
}

/// A body as text, and the name of its encoding.
pub fn payload(body: &[u8]) -> (String, &'static str) {
    match std::str::from_utf8(body) {
        // JSON takes six bytes for a control character, so binary data is shorter in base64.
        Ok(text) if memchr::memchr(0, body).is_none() => (text.to_owned(), "string"),
        _ => (STANDARD.encode(body), "base64"),
    }
}

fn encode_bytes(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes)
        .map_or_else(|_| json!({"base64": STANDARD.encode(bytes)}), Value::from)
}

fn encode_table(table: &FieldTable, depth: usize) -> Value {
    let field = |(name, value): &(ShortStr, FieldValue)| {
        let (kind, value) = encode_value(value, depth);
        Value::Array(vec![encode_bytes(name.as_bytes()), kind.into(), value])
    };
    table.iter().map(field).collect()
}

fn encode_value(value: &FieldValue, depth: usize) -> (&'static str, Value) {
    let json = match value {
        FieldValue::Void => Value::Null,
        FieldValue::Bool(flag) => json!(flag),
        // As text, the digits do not depend on how a JSON parser rounds.
        FieldValue::Float(number) if !number.is_nan() => format!("{number:?}").into(),
        FieldValue::Double(number) if !number.is_nan() => format!("{number:?}").into(),
        FieldValue::Decimal { scale, value } => json!([scale, value]),
        FieldValue::Timestamp(seconds) => json!(seconds),
        FieldValue::LongStr(bytes) | FieldValue::Binary(bytes) => encode_bytes(bytes),
        FieldValue::Table(table) if depth < DEPTH_MAX => encode_table(table, depth + 1),
        FieldValue::Array(items) if depth < DEPTH_MAX => items
            .iter()
            .map(|it| json!(encode_value(it, depth + 1)))
            .collect(),
        _ if value.as_integer().is_some() => value.as_integer().into(),
        _ => {
            let mut wire = Vec::new();
            encode_table_body(
                &vec![(ShortStr::default(), value.clone())].into(),
                &mut wire,
            );
            return ("wire", STANDARD.encode(wire).into());
        }
    };
    (value.type_name(), json)
}

/// The line of a message, without its newline. `line` is an object with further fields, which an
/// import must ignore.
pub fn encode(content: &Message<&[u8]>, mut line: Value) -> String {
    let mut properties = Map::new();
    let visible = without_hidden_keys(content.properties);
    let all = PropertiesRef::new(visible.as_deref().unwrap_or(content.properties));
    let mut headers = all.decode_headers().unwrap_or_default();
    let bcc = hidden_keys(content.properties).map(|key| FieldValue::LongStr(key.to_vec()));
    let bcc = Vec::from_iter(bcc);
    if !bcc.is_empty() {
        // An import hides the keys of this header again.
        headers.insert("BCC", bcc);
        properties.insert("headers".to_owned(), encode_table(&headers, 0));
    }
    for (property, raw) in all.iter() {
        let value = match property_number(property, raw) {
            Some(number) => number.into(),
            None if property == Property::Headers => encode_table(&headers, 0),
            None => encode_bytes(raw),
        };
        properties.insert(PROPERTY_NAMES[property as usize].to_owned(), value);
    }
    let (payload, encoding) = payload(content.body);
    line["payload_encoding"] = encoding.into();
    line["exchange"] = encode_bytes(content.exchange);
    line["routing_key"] = encode_bytes(content.routing_key);
    (line["properties"], line["payload"]) = (properties.into(), payload.into());
    // Additions alone are left out: the headers have them, and any user may import those.
    if let Some(original) = all.original()
        && leveret_amqp10_codec::message::added::has_publishers_original(content.properties)
    {
        line["original"] = STANDARD.encode(original).into();
    }
    // `Value::to_string` takes several times as long, because it writes through a formatter.
    serde_json::to_string(&line).unwrap_or_default()
}

fn decode_base64(value: &Value) -> Option<Vec<u8>> {
    STANDARD.decode(value.as_str()?).ok()
}

fn decode_bytes(value: &Value) -> Option<Vec<u8>> {
    value
        .as_str()
        .map(|text| text.into())
        .or_else(|| decode_base64(&value["base64"]))
}

fn decode_short(value: &Value, name: &str) -> Result<Vec<u8>> {
    let bytes = decode_bytes(value).filter(|bytes| bytes.len() <= ShortStr::LEN_MAX);
    bytes.ok_or_else(|| format!("{name} must be a text of at most 255 bytes"))
}

fn typed<T: DeserializeOwned>(value: &Value) -> Option<T> {
    T::deserialize(value).ok()
}

fn decode_value(kind: &Value, value: &Value) -> Option<FieldValue> {
    let digits = || {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let item = |item: &Value| match &item.as_array()?[..] {
        [kind, value] => decode_value(kind, value),
        _ => None,
    };
    Some(match kind.as_str()? {
        "void" if value.is_null() => FieldValue::Void,
        "bool" => FieldValue::Bool(value.as_bool()?),
        "byte" => FieldValue::Byte(typed(value)?),
        "unsignedbyte" => FieldValue::UnsignedByte(typed(value)?),
        "short" => FieldValue::Short(typed(value)?),
        "unsignedshort" => FieldValue::UnsignedShort(typed(value)?),
        "signedint" => FieldValue::Int(typed(value)?),
        "unsignedint" => FieldValue::UnsignedInt(typed(value)?),
        "long" => FieldValue::Long(value.as_i64()?),
        "timestamp" => FieldValue::Timestamp(value.as_u64()?),
        "float" => FieldValue::Float(digits().parse().ok()?),
        "double" => FieldValue::Double(digits().parse().ok()?),
        "decimal" => typed(value).map(|(scale, value)| FieldValue::Decimal { scale, value })?,
        "longstr" => FieldValue::LongStr(decode_bytes(value)?),
        "binary" => FieldValue::Binary(decode_bytes(value)?),
        "table" => FieldValue::Table(decode_headers(value).ok()?),
        "array" => FieldValue::Array(value.as_array()?.iter().map(item).collect::<Option<_>>()?),
        "wire" => {
            decode_table(&decode_base64(value)?)
                .ok()?
                .into_iter()
                .next()?
                .1
        }
        _ => return None,
    })
}

/// Parses headers: an object, or a list of `[name, type, value]`.
///
/// # Errors
/// The value has another shape, or a header's value does not fit its type.
pub fn decode_headers(value: &Value) -> Result<FieldTable> {
    const SHAPE: &str = "headers must be an object, or a list of [name, type, value]";
    if let Value::Object(fields) = value {
        return Ok(leveret_topology::table_from_json(fields)?
            .as_table()
            .clone());
    }
    let field = |field: &Value| {
        let Some([name, kind, value]) = field.as_array().map(Vec::as_slice) else {
            return Err(SHAPE.to_owned());
        };
        let name = ShortStr::truncated(&decode_short(name, "a header's name")?);
        let value = decode_value(kind, value).ok_or_else(|| {
            format!("header '{name}' has an unknown type, or a value that does not fit it")
        })?;
        Ok((name, value))
    };
    value.as_array().ok_or(SHAPE)?.iter().map(field).collect()
}

/// A message without `delivery_mode` becomes persistent.
fn decode_properties(value: &Value) -> Result<Vec<u8>> {
    let mut edit = PropertiesEdit::new(&NO_PROPERTIES).delivery_mode(DELIVERY_MODE_PERSISTENT);
    // RabbitMQ's API writes an empty list for a message without properties.
    if !value.is_object() && !value.as_array().is_some_and(Vec::is_empty) {
        return Err("properties must be an object".to_owned());
    }
    for (name, value) in value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, it)| !it.is_null())
    {
        let property =
            property_named(name).ok_or_else(|| format!("unknown property '{name:.64}'"))?;
        let range = |max: u64| format!("{name} must be an integer from 0 to {max}");
        edit = match property {
            Property::Headers => edit.headers(&decode_headers(value)?),
            Property::DeliveryMode | Property::Priority => edit.set(
                property,
                vec![typed::<u8>(value).ok_or_else(|| range(255))?],
            ),
            Property::Timestamp => edit.set(
                property,
                value
                    .as_u64()
                    .ok_or_else(|| range(u64::MAX))?
                    .to_be_bytes()
                    .to_vec(),
            ),
            _ => edit.set(property, decode_short(value, name)?),
        };
    }
    let raw = edit.to_bytes();
    let valid = PropertiesRef::new(&raw).decode();
    valid.map_err(|error| format!("the properties are invalid: {error}"))?;
    Ok(raw)
}

/// Parses a line. A message without a routing key gets `queue` as one.
///
/// # Errors
/// Says which field is invalid.
pub fn decode(line: &str, queue: &str) -> Result<Message<Vec<u8>>> {
    // The first field of an object allocates a whole node of a tree.
    let values = |(c, is_quoted): (char, bool)| match c {
        ',' | '[' | ':' if !is_quoted => 1,
        '{' if !is_quoted => OBJECT_VALUES,
        _ => 0,
    };
    if line.len() > VALUES_MAX / OBJECT_VALUES
        && with_quoting(line).map(values).sum::<usize>() > VALUES_MAX
    {
        return Err(format!("the line has more than {VALUES_MAX} JSON values"));
    }
    let mut fields = match serde_json::from_str(line) {
        Ok(Value::Object(fields)) => fields,
        Ok(_) => return Err("the line is not a JSON object".to_owned()),
        Err(error) => return Err(format!("invalid JSON: {error}").replace(" line 1 ", " ")),
    };
    let mut take = |name| fields.remove(name).filter(|value| !value.is_null());
    let Some(Value::String(payload)) = take("payload") else {
        return Err("payload is missing, or is not a text".to_owned());
    };
    let body = match take("payload_encoding")
        .as_ref()
        .map_or(Some("string"), Value::as_str)
    {
        Some("string") => payload.into_bytes(),
        Some("base64") => STANDARD
            .decode(payload)
            .map_err(|_| "payload is not valid base64")?,
        _ => return Err("payload_encoding must be string or base64".to_owned()),
    };
    if take("payload_bytes").is_some_and(|bytes| bytes != body.len()) {
        return Err(
            "the payload's length differs from payload_bytes; it may be truncated".to_owned(),
        );
    }
    let mut short =
        |name, default: &str| take(name).map_or(Ok(default.into()), |it| decode_short(&it, name));
    let (exchange, routing_key) = (short("exchange", "")?, short("routing_key", queue)?);
    let mut properties = decode_properties(&take("properties").unwrap_or_else(|| json!({})))?;
    if let Some(original) = take("original") {
        let bytes = decode_base64(&original).filter(|it| it.len() <= ORIGINAL_BYTES_MAX);
        let bytes = bytes.ok_or("original must be base64 of at most 1 MiB")?;
        append_original(&mut properties, |out| out.extend(bytes));
        // Only the header BCC may add hidden routing keys.
        properties = without_hidden_keys(&properties).unwrap_or(properties);
    }
    match fields
        .keys()
        .find(|name| !IGNORED_FIELDS.split(' ').any(|it| it == *name))
    {
        Some(name) => Err(format!("unknown field '{name:.64}'")),
        None => Ok(Message {
            exchange,
            routing_key,
            properties,
            body,
        }),
    }
}
