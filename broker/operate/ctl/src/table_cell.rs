//! Formats an AMQP table as a cell of a list.

use leveret_amqp_codec::{FieldTable, FieldValue};
use serde_json::{Value, json};

use crate::protocol::cell;

/// A cell for an AMQP table: untyped Erlang terms in text output, typed fields in JSON.
pub fn arguments(table: &FieldTable) -> Value {
    cell(term_of_table(table), typed_table(table))
}

fn term_of_table(table: &FieldTable) -> String {
    let fields: Vec<String> = table
        .iter()
        .map(|(name, value)| format!("{{\"{}\",{}}}", name.to_string_lossy(), term(value)))
        .collect();
    format!("[{}]", fields.join(","))
}

fn term(value: &FieldValue) -> String {
    match value {
        FieldValue::LongStr(octets) | FieldValue::Binary(octets) => {
            format!("\"{}\"", String::from_utf8_lossy(octets))
        }
        FieldValue::Table(table) => term_of_table(table),
        FieldValue::Array(values) => {
            let items: Vec<String> = values.iter().map(term).collect();
            format!("[{}]", items.join(","))
        }
        FieldValue::Void => "undefined".to_owned(),
        FieldValue::Bool(value) => value.to_string(),
        FieldValue::Float(value) => value.to_string(),
        FieldValue::Double(value) => value.to_string(),
        FieldValue::Timestamp(value) => value.to_string(),
        FieldValue::Decimal { scale, value } => format!("{{{scale},{value}}}"),
        integer => integer
            .as_integer()
            .map_or_else(String::new, |n| n.to_string()),
    }
}

fn typed_table(table: &FieldTable) -> Value {
    let field = |(name, value): (&leveret_amqp_codec::ShortStr, &FieldValue)| {
        let (kind, value) = typed(value);
        json!([name.to_string_lossy(), kind, value])
    };
    table
        .iter()
        .map(|(name, value)| field((name, value)))
        .collect()
}

fn typed(value: &FieldValue) -> (&'static str, Value) {
    let integer = || value.as_integer().map_or(Value::Null, Value::from);
    match value {
        FieldValue::Bool(value) => ("bool", json!(value)),
        FieldValue::Byte(_) => ("byte", integer()),
        FieldValue::UnsignedByte(_) => ("unsignedbyte", integer()),
        FieldValue::Short(_) => ("short", integer()),
        FieldValue::UnsignedShort(_) => ("unsignedshort", integer()),
        FieldValue::Int(_) => ("signedint", integer()),
        FieldValue::UnsignedInt(_) => ("unsignedint", integer()),
        FieldValue::Long(_) => ("long", integer()),
        FieldValue::Float(value) => ("float", json!(value)),
        FieldValue::Double(value) => ("double", json!(value)),
        FieldValue::Decimal { scale, value } => ("decimal", json!([scale, value])),
        FieldValue::LongStr(octets) => ("longstr", json!(String::from_utf8_lossy(octets))),
        FieldValue::Binary(octets) => ("binary", json!(String::from_utf8_lossy(octets))),
        FieldValue::Timestamp(value) => ("timestamp", json!(value)),
        FieldValue::Void => ("void", Value::Null),
        FieldValue::Table(table) => ("table", typed_table(table)),
        FieldValue::Array(values) => {
            let items = values.iter().map(|value| {
                let (kind, value) = typed(value);
                json!([kind, value])
            });
            ("array", items.collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_formatted_as_in_rabbitmq() {
        let table: FieldTable = [
            ("x-max-length", FieldValue::Int(100)),
            ("a", FieldValue::from("b")),
            ("t", FieldValue::Table(FieldTable::new())),
            ("l", FieldValue::Array(vec![FieldValue::Bool(true)])),
        ]
        .into_iter()
        .map(|(name, value)| {
            (
                leveret_amqp_codec::ShortStr::truncated(name.as_bytes()),
                value,
            )
        })
        .collect();
        let expected = cell(
            "[{\"x-max-length\",100},{\"a\",\"b\"},{\"t\",[]},{\"l\",[true]}]",
            json!([
                ["x-max-length", "signedint", 100],
                ["a", "longstr", "b"],
                ["t", "table", []],
                ["l", "array", [["bool", true]]]
            ]),
        );
        assert_eq!(arguments(&table), expected);
    }
}
