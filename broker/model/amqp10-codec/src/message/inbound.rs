//! Converts a published message to its stored form.

use std::borrow::Cow;

use leveret_amqp_codec::properties::{NO_PROPERTIES, Property, append_original};

use super::table::{TOO_LARGE, put_field, put_long, urn};
use super::{ENCODED_TYPE, METADATA_BYTES_MAX, ORIGINAL_KIND, Sections, is_per_delivery};
use crate::encode::put;
use crate::name::{NAME_BYTES_MAX, unescape};
use crate::{Malformed, Value};

/// Encodes 0-9-1 properties. They must be added in their order.
struct Properties<'a>(&'a mut Vec<u8>);

impl Properties<'_> {
    #[inline]
    fn add(&mut self, property: Property, bytes: &[u8]) {
        let [high, low] = property.flag().to_be_bytes();
        self.0[0] |= high;
        self.0[1] |= low;
        self.0.extend_from_slice(bytes);
    }

    /// Adds a short string, unless it is too long.
    #[inline]
    fn add_text(&mut self, property: Property, text: Option<&[u8]>) {
        if let Some(text) = text
            && let Ok(size) = u8::try_from(text.len())
        {
            self.add(property, &[size]);
            self.0.extend_from_slice(text);
        }
    }

    fn add_id(&mut self, property: Property, id: Value<'_>) {
        match id {
            Value::Str(text) => self.add_text(property, Some(text)),
            Value::Ulong(n) => self.add_text(property, Some(n.to_string().as_bytes())),
            Value::Uuid(uuid) => self.add_text(property, Some(urn(uuid).as_bytes())),
            _ => {}
        }
    }
}

/// Replaces `out` with the message's stored properties, and returns its stored body.
/// `gets_timestamp` says that the node adds properties, which must stay out of the bare message.
pub fn convert<'a>(
    sections: &Sections<'a>,
    gets_timestamp: bool,
    out: &mut Vec<u8>,
) -> Result<Cow<'a, [u8]>, Malformed> {
    convert_properties(sections, out)?;
    if let Some(data) = plain_data(sections).filter(|_| !gets_timestamp) {
        return Ok(data.into());
    }
    let mut body = Cow::Borrowed(&[][..]);
    append_original(out, |out| {
        out.push(ORIGINAL_KIND);
        put(out, sections.annotations);
        body = put_bare_message(sections, out);
    });
    Ok(body)
}

/// Replaces `out` with the 0-9-1 properties of a message.
#[inline]
pub(super) fn convert_properties(
    sections: &Sections<'_>,
    out: &mut Vec<u8>,
) -> Result<(), Malformed> {
    out.clear();
    out.extend_from_slice(&NO_PROPERTIES);
    put_properties(sections, Properties(out))?;
    if out.len() > METADATA_BYTES_MAX {
        return Err(TOO_LARGE);
    }
    Ok(())
}

/// Appends the fields of an original after the first, and returns the stored body.
#[inline]
pub(super) fn put_bare_message<'a>(sections: &Sections<'a>, out: &mut Vec<u8>) -> Cow<'a, [u8]> {
    let mut body = Cow::Borrowed(&[][..]);
    put(out, Value::Binary(sections.bare_head));
    put(out, Value::Binary(sections.footer));
    let mut rest = sections.body;
    while let Some((prefix, part)) = next_part(&mut rest, sections.is_encoded) {
        put(out, Value::Binary(prefix));
        put(out, Value::Uint(part.len() as u32));
        if body.is_empty() {
            body = part.into()
        } else {
            body.to_mut().extend_from_slice(part)
        }
    }
    body
}

/// The body of a message that needs no original, because the conversion back gives the same bytes.
#[inline]
fn plain_data<'a>(sections: &Sections<'a>) -> Option<&'a [u8]> {
    let data = sections.content.bytes()?;
    let shortest_prefix = if data.len() <= u8::MAX.into() { 5 } else { 8 };
    let is_plain = !sections.is_encoded
        && sections.body.len() == shortest_prefix + data.len()
        && sections.annotations.is_null()
        && sections.bare_head.is_empty()
        && sections.footer.is_empty();
    is_plain.then_some(data)
}

