//! Encodes values. The `put` functions append; the others return bytes for [`Value::Encoded`].

use crate::{Items, Value};

/// The constructor of a list with a 32-bit size.
pub const LIST: u8 = 0xd0;
/// The same for a map.
pub const MAP: u8 = 0xd1;
/// The same for a string.
pub const STRING: u8 = 0xb1;
/// The same for a symbol.
pub const SYMBOL: u8 = 0xb3;
const BINARY: u8 = 0xb0;
const ARRAY: u8 = 0xf0;

#[inline]
fn put_fixed(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    out.push(code);
    out.extend_from_slice(bytes);
}

#[inline]
fn put_size(out: &mut Vec<u8>, wide_code: u8, size: usize) {
    match u8::try_from(size) {
        Ok(size) => out.extend_from_slice(&[wide_code - 0x10, size]),
        Err(_) => put_fixed(out, wide_code, &(size as u32).to_be_bytes()),
    }
}

#[inline]
fn put_sized(out: &mut Vec<u8>, wide_code: u8, bytes: &[u8]) {
    put_size(out, wide_code, bytes.len());
    out.extend_from_slice(bytes);
}

fn put_items(out: &mut Vec<u8>, code: u8, items: Items<'_>) {
    put_compound(out, code, |out| {
        out.extend(items.constructor);
        out.extend_from_slice(items.bytes);
        items.count as usize
    });
}

/// Appends a value.
#[inline]
pub fn put(out: &mut Vec<u8>, value: Value<'_>) {
    match value {
        Value::Null => out.push(0x40),
        Value::Bool(flag) => out.push(if flag { 0x41 } else { 0x42 }),
        Value::Ubyte(n) => put_fixed(out, 0x50, &[n]),
        Value::Ushort(n) => put_fixed(out, 0x60, &n.to_be_bytes()),
        Value::Uint(0) => out.push(0x43),
        Value::Uint(n @ 1..=255) => put_fixed(out, 0x52, &[n as u8]),
        Value::Uint(n) => put_fixed(out, 0x70, &n.to_be_bytes()),
        Value::Ulong(n @ 0..=255) => put_fixed(out, 0x53, &[n as u8]),
        Value::Ulong(n) => put_fixed(out, 0x80, &n.to_be_bytes()),
        Value::Byte(n) => put_fixed(out, 0x51, &n.to_be_bytes()),
        Value::Short(n) => put_fixed(out, 0x61, &n.to_be_bytes()),
        Value::Int(n) => put_fixed(out, 0x71, &n.to_be_bytes()),
        Value::Long(n) => put_fixed(out, 0x81, &n.to_be_bytes()),
        Value::Float(n) => put_fixed(out, 0x72, &n.to_be_bytes()),
        Value::Double(n) => put_fixed(out, 0x82, &n.to_be_bytes()),
        Value::Timestamp(n) => put_fixed(out, 0x83, &n.to_be_bytes()),
        Value::Uuid(bytes) => put_fixed(out, 0x98, bytes),
        Value::Binary(bytes) => put_sized(out, BINARY, bytes),
        Value::Str(bytes) => put_sized(out, STRING, bytes),
        Value::Symbol(bytes) => put_sized(out, SYMBOL, bytes),
        Value::Opaque(code, bytes) => put_fixed(out, code, bytes),
        Value::List(items) => put_items(out, LIST, items),
        Value::Map(items) => put_items(out, MAP, items),
        Value::Array(items) => put_items(out, ARRAY, items),
        Value::Encoded(bytes) => out.extend_from_slice(bytes),
    }
}

/// Appends a [`LIST`] or [`MAP`]. `write` appends the elements and returns their number.
#[inline]
pub fn put_compound(out: &mut Vec<u8>, code: u8, write: impl FnOnce(&mut Vec<u8>) -> usize) {
    put_fixed(out, code, &[0; 8]);
    let start = out.len();
    let count = write(out) as u64;
    let size = (out.len() - start + 4) as u64;
    out[start - 8..start].copy_from_slice(&(size << 32 | count).to_be_bytes());
}

/// Appends the descriptor of the next value.
#[inline]
pub fn put_descriptor(out: &mut Vec<u8>, code: u64) {
    out.push(0);
    put(out, Value::Ulong(code));
}

/// Appends a described list, without its trailing nulls.
#[inline]
pub fn put_composite(out: &mut Vec<u8>, code: u64, fields: &[Value<'_>]) {
    put_descriptor(out, code);
    let Some(last) = fields.iter().rposition(|field| !field.is_null()) else {
        return out.push(0x45);
    };
    put_compound(out, LIST, |out| {
        fields[..=last].iter().for_each(|field| put(out, *field));
        last + 1
    });
}

/// Appends the start of a data section whose `size` bytes follow.
#[inline]
pub fn put_data_prefix(out: &mut Vec<u8>, size: usize) {
    out.extend_from_slice(&[0, 0x53, crate::descriptor::DATA as u8]);
    put_size(out, BINARY, size);
}

/// Returns the bytes that `write` appends.
pub fn to_vec(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}

/// Encodes a described list.
pub fn composite(code: u64, fields: &[Value<'_>]) -> Vec<u8> {
    to_vec(|out| put_composite(out, code, fields))
}

/// Encodes a list.
pub fn list<'a>(elements: impl IntoIterator<Item = Value<'a>>) -> Vec<u8> {
    compound(LIST, &mut elements.into_iter())
}

/// Encodes a map.
pub fn map<'a>(pairs: impl IntoIterator<Item = (Value<'a>, Value<'a>)>) -> Vec<u8> {
    compound(MAP, &mut pairs.into_iter().flat_map(<[Value<'a>; 2]>::from))
}

fn compound(code: u8, elements: &mut dyn Iterator<Item = Value<'_>>) -> Vec<u8> {
    to_vec(|out| {
        put_compound(out, code, |out| {
            elements.inspect(|it| put(out, *it)).count()
        })
    })
}

/// Encodes an array of [`STRING`], [`SYMBOL`] or [`MAP`] elements. A map comes from [`map`].
pub fn array(code: u8, elements: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let write = |out: &mut Vec<u8>| {
        out.push(code);
        for element in elements {
            match element.as_ref() {
                [MAP, sized @ ..] if code == MAP => out.extend_from_slice(sized),
                bytes => out.extend((bytes.len() as u32).to_be_bytes().iter().chain(bytes)),
            }
        }
        elements.len()
    };
    to_vec(|out| put_compound(out, ARRAY, write))
}
