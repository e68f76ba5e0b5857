//! Validates a shovel's parameter, with RabbitMQ's error texts and order.

use std::fmt::Write;

use super::webhook::{self, TIMEOUT_S_MAX, Webhook};
use crate::amqp::uri::{Uri, VHOST};
use leveret_amqp_codec::properties::Property;
use serde_json::{Map, Value};

/// The component name of shovel parameters.
pub const COMPONENT: &str = "shovel";

/// Checks that the user who sets the parameter can access a local virtual host. A URI without a
/// host needs no password, so only this check protects a virtual host from the shovels of others.
pub type MayEnter<'a> = &'a dyn Fn(&str) -> Result<(), String>;

/// A field's validation error, if any.
pub(crate) type FieldError = Option<String>;
pub(crate) type Check = fn(&str, &Value) -> FieldError;

/// A value of JSON as RabbitMQ prints it: an Erlang term, with objects as lists of pairs.
pub(crate) fn term(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => value.to_string(),
        Value::String(text) => format!(
            "<<\"{}\">>",
            text.replace('\\', "\\\\").replace('"', "\\\"")
        ),
        Value::Array(values) => {
            let items: Vec<String> = values.iter().map(term).collect();
            format!("[{}]", items.join(","))
        }
        Value::Object(fields) => {
            let mut out = String::from("#{");
            for (index, (name, value)) in fields.iter().enumerate() {
                let comma = if index > 0 { "," } else { "" };
                // Writing to a string cannot fail.
                let _ = write!(out, "{comma}<<\"{name}\">> => {}", term(value));
            }
            out.push('}');
            out
        }
    }
}

pub(crate) fn should(name: &str, what: &str, value: &Value) -> FieldError {
    Some(format!(
        "{name} should be {what}, actually was {}",
        term(value)
    ))
}

pub(crate) fn text(name: &str, value: &Value) -> FieldError {
    match value {
        Value::String(_) => None,
        _ => should(name, "binary", value),
    }
}

pub(crate) fn number(name: &str, value: &Value) -> FieldError {
    match value {
        Value::Number(_) => None,
        _ => should(name, "a number", value),
    }
}

pub(crate) fn boolean(name: &str, value: &Value) -> FieldError {
    match value {
        Value::Bool(_) => None,
        _ => should(name, "boolean", value),
    }
}

fn table(name: &str, value: &Value) -> FieldError {
    match value {
        Value::Object(fields) => leveret_topology::arguments_from_json(fields)
            .err()
            .map(|why| format!("{name}: {why}")),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(term).collect();
            unrecognised(&items, name)
        }
        _ => Some(format!("{name} not a list {}", term(value))),
    }
}

pub(crate) fn one_of(name: &str, value: &Value, words: &[&str]) -> FieldError {
    let Value::String(word) = value else {
        return should(name, "binary", value);
    };
    if words.contains(&word.as_str()) {
        return None;
    }
    let quoted: Vec<String> = words.iter().map(|word| format!("<<\"{word}\">>")).collect();
    should(name, &format!("one of [{}]", quoted.join(",")), value)
}

pub(crate) fn ack_mode(name: &str, value: &Value) -> FieldError {
    one_of(name, value, &["no-ack", "on-publish", "on-confirm"])
}

fn unroutable(name: &str, value: &Value) -> FieldError {
    one_of(name, value, &["keep", "drop"])
}

fn protocol(name: &str, value: &Value) -> FieldError {
    match value.as_str() {
        Some("local") => None,
        _ => one_of(name, value, &["amqp10", "amqp091"]),
    }
}

/// Whether a parameter names AMQP 1.0 as the protocol of `side`, which is `src` or `dest`.
pub(crate) fn speaks_amqp10(value: &Value, side: &str) -> bool {
    value
        .get(format!("{side}-protocol"))
        .and_then(Value::as_str)
        == Some("amqp10")
}

/// An AMQP 1.0 source has no length to ask for.
fn count_or_never(name: &str, value: &Value) -> FieldError {
    if value.is_u64() || value == "never" {
        None
    } else {
        should(
            name,
            "a number greater than or equal to 0 or \"never\"",
            value,
        )
    }
}

