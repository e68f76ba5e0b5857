//! Bodies and AMQP's tables as JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_amqp_codec::{BasicProperties, FieldTable, ShortStr};
use leveret_topology::json_input::{self, JsonError};
use leveret_topology::{arguments_to_json, table_from_json};
use serde_json::{Map, Value, json};

use crate::reply::{Failure, Result};

/// Parses a body as a JSON object. An empty body gives an empty object.
///
/// # Errors
/// 400 for an invalid body, with RabbitMQ's error texts.
pub fn body(bytes: &[u8]) -> Result<Map<String, Value>> {
    if matches!(bytes, b"" | b"null" | b"undefined") {
        return Ok(Map::new());
    }
    match json_input::parse(bytes) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(Value::String(_)) => Err(Failure::bad_request(
            "invalid payload: the request body JSON-decoded to a string. Is the input \
             doubly-JSON-encoded?",
        )),
        Err(error @ JsonError::TooManyValues) => {
            Err(Failure::bad_request(format!("the body has {error}")))
        }
        _ => Err(Failure::bad_request("not_json")),
    }
}

/// Extracts required fields from a body.
///
/// # Errors
/// 400 that names all that are missing.
pub fn fields<'a, const N: usize>(
    body: &'a Map<String, Value>,
    names: [&str; N],
) -> Result<[&'a Value; N]> {
    let missing: Vec<String> = names
        .iter()
        .filter(|name| !body.contains_key(**name))
        .map(|name| format!("{{key_missing,{name}}}"))
        .collect();
    if !missing.is_empty() {
        return Err(Failure::bad_request(format!("[{}]", missing.join(","))));
    }
    Ok(names.map(|name| body.get(name).unwrap_or(&Value::Null)))
}

/// Reads a string.
///
/// # Errors
/// 400 for anything else.
pub(crate) fn text<'a>(value: &'a Value, name: &str) -> Result<&'a str> {
    value
        .as_str()
        .ok_or_else(|| Failure::bad_request(json!(["not_string", name])))
}

/// A string that may be missing.
///
/// # Errors
/// 400 if the value is not a string.
pub fn optional_text<'a>(body: &'a Map<String, Value>, name: &str) -> Result<Option<&'a str>> {
    let given = body.get(name).filter(|value| !value.is_null());
    given.map(|value| text(value, name)).transpose()
}

/// Reads a boolean, which may be given as a string. Defaults to false.
///
/// # Errors
/// 400 for anything else.
pub fn flag(body: &Map<String, Value>, name: &str) -> Result<bool> {
    optional_flag(body, name).map(Option::unwrap_or_default)
}

/// A flag that may be missing.
///
/// # Errors
/// 400 if the value is not a boolean.
pub fn optional_flag(body: &Map<String, Value>, name: &str) -> Result<Option<bool>> {
    match body.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Bool(on)) => Ok(Some(*on)),
        Some(Value::String(text)) if text == "true" => Ok(Some(true)),
        Some(Value::String(text)) if text == "false" => Ok(Some(false)),
        Some(other) => Err(Failure::bad_request(json!(["not_boolean", other]))),
    }
}

/// Reads an integer, which may be given as a string.
///
/// # Errors
/// 400 for anything else.
pub fn integer(value: &Value) -> Result<i64> {
    let number = match value {
        // Accept 5.0, as RabbitMQ does: some clients write all numbers as floats.
        Value::Number(number) => number.as_i64().or(number.as_f64().map(|n| n as i64)),
        Value::String(text) => text.parse().ok(),
        _ => None,
    };
    number.ok_or_else(|| Failure::bad_request(json!(["not_integer", value])))
}

/// The arguments of a declare or binding; missing or `[]` are none.
///
/// # Errors
/// 400 if the value cannot be converted to an AMQP table.
pub fn arguments(body: &Map<String, Value>) -> Result<FieldTable> {
    match body.get("arguments") {
        None | Some(Value::Null) => Ok(FieldTable::new()),
        Some(Value::Array(none)) if none.is_empty() => Ok(FieldTable::new()),
        Some(Value::Object(fields)) => table(fields),
        Some(_) => Err(Failure::bad_request("arguments are not an object")),
    }
}