/// Takes the next part of the stored body, and the bytes before it, from the body's sections.
fn next_part<'a>(rest: &mut &'a [u8], is_encoded: bool) -> Option<(&'a [u8], &'a [u8])> {
    if is_encoded && !rest.is_empty() {
        return Some((&[], std::mem::take(rest)));
    }
    let start = *rest;
    let data = Value::read_described(rest)
        .ok()?
        .1
        .bytes()
        .unwrap_or_default();
    Some((start.get(..start.len() - rest.len() - data.len())?, data))
}

fn put_properties(sections: &Sections<'_>, mut out: Properties<'_>) -> Result<(), Malformed> {
    let [durable, priority, ttl] = sections.header.fields()?;
    let [
        id,
        user,
        _,
        _,
        reply_to,
        correlation,
        content_type,
        encoding,
        _,
        created,
        group,
    ] = sections.properties.fields()?;
    out.add_text(Property::ContentType, content_type.bytes());
    out.add_text(Property::ContentEncoding, encoding.bytes());
    let start = out.0.len();
    put_long(out.0, |out| {
        put_headers(sections, out);
        put_id_header(out, b"x-message-id", id);
        put_id_header(out, b"x-correlation-id", correlation);
    });
    if out.0.len() > start + size_of::<u32>() {
        out.add(Property::Headers, &[])
    } else {
        out.0.truncate(start)
    }
    if !durable.is_null() {
        out.add(Property::DeliveryMode, &[1 + u8::from(durable.flag()?)]);
    }
    if !priority.is_null() {
        out.add(Property::Priority, &[priority.number()?]);
    }
    out.add_id(Property::CorrelationId, correlation);
    match reply_to.text().and_then(|it| it.strip_prefix("/queues/")) {
        Some(queue) => out.add_text(
            Property::ReplyTo,
            unescape(queue).as_deref().map(str::as_bytes),
        ),
        None => out.add_text(Property::ReplyTo, reply_to.bytes()),
    }
    if !ttl.is_null() {
        out.add_text(
            Property::Expiration,
            Some(ttl.number::<u32>()?.to_string().as_bytes()),
        );
    }
    out.add_id(Property::MessageId, id);
    if let Value::Timestamp(ms @ 0..) = created {
        out.add(Property::Timestamp, &(ms / 1000).to_be_bytes());
    }
    let basic_type = || sections.annotations.get("x-basic-type")?.bytes();
    out.add_text(
        Property::Type,
        sections
            .is_encoded
            .then_some(ENCODED_TYPE)
            .or_else(basic_type),
    );
    // The session checks the user of the 0-9-1 form, so no other may stay in the original.
    if !user.is_null() && user.bytes().is_none_or(|it| it.len() > NAME_BYTES_MAX) {
        return Err(Malformed("a user id must be a binary of up to 255 bytes"));
    }
    out.add_text(Property::UserId, user.bytes().filter(|it| !it.is_empty()));
    out.add_text(Property::AppId, group.bytes());
    Ok(())
}

fn put_headers(sections: &Sections<'_>, out: &mut Vec<u8>) {
    for (key, value) in sections.annotations.pairs() {
        match (key.bytes().unwrap_or_default(), value) {
            (b"x-cc", _) => put_field(out, b"CC", value),
            (b"x-opt-rabbitmq-received-time", Value::Timestamp(ms)) => {
                put_field(out, b"timestamp_in_ms", Value::Long(ms));
            }
            (name, _) if is_per_delivery(name) || name.starts_with(b"x-basic-") => {}
            (name @ [b'x', b'-', ..], _) => put_field(out, name, value),
            _ => {}
        }
    }
    for (key, value) in sections.application.pairs() {
        // Only the annotation `x-cc` adds routing keys.
        if let Some(name) = key.bytes().filter(|it| !matches!(*it, b"CC" | b"BCC")) {
            put_field(out, name, value);
        }
    }
}

/// Adds a header for an id that is no short string.
fn put_id_header(out: &mut Vec<u8>, name: &[u8], id: Value<'_>) {
    match id {
        Value::Str(text) if text.len() > NAME_BYTES_MAX => put_field(out, name, id),
        Value::Binary(bytes) => {
            out.push(name.len() as u8);
            out.extend(name.iter().chain(b"x"));
            put_long(out, |out| out.extend_from_slice(bytes));
        }
        _ => {}
    }
}
