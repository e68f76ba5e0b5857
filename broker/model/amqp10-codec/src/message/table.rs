//! Converts values to and from those of 0-9-1 field tables.

use leveret_amqp_codec::field_table::{decode_table, encode_value};
use leveret_amqp_codec::{FieldTable, FieldValue};

use super::{METADATA_BYTES_MAX, UUID_PREFIX};
use crate::encode::{self, LIST, MAP, put, put_compound};
use crate::{Malformed, Value};

pub(super) const TOO_LARGE: Malformed = Malformed("properties and annotations exceed 120 KiB");

/// Appends what `write` adds, after its 32-bit length.
pub(super) fn put_long(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[0; 4]);
    let start = out.len();
    write(out);
    let size = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&size.to_be_bytes());
}

/// Appends a table's field, unless 0-9-1 cannot express its name or value.
pub(super) fn put_field(out: &mut Vec<u8>, name: &[u8], value: Value<'_>) {
    let start = out.len();
    if let Ok(size) = u8::try_from(name.len()) {
        out.push(size);
        out.extend_from_slice(name);
        if !put_field_value(out, value) {
            out.truncate(start);
        }
    }
}

fn put_fields(out: &mut Vec<u8>, map: Value<'_>) {
    for (name, value) in map
        .pairs()
        .filter_map(|(key, value)| Some((key.bytes()?, value)))
    {
        put_field(out, name, value);
    }
}

/// Appends a value that has passed [`Value::check`]. Stops once `out` is too large.
fn put_field_value(out: &mut Vec<u8>, value: Value<'_>) -> bool {
    let mut sized = |tag, write: &dyn Fn(&mut Vec<u8>)| {
        out.push(tag);
        if out.len() <= METADATA_BYTES_MAX {
            put_long(out, write);
        }
        true
    };
    let simple = match value {
        Value::Null => FieldValue::Void,
        Value::Bool(flag) => FieldValue::Bool(flag),
        Value::Ubyte(n) => FieldValue::UnsignedByte(n),
        Value::Ushort(n) => FieldValue::UnsignedShort(n),
        Value::Uint(n) => FieldValue::UnsignedInt(n),
        Value::Ulong(n) => FieldValue::Long(n.cast_signed()),
        Value::Byte(n) => FieldValue::Byte(n),
        Value::Short(n) => FieldValue::Short(n),
        Value::Int(n) => FieldValue::Int(n),
        Value::Long(n) => FieldValue::Long(n),
        Value::Float(n) if n.is_finite() => FieldValue::Float(n),
        Value::Double(n) if n.is_finite() => FieldValue::Double(n),
        Value::Timestamp(ms @ 0..) => FieldValue::Timestamp(ms.cast_unsigned() / 1000),
        Value::Uuid(uuid) => urn(uuid).into(),
        Value::Binary(bytes) | Value::Str(bytes) | Value::Symbol(bytes) => {
            return sized(b'S', &|out| out.extend_from_slice(bytes));
        }
        Value::List(items) | Value::Array(items) => {
            return sized(b'A', &|out| {
                items.for_each(|it| _ = put_field_value(out, it))
            });
        }
        Value::Map(_) => return sized(b'F', &|out| put_fields(out, value)),
        _ => return false,
    };
    encode_value(&simple, out);
    true
}

/// Converts a map. Null is an empty one.
pub fn to_table(map: Value<'_>) -> Result<FieldTable, Malformed> {
    if !matches!(map, Value::Map(_) | Value::Null) {
        return Err(Malformed("expected a map"));
    }
    map.check()?;
    let bytes = encode::to_vec(|out| put_fields(out, map));
    decode_table(&bytes)
        .ok()
        .filter(|_| bytes.len() <= METADATA_BYTES_MAX)
        .ok_or(TOO_LARGE)
}

pub(super) fn urn(uuid: &[u8; 16]) -> String {
    let mut urn = format!("{UUID_PREFIX}{:032x}", u128::from_be_bytes(*uuid));
    for digits in [20, 16, 12, 8] {
        urn.insert(UUID_PREFIX.len() + digits, '-');
    }
    urn
}

/// A string, or a binary if `bytes` are not UTF-8.
#[inline]
pub fn text(bytes: &[u8]) -> Value<'_> {
    std::str::from_utf8(bytes).map_or(Value::Binary(bytes), Value::from)
}

pub(super) fn timestamp(seconds: u64) -> Value<'static> {
    Value::Timestamp(seconds.cast_signed().saturating_mul(1000))
}

/// Appends a table as a map with string keys.
pub fn put_table(out: &mut Vec<u8>, table: &FieldTable) {
    put_map(out, table, text);
}

/// The key of a nested table's field: a symbol, unless the name is not ASCII.
fn nested_key(name: &[u8]) -> Value<'_> {
    if name.is_ascii() {
        Value::Symbol(name)
    } else {
        text(name)
    }
}

fn put_map(out: &mut Vec<u8>, table: &FieldTable, key: fn(&[u8]) -> Value<'_>) {
    put_compound(out, MAP, |out| {
        for (name, value) in table {
            put(out, key(name.as_bytes()));
            put_converted(out, value);
        }
        2 * table.len()
    });
}

/// Appends a table's value in the encoding of AMQP 1.0.
pub(super) fn put_converted(out: &mut Vec<u8>, value: &FieldValue) {
    let simple = match *value {
        FieldValue::Void => Value::Null,
        FieldValue::Bool(flag) => Value::Bool(flag),
        FieldValue::UnsignedByte(n) => Value::Ubyte(n),
        FieldValue::UnsignedShort(n) => Value::Ushort(n),
        FieldValue::UnsignedInt(n) => Value::Uint(n),
        FieldValue::Byte(n) => Value::Byte(n),
        FieldValue::Short(n) => Value::Short(n),
        FieldValue::Int(n) => Value::Int(n),
        FieldValue::Long(n) => Value::Long(n),
        FieldValue::Float(n) => Value::Float(n),
        FieldValue::Double(n) => Value::Double(n),
        FieldValue::Decimal { scale, value } => {
            Value::Double(f64::from(value) / 10_f64.powi(scale.into()))
        }
        FieldValue::Timestamp(seconds) => timestamp(seconds),
        FieldValue::LongStr(ref bytes) => text(bytes),
        FieldValue::Binary(ref bytes) => Value::Binary(bytes),
        FieldValue::Table(ref table) => return put_map(out, table, nested_key),
        FieldValue::Array(ref values) => {
            return put_compound(out, LIST, |out| {
                values.iter().for_each(|it| put_converted(out, it));
                values.len()
            });
        }
    };
    put(out, simple);
}
