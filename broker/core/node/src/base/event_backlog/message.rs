//! Encodes an event as a persistent message without a body.

use std::net::IpAddr;
use std::time::UNIX_EPOCH;

use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue, PropertiesRef, ShortStr};
use leveret_stats::{Cell, Form, Listed};
use leveret_topology::arguments_to_json;
use serde_json::{Map, Value};

/// The header that names the acting user.
pub(super) const BY: &str = "user_who_performed_action";

/// Properties cannot be split, and must fit into the smallest frame that a consumer may negotiate.
/// Otherwise any client could disconnect the consumers of events with a large argument.
const PROPERTIES_BYTES_MAX: usize = 4000;

/// The protocol whose message an event is.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Format {
    #[default]
    Amqp091,
    Amqp10,
}

impl Format {
    /// The headers that an object's table has for `form`.
    pub(crate) fn headers(self, object: &impl Listed, form: Form) -> Value {
        Value::Object(object.object(form, &|cell| match cell {
            Cell::Table(table) => self.table(&table),
            Cell::Term(text, _) => text.into(),
            Cell::Host(address) => host(address).into(),
            other => other.into_json(),
        }))
    }

    /// Arguments or client properties as a field of an event. As in RabbitMQ, an empty table is an
    /// empty list in both formats.
    fn table(self, fields: &FieldTable) -> Value {
        if self == Format::Amqp10 && !fields.is_empty() {
            arguments_to_json(fields)
        } else {
            terms(fields)
        }
    }

    /// The stored properties of an event; `None` if they exceed [`PROPERTIES_BYTES_MAX`].
    fn properties(self, headers: &Map<String, Value>, time_ms: u64) -> Option<Vec<u8>> {
        let stored = match self {
            Format::Amqp091 => BasicProperties {
                headers: Some(table(headers)),
                delivery_mode: Some(2),
                timestamp: Some(time_ms / 1000),
                ..BasicProperties::default()
            }
            .to_bytes(),
            Format::Amqp10 => super::amqp10::properties(headers, time_ms)?,
        };
        let plain = PropertiesRef::new(&stored).without_original();
        (plain.map_or(stored.len(), |it| it.len()) <= PROPERTIES_BYTES_MAX).then_some(stored)
    }
}

pub(crate) struct Event {
    pub(crate) key: &'static str,
    pub(crate) properties: Vec<u8>,
    /// The body of a message for the log exchange.
    pub(crate) log_line: Option<Vec<u8>>,
}

impl Event {
    /// A line of the log of `node`, with RabbitMQ's properties.
    pub(super) fn of_log(level: &'static str, node: &str, line: &[u8]) -> Event {
        let mut headers = FieldTable::new();
        headers.insert("node", node);
        let properties = BasicProperties {
            content_type: Some(ShortStr::truncated(b"text/plain")),
            headers: Some(headers),
            timestamp: Some(now_ms() / 1000),
            ..BasicProperties::default()
        };
        Event {
            key: level,
            properties: properties.to_bytes(),
            log_line: Some(line.to_vec()),
        }
    }

    /// Leaves out the headers that are null, and the largest ones while the rest is too large.
    pub(super) fn new(key: &'static str, headers: Value, time_ms: u64, format: Format) -> Event {
        let mut headers = match headers {
            Value::Object(headers) => headers,
            _ => Map::new(),
        };
        headers.retain(|_, value| !value.is_null());
        if format == Format::Amqp091 {
            headers.insert("timestamp_in_ms".to_owned(), time_ms.into());
        }
        loop {
            if let Some(properties) = format.properties(&headers, time_ms) {
                return Event {
                    key,
                    properties,
                    log_line: None,
                };
            }
            let size = |value: &Value| value.to_string().len();
            let largest = headers.values().map(size).max();
            headers.retain(|_, value| Some(size(value)) != largest);
        }
    }
}

/// The system's time, in milliseconds since 1970.
pub(super) fn now_ms() -> u64 {
    let now = leveret_host::wall_time().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| now.as_millis() as u64)
}

fn table(fields: &Map<String, Value>) -> FieldTable {
    let pair = |(name, value): (&String, _)| (ShortStr::truncated(name.as_bytes()), field(value));
    fields.iter().map(pair).collect()
}

fn field(value: &Value) -> FieldValue {
    match value {
        Value::Null => "null".into(),
        Value::Bool(flag) => FieldValue::Bool(*flag),
        Value::Number(number) => match number.as_i64() {
            Some(whole) => FieldValue::Long(whole),
            None => FieldValue::Double(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => text.as_str().into(),
        Value::Array(items) => FieldValue::Array(items.iter().map(field).collect()),
        Value::Object(fields) => FieldValue::Table(table(fields)),
    }
}

/// Arguments in the form of RabbitMQ's events: a list of texts such as `{<<"a">>,long,1}`.
fn terms(arguments: &FieldTable) -> Value {
    let terms = arguments.iter().map(|(name, value)| {
        let single = FieldTable::from_iter([(name.clone(), value.clone())]);
        let list = FieldValue::Table(single).to_term();
        list.trim_matches(['[', ']']).to_owned()
    });
    terms.collect()
}

/// An IP address as an Erlang tuple.
pub(crate) fn host(address: IpAddr) -> String {
    let parts = match address.to_canonical() {
        IpAddr::V4(ip) => ip.octets().map(|part| part.to_string()).join(","),
        IpAddr::V6(ip) => ip.segments().map(|part| part.to_string()).join(","),
    };
    format!("{{{parts}}}")
}