fn texts(name: &str, value: &Value) -> FieldError {
    match value {
        Value::Object(fields) => fields.iter().find_map(|(key, value)| text(key, value)),
        other => table(name, other),
    }
}

/// The error for an AMQP 1.0 URI without a host.
fn hostless(name: &str, value: &Value) -> FieldError {
    let all = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let mut uris = all.iter().filter_map(|it| Uri::parse(it.as_str()?).ok());
    uris.any(|uri| uri.host.is_none()).then(|| {
        format!("{name} needs a host with the protocol \"amqp10\"; use \"local\" for this broker")
    })
}

/// A name or a key, which AMQP 0-9-1 sends as a short string.
fn short_text(name: &str, value: &Value) -> FieldError {
    match value.as_str() {
        Some(given) if given.len() > usize::from(u8::MAX) => {
            should(name, "255 bytes at most", value)
        }
        _ => text(name, value),
    }
}

fn seconds(name: &str, value: &Value) -> FieldError {
    match value.as_u64() {
        Some(1..) => None,
        _ => should(name, "a positive integer", value),
    }
}

fn timeout(name: &str, value: &Value) -> FieldError {
    match value.as_u64() {
        Some(1..=TIMEOUT_S_MAX) => None,
        _ => should(name, &format!("1 to {TIMEOUT_S_MAX} seconds"), value),
    }
}

fn delete_after(name: &str, value: &Value) -> FieldError {
    match value {
        Value::String(word) if word == "never" || word == "queue-length" => None,
        Value::Number(number) if number.is_u64() => None,
        _ => should(
            name,
            "a number greater than or equal to 0, \"never\" or \"queue-length\"",
            value,
        ),
    }
}

/// The properties that `dest-publish-properties` can set, by their names, and whether they are numbers.
pub const PROPERTIES: &[(&str, Property, bool)] = &[
    ("content_type", Property::ContentType, false),
    ("content_encoding", Property::ContentEncoding, false),
    ("delivery_mode", Property::DeliveryMode, true),
    ("priority", Property::Priority, true),
    ("correlation_id", Property::CorrelationId, false),
    ("reply_to", Property::ReplyTo, false),
    ("expiration", Property::Expiration, false),
    ("message_id", Property::MessageId, false),
    ("timestamp", Property::Timestamp, true),
    ("type", Property::Type, false),
    ("user_id", Property::UserId, false),
    ("app_id", Property::AppId, false),
    ("cluster_id", Property::ClusterId, false),
];

fn properties(name: &str, value: &Value) -> FieldError {
    let fields = match value {
        Value::Object(fields) => fields,
        Value::Array(items) if items.is_empty() => return None,
        _ => return Some(format!("{name} not a list {}", term(value))),
    };
    for (key, value) in fields {
        let Some((_, _, is_number)) = PROPERTIES.iter().find(|(known, ..)| known == key) else {
            return unrecognised(&[pair(key, value)], name);
        };
        let wrong = if *is_number {
            number(key, value)
        } else {
            text(key, value)
        };
        if wrong.is_some() {
            return wrong;
        }
        let number_max = match key.as_str() {
            "delivery_mode" | "priority" => u64::from(u8::MAX),
            _ => u64::MAX,
        };
        if *is_number && value.as_u64().is_none_or(|n| n > number_max) {
            return Some(format!("{key} should be a number of {number_max} at most"));
        }
    }
    None
}

fn uri(name: &str, value: &Value, may_enter: MayEnter<'_>) -> FieldError {
    let texts: Vec<&Value> = match value {
        Value::String(_) => vec![value],
        Value::Array(items) if !items.is_empty() => items.iter().collect(),
        Value::Array(_) => return Some(format!("{name} should be a non-empty list")),
        _ => return should(name, "list", value),
    };
    texts.into_iter().find_map(|value| {
        let Value::String(whole) = value else {
            return should(name, "binary", value);
        };
        match Uri::parse(whole) {
            // RabbitMQ echoes the URI with its password; hide it here.
            Err(error) => Some(format!("\"{}\" not a valid URI: {error}", hidden(whole))),
            Ok(uri) => match uri.host {
                None => may_enter(uri.vhost.as_deref().unwrap_or(VHOST)).err(),
                Some(_) => None,
            },
        }
    })
}

