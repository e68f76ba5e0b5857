//! The properties of version 5 (section 2.2.2).

use super::wire::{Reader, put_binary, put_varint};
use crate::failure::{Failure, Reason, ensure};

pub(crate) const PAYLOAD_FORMAT: u8 = 0x01;
pub(crate) const MESSAGE_EXPIRY: u8 = 0x02;
pub(crate) const CONTENT_TYPE: u8 = 0x03;
pub(crate) const RESPONSE_TOPIC: u8 = 0x08;
pub(crate) const CORRELATION_DATA: u8 = 0x09;
pub(crate) const SUBSCRIPTION_ID: u8 = 0x0b;
pub(crate) const SESSION_EXPIRY: u8 = 0x11;
pub(crate) const ASSIGNED_CLIENT_ID: u8 = 0x12;
pub(crate) const AUTHENTICATION_METHOD: u8 = 0x15;
const AUTHENTICATION_DATA: u8 = 0x16;
const REQUEST_PROBLEM_INFORMATION: u8 = 0x17;
pub(crate) const WILL_DELAY: u8 = 0x18;
const REQUEST_RESPONSE_INFORMATION: u8 = 0x19;
const SERVER_REFERENCE: u8 = 0x1c;
pub(crate) const REASON_STRING: u8 = 0x1f;
pub(crate) const RECEIVE_MAXIMUM: u8 = 0x21;
pub(crate) const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;
pub(crate) const TOPIC_ALIAS: u8 = 0x23;
pub(crate) const USER_PROPERTY: u8 = 0x26;
pub(crate) const MAXIMUM_PACKET_SIZE: u8 = 0x27;

// The properties that a client may send in each place, one bit for each identifier.
pub(super) const OF_ANY: u64 = 1 << USER_PROPERTY;
/// The properties that reach subscribers unchanged.
pub(crate) const FORWARDED: u64 =
    OF_ANY | 1 << PAYLOAD_FORMAT | 1 << CONTENT_TYPE | 1 << RESPONSE_TOPIC | 1 << CORRELATION_DATA;
pub(crate) const OF_PUBLISH: u64 = FORWARDED | 1 << MESSAGE_EXPIRY | 1 << TOPIC_ALIAS;
pub(super) const OF_WILL: u64 = FORWARDED | 1 << MESSAGE_EXPIRY | 1 << WILL_DELAY;
pub(super) const OF_ACK: u64 = OF_ANY | 1 << REASON_STRING;
pub(super) const OF_SUBSCRIBE: u64 = OF_ANY | 1 << SUBSCRIPTION_ID;
pub(super) const OF_DISCONNECT: u64 = OF_ACK | 1 << SESSION_EXPIRY | 1 << SERVER_REFERENCE;
pub(super) const OF_CONNECT: u64 = OF_ANY
    | 1 << SESSION_EXPIRY
    | 1 << AUTHENTICATION_METHOD
    | 1 << AUTHENTICATION_DATA
    | 1 << REQUEST_PROBLEM_INFORMATION
    | 1 << REQUEST_RESPONSE_INFORMATION
    | 1 << RECEIVE_MAXIMUM
    | 1 << TOPIC_ALIAS_MAXIMUM
    | 1 << MAXIMUM_PACKET_SIZE;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value<'a> {
    Number(u32),
    Text(&'a str),
    Binary(&'a [u8]),
    Pair(&'a str, &'a str),
}

/// The size of a property that is a fixed-width integer.
fn width(id: u8) -> Option<usize> {
    match id {
        PAYLOAD_FORMAT | REQUEST_PROBLEM_INFORMATION | REQUEST_RESPONSE_INFORMATION => Some(1),
        RECEIVE_MAXIMUM | TOPIC_ALIAS_MAXIMUM | TOPIC_ALIAS => Some(2),
        MESSAGE_EXPIRY | SESSION_EXPIRY | WILL_DELAY | MAXIMUM_PACKET_SIZE => Some(4),
        _ => None,
    }
}

fn read<'a>(reader: &mut Reader<'a>) -> Result<(u8, Value<'a>), Failure> {
    let id = reader.u8()?;
    let value = match (id, width(id)) {
        (_, Some(bytes)) => Value::Number(reader.number(bytes)?),
        (SUBSCRIPTION_ID, _) => Value::Number(reader.varint()? as u32),
        (CORRELATION_DATA | AUTHENTICATION_DATA, _) => Value::Binary(reader.binary()?),
        (USER_PROPERTY, _) => Value::Pair(reader.text()?, reader.text()?),
        _ => Value::Text(reader.text()?),
    };
    Ok((id, value))
}

pub(crate) fn put(out: &mut Vec<u8>, id: u8, value: Value<'_>) {
    out.push(id);
    match (value, width(id)) {
        (Value::Number(number), Some(bytes)) => {
            out.extend_from_slice(&number.to_be_bytes()[4 - bytes..])
        }
        (Value::Number(number), None) => put_varint(out, number as usize),
        (Value::Text(text), _) => put_binary(out, text.as_bytes()),
        (Value::Binary(bytes), _) => put_binary(out, bytes),
        (Value::Pair(name, value), _) => {
            put_binary(out, name.as_bytes());
            put_binary(out, value.as_bytes());
        }
    }
}

/// A valid list of properties.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Properties<'a>(&'a [u8]);

impl<'a> Properties<'a> {
    pub fn validate(bytes: &'a [u8], allowed: u64) -> Result<Properties<'a>, Failure> {
        let (mut reader, mut seen) = (Reader(bytes), 0);
        while !reader.0.is_empty() {
            let (id, value) = read(&mut reader)?;
            let bit = 1_u64.checked_shl(id.into()).unwrap_or(0);
            ensure(
                allowed & bit != 0,
                Reason::Malformed,
                "a property does not belong in its packet",
            )?;
            ensure(
                seen & bit & !OF_ANY == 0,
                Reason::ProtocolError,
                "a property is repeated",
            )?;
            seen |= bit;
            let is_valid = match (id, value) {
                (RECEIVE_MAXIMUM | MAXIMUM_PACKET_SIZE | SUBSCRIPTION_ID, Value::Number(0)) => {
                    false
                }
                (RESPONSE_TOPIC, Value::Text(topic)) => crate::topic::is_topic(topic),
                (_, Value::Number(2..)) => width(id) != Some(1),
                _ => true,
            };
            ensure(
                is_valid,
                Reason::ProtocolError,
                "a property has an invalid value",
            )?;
        }
        Ok(Properties(bytes))
    }

    /// The encoded size.
    #[inline]
    pub fn bytes(self) -> usize {
        self.0.len()
    }

    #[inline]
    pub fn iter(self) -> impl Iterator<Item = (u8, Value<'a>)> {
        let mut reader = Reader(self.0);
        std::iter::from_fn(move || (!reader.0.is_empty()).then(|| read(&mut reader).ok())?)
    }

    #[inline]
    pub fn number(self, wanted: u8) -> Option<u32> {
        self.iter().find_map(|property| match property {
            (id, Value::Number(number)) if id == wanted => Some(number),
            _ => None,
        })
    }
}