/// The bytes of the strings in `value`.
fn text_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Array(values) => values.iter().map(text_bytes).sum(),
        Value::Object(fields) => fields.values().map(text_bytes).sum(),
        _ => 0,
    }
}

fn table(fields: &Map<String, Value>) -> Result<FieldTable> {
    /// A table travels in one frame of the API's AMQP connection, which has at most this size.
    const FRAME_BYTES_MAX: usize = 128 << 10;
    if fields.values().map(text_bytes).sum::<usize>() > FRAME_BYTES_MAX {
        return Err(Failure::bad_request(
            "the arguments or headers do not fit a frame of 128 KiB",
        ));
    }
    let arguments = table_from_json(fields).map_err(Failure::bad_request)?;
    Ok(arguments.as_table().clone())
}

/// Properties of a message to publish.
///
/// # Errors
/// 400 for a value of the wrong type or out of range.
pub fn properties(value: &Value) -> Result<BasicProperties> {
    let mut out = BasicProperties::default();
    let fields = match value {
        Value::Object(fields) => fields,
        Value::Array(none) if none.is_empty() => return Ok(out),
        _ => return Err(Failure::bad_request("properties are not an object")),
    };
    for (name, value) in fields {
        if value.is_null() {
            continue;
        }
        let octet = || {
            let number = integer(value)?;
            u8::try_from(number).map_err(|_| bad_property(name))
        };
        let short = || {
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Number(number) => number.to_string(),
                _ => return Err(bad_property(name)),
            };
            ShortStr::try_from(text).map_err(|_| bad_property(name))
        };
        match name.as_str() {
            "content_type" => out.content_type = Some(short()?),
            "content_encoding" => out.content_encoding = Some(short()?),
            "headers" => {
                let headers = value.as_object().ok_or_else(|| bad_property(name))?;
                out.headers = Some(table(headers)?);
            }
            "delivery_mode" => out.delivery_mode = Some(octet()?),
            "priority" => out.priority = Some(octet()?),
            "correlation_id" => out.correlation_id = Some(short()?),
            "reply_to" => out.reply_to = Some(short()?),
            "expiration" => out.expiration = Some(short()?),
            "message_id" => out.message_id = Some(short()?),
            "timestamp" => {
                out.timestamp = Some(match value.as_u64() {
                    Some(seconds) => seconds,
                    None => u64::try_from(integer(value)?).map_err(|_| bad_property(name))?,
                });
            }
            "type" => out.kind = Some(short()?),
            "user_id" => out.user_id = Some(short()?),
            "app_id" => out.app_id = Some(short()?),
            "cluster_id" => out.cluster_id = Some(short()?),
            // Ignore unknown properties, as RabbitMQ does.
            _ => {}
        }
    }
    Ok(out)
}

fn bad_property(name: &str) -> Failure {
    Failure::bad_request(json!(["invalid_property", name]))
}

/// Renders a fetched message's properties. As in RabbitMQ, an empty set becomes an empty list.
pub fn properties_value(properties: &BasicProperties) -> Value {
    let mut out = Map::new();
    let texts = [
        ("app_id", &properties.app_id),
        ("cluster_id", &properties.cluster_id),
        ("content_encoding", &properties.content_encoding),
        ("content_type", &properties.content_type),
        ("correlation_id", &properties.correlation_id),
        ("expiration", &properties.expiration),
        ("message_id", &properties.message_id),
        ("reply_to", &properties.reply_to),
        ("type", &properties.kind),
        ("user_id", &properties.user_id),
    ];
    for (name, text) in texts {
        if let Some(text) = text {
            out.insert(name.to_owned(), json!(text.to_string_lossy()));
        }
    }
    if let Some(headers) = &properties.headers {
        out.insert("headers".to_owned(), arguments_to_json(headers));
    }
    let numbers = [
        ("delivery_mode", properties.delivery_mode.map(u64::from)),
        ("priority", properties.priority.map(u64::from)),
        ("timestamp", properties.timestamp),
    ];
    for (name, number) in numbers {
        if let Some(number) = number {
            out.insert(name.to_owned(), json!(number));
        }
    }
    if out.is_empty() {
        json!([])
    } else {
        Value::Object(out)
    }
}