/// Strips the credentials from a string that may be a URI.
pub(crate) fn hidden(whole: &str) -> String {
    let (scheme, rest) = whole.split_once("://").unwrap_or(("", whole));
    let place = rest.rsplit_once('@').map_or(rest, |(_, place)| place);
    match scheme {
        "" => place.to_owned(),
        scheme => format!("{scheme}://{place}"),
    }
}

type Fields = &'static [(&'static str, Option<Check>)];

/// The fields of a destination. Each table has the order of RabbitMQ's errors, and a field without
/// a check is a required URI.
const DESTINATION: Fields = &[
    ("dest-publish-properties", Some(properties)),
    ("publish-properties", Some(properties)),
    ("dest-add-timestamp-header", Some(boolean)),
    ("dest-add-forward-headers", Some(boolean)),
    ("add-timestamp-header", Some(boolean)),
    ("add-forward-headers", Some(boolean)),
    ("dest-predeclared", Some(boolean)),
    ("dest-queue-args", Some(table)),
    ("dest-queue", Some(short_text)),
    ("dest-exchange-key", Some(short_text)),
    ("dest-exchange", Some(short_text)),
    ("dest-uri", None),
];

const AMQP10_DESTINATION: Fields = &[
    ("dest-properties", Some(texts)),
    ("dest-message-annotations", Some(texts)),
    ("dest-application-properties", Some(texts)),
    ("dest-add-timestamp-header", Some(boolean)),
    ("dest-add-forward-headers", Some(boolean)),
    ("dest-address", Some(text)),
    ("dest-uri", None),
];

/// [`Webhook::of`] checks the URL.
const URL_DESTINATION: Fields = &[
    ("dest-publish-properties", Some(properties)),
    ("dest-add-timestamp-header", Some(boolean)),
    ("dest-add-forward-headers", Some(boolean)),
    ("dest-timeout", Some(timeout)),
    ("dest-uri", Some(|_, _| None)),
];

/// The errors of a shovel that posts to a URL, apart from those of single fields.
fn webhook_errors(value: &Value) -> impl Iterator<Item = String> {
    let differs = |key: &str, only: &str| value.get(key).is_some_and(|given| given != only);
    let conflicts = [("ack-mode", "on-confirm"), ("dest-protocol", "amqp091")];
    let conflicts = conflicts.map(|(key, only)| {
        differs(key, only).then(|| format!("Cannot specify this '{key}' with a URL in 'dest-uri'"))
    });
    let url = Webhook::of(value).err();
    url.into_iter().chain(conflicts.into_iter().flatten())
}

const SOURCE: Fields = &[
    ("src-predeclared", Some(boolean)),
    ("src-delete-after", Some(delete_after)),
    ("delete-after", Some(delete_after)),
    ("src-prefetch-count", Some(number)),
    ("prefetch-count", Some(number)),
    ("src-consumer-name", Some(short_text)),
    ("src-delete-after-duration", Some(seconds)),
    ("src-consumer-args", Some(table)),
    ("src-queue-args", Some(table)),
    ("src-queue", Some(short_text)),
    ("src-exchange-key", Some(short_text)),
    ("src-exchange", Some(short_text)),
    ("src-uri", None),
];

const AMQP10_SOURCE: Fields = &[
    ("src-delete-after", Some(count_or_never)),
    ("src-delete-after-duration", Some(seconds)),
    ("src-prefetch-count", Some(number)),
    ("src-address", Some(text)),
    ("src-uri", None),
];

const COMMON: Fields = &[
    ("dest-protocol", Some(protocol)),
    ("src-protocol", Some(protocol)),
    ("ack-mode", Some(ack_mode)),
    ("reconnect-delay", Some(number)),
    ("dest-unroutable", Some(unroutable)),
    ("internal_owner", Some(table)),
    ("internal", Some(boolean)),
];

