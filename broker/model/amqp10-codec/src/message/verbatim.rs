//! Messages of the stream protocol, whose consumers get exactly the published bytes.
//!
//! Outside a chunk, such a message has the form of one of AMQP 1.0, so the other protocols read it
//! without a case of their own. Its original has one of three forms, which need cluster version 8:
//!
//! | original | published bytes |
//! |---|---|
//! | [`VERBATIM_KIND`], filter value | the body as one data section in its shortest encoding |
//! | [`VERBATIM_KIND`], filter value, an [`Original`] | any other valid message; the first field is a binary with all sections before the properties |
//! | [`OPAQUE_KIND`], filter value | the body, which is not a valid message |
//!
//! The filter value is an AMQP 1.0 binary or null.

use std::borrow::Cow;
use std::collections::BTreeSet;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::{NO_PROPERTIES, append_original};

use super::added::Added;
use super::outbound::{self, Content};
use super::{OPAQUE_KIND, Original, Sections, VERBATIM_KIND, inbound};
use crate::Value;
use crate::encode::{put, put_data_prefix};

/// The filter value of a migrated message, which RabbitMQ does not reveal. It matches every filter.
pub const UNKNOWN_FILTER_VALUE: &[u8] = b"\0*";
/// The stored properties of the most common message, which has only data and no filter value.
const PLAIN_PROPERTIES: &[u8] = &[0, 1, 0, 0, 0, 2, VERBATIM_KIND, 0x40];

/// The data of a message that [`put_data_prefix`] restores.
#[inline]
fn plain_data(message: &[u8]) -> Option<&[u8]> {
    match message.strip_prefix(b"\x00\x53\x75")? {
        [0xa0, length, data @ ..] => (usize::from(*length) == data.len()).then_some(data),
        [0xb0, rest @ ..] => {
            let (length, data) = rest.split_first_chunk()?;
            let is_whole = u32::from_be_bytes(*length) as usize == data.len();
            (is_whole && data.len() > u8::MAX.into()).then_some(data)
        }
        _ => None,
    }
}

fn put_start(out: &mut Vec<u8>, kind: u8, filter: Option<&[u8]>) {
    out.push(kind);
    put(out, filter.map_or(Value::Null, Value::Binary));
}

/// Replaces `out` with the stored properties of a message whose published bytes are its body.
pub fn store_opaque(filter: Option<&[u8]>, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&NO_PROPERTIES);
    append_original(out, |out| put_start(out, OPAQUE_KIND, filter));
}

/// Replaces `out` with the stored properties of a published message, and returns its stored body.
pub fn store_verbatim<'a>(
    message: &'a [u8],
    filter: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Cow<'a, [u8]> {
    let data = plain_data(message);
    if data.is_none()
        && !message.is_empty()
        && let Ok(sections) = Sections::parse(message)
        && inbound::convert_properties(&sections, out).is_ok()
    {
        let bare_bytes = sections.bare_head.len() + sections.body.len() + sections.footer.len();
        let mut body = Cow::default();
        append_original(out, |out| {
            put_start(out, VERBATIM_KIND, filter);
            put(out, Value::Binary(&message[..message.len() - bare_bytes]));
            body = inbound::put_bare_message(&sections, out);
        });
        return body;
    }
    out.clear();
    if data.is_some() && filter.is_none() {
        out.extend_from_slice(PLAIN_PROPERTIES);
    } else {
        let kind = data.map_or(OPAQUE_KIND, |_| VERBATIM_KIND);
        out.extend_from_slice(&NO_PROPERTIES);
        append_original(out, |out| put_start(out, kind, filter));
    }
    data.unwrap_or(message).into()
}

/// An original of the stream protocol.
pub(super) struct Verbatim<'a> {
    is_opaque: bool,
    filter: Option<&'a [u8]>,
    fields: &'a [u8],
}