/// A body to publish.
///
/// # Errors
/// 400 for an unknown encoding or invalid base64.
pub fn payload(text: &str, encoding: &str) -> Result<Vec<u8>> {
    match encoding {
        "string" => Ok(text.as_bytes().to_vec()),
        "base64" => STANDARD
            .decode(text)
            .map_err(|_| Failure::bad_request(json!(["not_base64", text]))),
        other => Err(Failure::bad_request(json!(["unsupported_encoding", other]))),
    }
}

/// Encodes a fetched body and names the encoding: a string if `auto` and valid UTF-8, else base64.
pub fn payload_value(body: &[u8], auto: bool) -> (String, &'static str) {
    match std::str::from_utf8(body) {
        Ok(text) if auto => (text.to_owned(), "string"),
        _ => (STANDARD.encode(body), "base64"),
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::json_input::VALUES_MAX;

    use super::*;

    #[test]
    fn body_must_be_an_object_or_empty() {
        assert!(body(b"").unwrap().is_empty());
        assert!(body(b"null").unwrap().is_empty());
        for bad in [&b"[]"[..], b"x", b"1", b"{", b"\"a\""] {
            assert_eq!(body(bad).unwrap_err().status, 400);
        }
    }

    #[test]
    fn body_with_too_many_values_is_rejected() {
        let objects = "{\"\":0},".repeat(VALUES_MAX);
        let many = format!("{{\"a\":[{objects}0]}}");
        assert_eq!(body(many.as_bytes()).unwrap_err().status, 400);
        // Delimiters inside a string do not count.
        let text = "[{,".repeat(VALUES_MAX);
        let one = format!("{{\"a\":\"{text}\\\"\"}}");
        assert_eq!(body(one.as_bytes()).unwrap()["a"], text + "\"");
    }

    #[test]
    fn integers_parse_from_floats_and_strings() {
        for (given, number) in [
            (json!(5), Some(5)),
            (json!(5.0), Some(5)),
            (json!("5"), Some(5)),
            (json!(1e300), Some(i64::MAX)),
            (json!("x"), None),
            (json!(null), None),
        ] {
            assert_eq!(integer(&given).ok(), number, "{given}");
        }
    }

    #[test]
    fn missing_fields_are_named() {
        let given = body(br#"{"b":1}"#).unwrap();
        let failure = fields(&given, ["a", "b", "c"]).unwrap_err();
        assert_eq!(failure.reason, "[{key_missing,a},{key_missing,c}]");
    }

    #[test]
    fn properties_round_trip() {
        let given = json!({
            "content_type": "t", "headers": {"a": 1, "b": {"c": [true]}}, "delivery_mode": 2,
            "priority": 3, "expiration": "5", "timestamp": 7, "type": "k",
        });
        assert_eq!(properties_value(&properties(&given).unwrap()), given);
        assert_eq!(properties_value(&BasicProperties::default()), json!([]));
        // Unknown properties are ignored.
        let unknown = properties(&json!({"nope": 1})).unwrap();
        assert_eq!(unknown, BasicProperties::default());
        for bad in [json!({"delivery_mode": 300}), json!("x")] {
            assert_eq!(properties(&bad).unwrap_err().status, 400);
        }
    }

    #[test]
    fn listed_arguments_are_read_again() {
        let listed = json!({"none": null, "timestamp": u64::MAX});
        let given = Map::from_iter([("arguments".to_owned(), listed.clone())]);
        assert_eq!(arguments_to_json(&arguments(&given).unwrap()), listed);
    }

    #[test]
    fn binary_payloads_use_base64() {
        assert_eq!(payload_value(b"hi", true), ("hi".to_owned(), "string"));
        assert_eq!(payload_value(b"hi", false), ("aGk=".to_owned(), "base64"));
        assert_eq!(payload_value(&[0xff], true), ("/w==".to_owned(), "base64"));
        assert_eq!(payload("aGk=", "base64").unwrap(), b"hi");
        assert_eq!(payload("a", "base64").unwrap_err().status, 400);
    }
}