/// The keys of a shovel's parameter.
pub fn keys() -> impl Iterator<Item = &'static str> {
    let others = ["dest-address", "src-address", "dest-timeout"];
    let fields = [DESTINATION, SOURCE, COMMON].into_iter().flatten();
    fields.map(|(key, _)| *key).chain(others)
}

/// One error that lists all unknown keys, if there are any.
pub(crate) fn unrecognised(terms: &[String], name: &str) -> FieldError {
    let terms = terms.join(",");
    (!terms.is_empty()).then(|| format!("Unrecognised terms [{terms}] in {name}"))
}

pub(crate) fn pair(name: &str, value: &Value) -> String {
    format!("{{<<\"{name}\">>,{}}}", term(value))
}

fn has(fields: &Map<String, Value>, name: &str) -> bool {
    fields.contains_key(name)
}

/// Returns one line for each error in a shovel's parameter.
pub fn validate(name: &str, value: &Value, may_enter: MayEnter<'_>) -> Vec<String> {
    let Value::Object(fields) = value else {
        return vec![format!("{name} not a list {}", term(value))];
    };
    let mut wrong = Vec::new();
    let [from_amqp10, to_amqp10] = ["src", "dest"].map(|side| speaks_amqp10(value, side));
    let to_url = webhook::url_in(value).is_some();
    if to_url {
        wrong.extend(webhook_errors(value));
    }
    let expected = [
        if to_url {
            URL_DESTINATION
        } else if to_amqp10 {
            AMQP10_DESTINATION
        } else {
            DESTINATION
        },
        if from_amqp10 { AMQP10_SOURCE } else { SOURCE },
        COMMON,
    ]
    .concat();
    match (has(fields, "src-exchange"), has(fields, "src-queue")) {
        _ if from_amqp10 => {}
        (false, false) => wrong.push("Must specify 'src-exchange' or 'src-queue'".to_owned()),
        (true, true) => wrong.push("Cannot specify 'src-exchange' and 'src-queue'".to_owned()),
        _ => {}
    }
    let after = fields
        .get("src-delete-after")
        .or(fields.get("delete-after"));
    let no_ack = fields.get("ack-mode").and_then(Value::as_str) == Some("no-ack");
    if no_ack && after.is_some_and(Value::is_u64) {
        wrong.push("Cannot specify 'no-ack' and numerical 'delete-after'".to_owned());
    }
    if has(fields, "dest-exchange") && has(fields, "dest-queue") {
        wrong.push("Cannot specify 'dest-exchange' and 'dest-queue'".to_owned());
    }
    let known = |key: &str| expected.iter().any(|(known, _)| *known == key);
    let unknown = fields.iter().filter(|(key, _)| !known(key));
    let unknown: Vec<String> = unknown.map(|(key, value)| pair(key, value)).collect();
    wrong.extend(unrecognised(&unknown, name));
    for (key, check) in expected {
        let is_amqp10 = if key == "src-uri" {
            from_amqp10
        } else {
            to_amqp10
        };
        wrong.extend(match (fields.get(key), check) {
            (Some(value), Some(check)) => check(key, value),
            (Some(value), None) if is_amqp10 => {
                hostless(key, value).or_else(|| uri(key, value, may_enter))
            }
            (Some(value), None) => uri(key, value, may_enter),
            (None, Some(_)) if !key.ends_with("-address") => None,
            (None, _) => Some(format!("Key \"{key}\" not found in {name}")),
        });
    }
    wrong
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn wrong(changes: Value) -> Vec<String> {
        let mut value = json!({"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "a", "dest-queue": "b"});
        let fields = value.as_object_mut().unwrap();
        for (name, change) in changes.as_object().unwrap() {
            match change {
                Value::Null => fields.remove(name),
                change => fields.insert(name.clone(), change.clone()),
            };
        }
        validate("s", &value, &|vhost| match vhost {
            "secret" => Err("user \"ann\" may not connect to vhost \"secret\"".to_owned()),
            _ => Ok(()),
        })
    }

    #[test]
    fn accepts_valid_parameters() {
        assert_eq!(wrong(json!({})), Vec::<String>::new());
        let all = json!({
            "src-uri": ["amqp://a", "amqps://b?verify=verify_none"], "src-queue": null, "src-exchange": "x", "src-exchange-key": "k",
            "dest-queue": null, "dest-exchange": "y", "dest-exchange-key": "z", "ack-mode": "on-publish", "src-delete-after": 5,
            "src-prefetch-count": 10, "reconnect-delay": 2.5, "add-forward-headers": true, "dest-add-timestamp-header": true,
            "src-protocol": "amqp091", "dest-protocol": "amqp091", "src-consumer-args": {"x-priority": 3},
            "dest-publish-properties": {"delivery_mode": 2, "type": "t"}, "src-predeclared": true,
        });
        assert_eq!(wrong(all), Vec::<String>::new());
    }

    #[test]
    fn reports_invalid_parameters() {
        for (change, line) in [
            (
                json!({"src-queue": null}),
                "Must specify 'src-exchange' or 'src-queue'",
            ),
            (
                json!({"src-exchange": "x"}),
                "Cannot specify 'src-exchange' and 'src-queue'",
            ),
            (
                json!({"dest-exchange": "x"}),
                "Cannot specify 'dest-exchange' and 'dest-queue'",
            ),
            (json!({"src-uri": null}), "Key \"src-uri\" not found in s"),
            (
                json!({"src-uri": 5}),
                "src-uri should be list, actually was 5",
            ),
            (
                json!({"ack-mode": "x"}),
                "ack-mode should be one of [<<\"no-ack\">>,<<\"on-publish\">>,<<\"on-confirm\">>], actually was <<\"x\">>",
            ),
            (
                json!({"src-queue": 5}),
                "src-queue should be binary, actually was 5",
            ),
            (
                json!({"reconnect-delay": "x"}),
                "reconnect-delay should be a number, actually was <<\"x\">>",
            ),
            (
                json!({"add-forward-headers": 1}),
                "add-forward-headers should be boolean, actually was 1",
            ),
            (
                json!({"nonsense": 1}),
                "Unrecognised terms [{<<\"nonsense\">>,1}] in s",
            ),
            (
                json!({"ack-mode": "no-ack", "src-delete-after": 5}),
                "Cannot specify 'no-ack' and numerical 'delete-after'",
            ),
            (
                json!({"dest-uri": "amqp:///secret"}),
                "user \"ann\" may not connect to vhost \"secret\"",
            ),
            (
                json!({"src-uri": ["amqp://", "http://u:hush@x"]}),
                "\"http://x\" not a valid URI: {unexpected_uri_scheme,\"http\"}",
            ),
            (
                json!({"dest-uri": ["amqp://", "http://u:hush@x"], "dest-queue": null}),
                "dest-uri should be one URL, or a list of AMQP URIs",
            ),
            (
                json!({"dest-uri": "http://x", "dest-queue": null, "ack-mode": "no-ack"}),
                "Cannot specify this 'ack-mode' with a URL in 'dest-uri'",
            ),
            (
                json!({"src-protocol": "amqp10", "src-uri": "amqp://a", "src-queue": null}),
                "Key \"src-address\" not found in s",
            ),
        ] {
            assert_eq!(wrong(change.clone()), [line], "{change}");
        }
        assert_eq!(
            wrong(
                json!({"b": 1, "a": "x", "src-uri": null, "dest-uri": null, "src-queue-args": [1], "src-queue": 5})
            ),
            [
                "Unrecognised terms [{<<\"a\">>,<<\"x\">>},{<<\"b\">>,1}] in s",
                "Key \"dest-uri\" not found in s",
                "Unrecognised terms [1] in src-queue-args",
                "src-queue should be binary, actually was 5",
                "Key \"src-uri\" not found in s",
            ]
        );
        assert_eq!(
            validate("s", &json!([1]), &|_| Ok(())),
            ["s not a list [1]"]
        );
    }
}
