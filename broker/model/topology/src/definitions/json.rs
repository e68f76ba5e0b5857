//! Converts arguments to and from plain JSON. An export loses the AMQP types, and an import infers
//! them as RabbitMQ does.

use leveret_amqp_codec::{FieldTable, FieldValue, ShortStr};
use serde_json::{Map, Value};

use crate::model::Arguments;

/// The maximum nesting depth of an argument, for both import and export.
const DEPTH_MAX: usize = 32;

/// Converts a JSON object to arguments. Integers become `long`, other numbers `double`, and strings
/// `longstr`.
///
/// # Errors
/// A value is null, a name is too long, a number is too large, or the nesting is too deep.
pub fn arguments(fields: &Map<String, Value>) -> Result<Arguments, String> {
    table(fields, DEPTH_MAX, false).map(Arguments::from)
}

/// Converts the output of [`object`] back to a table. Null becomes a void value, and an integer
/// beyond `long` a timestamp, the only type that holds one.
///
/// # Errors
/// A name is too long, or the nesting is too deep.
pub fn exported(fields: &Map<String, Value>) -> Result<Arguments, String> {
    table(fields, DEPTH_MAX, true).map(Arguments::from)
}

fn table(
    fields: &Map<String, Value>,
    depth: usize,
    is_exported: bool,
) -> Result<FieldTable, String> {
    fields
        .iter()
        .map(|(name, value)| {
            let short = ShortStr::new(name.as_bytes())
                .map_err(|_| format!("the name of an argument is too long: '{name}'"))?;
            Ok((short, field(name, value, depth, is_exported)?))
        })
        .collect()
}

fn field(name: &str, value: &Value, depth: usize, is_exported: bool) -> Result<FieldValue, String> {
    // An export has null in place of the values beyond the depth limit.
    if is_exported && value.is_null() {
        return Ok(FieldValue::Void);
    }
    let deeper = depth
        .checked_sub(1)
        .ok_or_else(|| format!("argument '{name}' is too deep"))?;
    Ok(match value {
        Value::Null => return Err(format!("argument '{name}' is null")),
        Value::Bool(value) => FieldValue::Bool(*value),
        Value::String(text) => FieldValue::from(text.as_str()),
        Value::Number(number) => match (number.as_i64(), number.as_u64(), number.as_f64()) {
            (Some(number), ..) => FieldValue::Long(number),
            (None, Some(seconds), _) if is_exported => FieldValue::Timestamp(seconds),
            (None, None, Some(float)) => FieldValue::Double(float),
            _ => return Err(format!("argument '{name}' is too large: {number}")),
        },
        Value::Array(values) => FieldValue::Array(
            values
                .iter()
                .map(|value| field(name, value, deeper, is_exported))
                .collect::<Result<_, _>>()?,
        ),
        Value::Object(fields) => FieldValue::Table(table(fields, deeper, is_exported)?),
    })
}

/// Converts arguments to a JSON object. Invalid UTF-8 gets replacement characters, and non-finite
/// numbers become null. Values beyond the depth limit also become null, because clients can nest
/// deeper than JSON parsers accept.
pub fn object(arguments: &FieldTable) -> Value {
    plain_table(arguments, DEPTH_MAX)
}

fn plain_table(fields: &FieldTable, depth: usize) -> Value {
    let fields = fields
        .iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), plain(value, depth)));
    Value::Object(fields.collect())
}

fn plain(value: &FieldValue, depth: usize) -> Value {
    let Some(deeper) = depth.checked_sub(1) else {
        return Value::Null;
    };
    match value {
        FieldValue::Bool(value) => Value::Bool(*value),
        FieldValue::LongStr(octets) | FieldValue::Binary(octets) => {
            Value::String(String::from_utf8_lossy(octets).into_owned())
        }
        FieldValue::Float(value) => Value::from(f64::from(*value)),
        FieldValue::Double(value) => Value::from(*value),
        FieldValue::Decimal { scale, value } => {
            Value::from(f64::from(*value) / 10f64.powi(i32::from(*scale)))
        }
        FieldValue::Timestamp(value) => Value::from(*value),
        FieldValue::Array(values) => {
            Value::Array(values.iter().map(|value| plain(value, deeper)).collect())
        }
        FieldValue::Table(fields) => plain_table(fields, deeper),
        FieldValue::Void => Value::Null,
        integer => integer.as_integer().map_or(Value::Null, Value::from),
    }
}
