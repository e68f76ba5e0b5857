//! Encodes an event as an AMQP 1.0 message whose annotations describe the object.

use leveret_amqp10_codec::Value;
use leveret_amqp10_codec::descriptor::{HEADER, MESSAGE_ANNOTATIONS, PROPERTIES};
use leveret_amqp10_codec::encode::{self, LIST, MAP, put, put_compound};
use leveret_amqp10_codec::message::{Sections, inbound};
use serde_json::{Map, Value as Json};

/// The position of `creation-time` in the properties section.
const CREATION_TIME: usize = 9;

/// The stored properties of the event; `None` if `fields` are too large or too deeply nested.
pub(super) fn properties(fields: &Map<String, Json>, time_ms: u64) -> Option<Vec<u8>> {
    let is_durable = Value::Bool(true);
    let mut message = encode::composite(HEADER, &[is_durable]);
    encode::put_descriptor(&mut message, MESSAGE_ANNOTATIONS);
    put_map(&mut message, fields, |out, name| {
        let key = format!("x-opt-{}", name.replace('_', "-"));
        put(out, Value::Symbol(key.as_bytes()));
    });
    let mut properties = [Value::Null; CREATION_TIME + 1];
    properties[CREATION_TIME] = Value::Timestamp(time_ms.cast_signed());
    encode::put_composite(&mut message, PROPERTIES, &properties);
    encode::put_data_prefix(&mut message, 0);
    let mut stored = Vec::new();
    inbound::convert(&Sections::parse(&message).ok()?, false, &mut stored).ok()?;
    Some(stored)
}

fn put_map(out: &mut Vec<u8>, fields: &Map<String, Json>, put_key: fn(&mut Vec<u8>, &str)) {
    put_compound(out, MAP, |out| {
        for (name, value) in fields {
            put_key(out, name);
            put_json(out, value);
        }
        2 * fields.len()
    });
}

fn put_json(out: &mut Vec<u8>, value: &Json) {
    match value {
        Json::Null => put(out, Value::Null),
        Json::Bool(flag) => put(out, Value::Bool(*flag)),
        Json::Number(number) => match number.as_i64() {
            Some(whole) => put(out, Value::Long(whole)),
            None => put(out, Value::Double(number.as_f64().unwrap_or_default())),
        },
        Json::String(text) => put(out, text.as_str().into()),
        Json::Array(items) => put_compound(out, LIST, |out| {
            items.iter().for_each(|item| put_json(out, item));
            items.len()
        }),
        Json::Object(fields) => put_map(out, fields, |out, name| put(out, name.into())),
    }
}