impl<'a> Verbatim<'a> {
    pub fn of(added: Added<'a>) -> Option<Verbatim<'a>> {
        let (&kind @ (VERBATIM_KIND | OPAQUE_KIND), mut fields) = added.original.split_first()?
        else {
            return None;
        };
        let filter = Value::read(&mut fields).ok()?.bytes();
        Some(Verbatim {
            is_opaque: kind == OPAQUE_KIND,
            filter,
            fields,
        })
    }

    /// The sections before the properties, and the original without its annotations.
    pub fn split(mut self) -> Option<(&'a [u8], Original<'a>)> {
        let head = Value::read(&mut self.fields).ok()?.bytes()?;
        Some((head, Original::read(Value::Null, self.fields)?))
    }
}

/// Appends a stored message for a client of the stream protocol up to its body, and returns the
/// parts that follow. A message of another protocol is converted to AMQP 1.0.
#[inline]
pub fn restore_verbatim<'a>(content: Content<'a>, out: &mut Vec<u8>) -> [&'a [u8]; 2] {
    let (_, _, stored, body) = content;
    if stored == PLAIN_PROPERTIES {
        put_data_prefix(out, body.len());
        return [body, &[]];
    }
    restore(stored, body, out).unwrap_or_else(|| {
        let rest = outbound::convert(content, stored, false, out);
        [rest.body, rest.footer]
    })
}

fn restore<'a>(stored: &'a [u8], body: &'a [u8], out: &mut Vec<u8>) -> Option<[&'a [u8]; 2]> {
    let verbatim = Verbatim::of(Added::of(stored))?;
    if verbatim.fields.is_empty() {
        if !verbatim.is_opaque {
            put_data_prefix(out, body.len());
        }
        return Some([body, &[]]);
    }
    let (head, original) = verbatim
        .split()
        .filter(|(_, original)| original.fits(body))?;
    out.extend_from_slice(head);
    Some([original.put_bare_message(body, out), original.footer])
}

/// The filter values that a consumer of a stream asks for, in any protocol.
#[derive(Debug)]
pub struct StreamFilter {
    /// The wanted values.
    pub values: BTreeSet<Vec<u8>>,
    /// Messages without a value match too.
    pub matches_unfiltered: bool,
}

impl StreamFilter {
    /// Whether the consumer gets a message with these stored properties. The other protocols give
    /// the value in the header `x-stream-filter-value`.
    pub fn matches(&self, stored: &[u8]) -> bool {
        let value = match Verbatim::of(Added::of(stored)) {
            Some(verbatim) => verbatim.filter,
            None => PropertiesRef::new(stored)
                .headers()
                .and_then(|headers| headers.get(b"x-stream-filter-value")?.as_longstr()),
        };
        self.matches_value(value)
    }

    /// Whether the consumer gets a message with this filter value.
    pub fn matches_value(&self, value: Option<&[u8]>) -> bool {
        value.map_or(self.matches_unfiltered, |value| {
            value == UNKNOWN_FILTER_VALUE || self.values.contains(value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_choice_of_sections_is_restored_exactly_also_when_damaged() {
        let sections: [&[u8]; 9] = [
            b"\0Sp\xc0\x02\x01A",
            b"\0Sq\xc1\x01\0",
            b"\0Sr\xc1\x07\x02\xa3\x03x-aA",
            b"\0Ss\xc0\x04\x01\xa1\x01i",
            b"\0St\xc1\x05\x02\xa1\x01kA",
            b"\0Su\xa0\x02ab",
            b"\0Su\xb0\0\0\0\x01c",
            b"\0Sw\xa1\x01v",
            b"\0Sx\xc1\x01\0",
        ];
        for choice in 0..1 << sections.len() {
            let chosen = (0..sections.len()).filter(|index| choice >> index & 1 == 1);
            let whole = Vec::from_iter(chosen.flat_map(|index| sections[index]).copied());
            for damaged in 0..=whole.len() {
                let mut message = whole.clone();
                if let Some(byte) = message.get_mut(damaged) {
                    *byte ^= 1;
                }
                let filter = (damaged % 2 == 0).then_some(&b"value"[..]);
                let (mut stored, mut restored) = (Vec::new(), Vec::new());
                let body = store_verbatim(&message, filter, &mut stored);
                let rest = restore_verbatim((b"", b"s", &stored, &body), &mut restored);
                restored.extend(rest.concat());
                assert_eq!(restored, message);
                assert_eq!(Verbatim::of(Added::of(&stored)).unwrap().filter, filter);
            }
        }
    }
}
