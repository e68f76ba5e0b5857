//! The sections of a message (part 3.2), and their stored form.
//!
//! A queue stores the 0-9-1 properties and body that RabbitMQ would give to a 0-9-1 consumer, so
//! routing and all other protocols need no conversion. The properties carry an *original*, from
//! which a 1.0 consumer gets the publisher's bytes. The body is stored once.

pub mod added;
pub(crate) mod foreign;
pub(crate) mod hidden;
pub mod inbound;
pub mod outbound;
pub mod table;
pub(crate) mod verbatim;

use crate::descriptor::{
    AMQP_SEQUENCE, AMQP_VALUE, APPLICATION_PROPERTIES, DATA, DELIVERY_ANNOTATIONS, FOOTER, HEADER,
    MESSAGE_ANNOTATIONS, PROPERTIES,
};
use crate::{Malformed, Value};

/// The limit on a message's sections other than the body, in either protocol's encoding. It leaves
/// room for the broker's headers in a 0-9-1 frame of the default size.
pub(crate) const METADATA_BYTES_MAX: usize = 120 << 10;
/// The limit on the sections of a body.
const BODY_SECTIONS_MAX: usize = 8192;
/// The 0-9-1 type of a message whose body is encoded sections.
pub const ENCODED_TYPE: &[u8] = b"amqp-1.0";
/// The first byte of an original of this protocol.
const ORIGINAL_KIND: u8 = 1;
/// The first byte of an original with [additions](added).
const ADDED_KIND: u8 = 2;
/// The only byte of the original of an MQTT or STOMP message with large headers.
const CONVERTED_KIND: u8 = 3;
/// The first byte of the original of a message from the [stream protocol](verbatim).
const VERBATIM_KIND: u8 = 4;
/// The same, if the published bytes are not a valid AMQP 1.0 message.
const OPAQUE_KIND: u8 = 5;
/// The first byte of an original that starts with [hidden routing keys](hidden).
const HIDDEN_KIND: u8 = 6;
const UUID_PREFIX: &str = "urn:uuid:";

/// The sections of a message. Absent ones are null or empty.
#[derive(Debug, Default)]
pub struct Sections<'a> {
    /// The list of the header.
    pub header: Value<'a>,
    /// The map of message annotations.
    pub annotations: Value<'a>,
    /// The list of properties.
    pub properties: Value<'a>,
    /// The map of application properties.
    pub application: Value<'a>,
    /// The encoded sections `properties` and `application`.
    pub bare_head: &'a [u8],
    /// The encoded sections of the body.
    pub body: &'a [u8],
    /// The body consists of value or sequence sections, and not of data.
    pub is_encoded: bool,
    /// The content of the body's last section.
    pub content: Value<'a>,
    /// The number of the body's sections.
    pub body_sections: usize,
    /// The encoded footer.
    pub footer: &'a [u8],
}

impl<'a> Sections<'a> {
    /// Splits a message. Checks everything but the elements of the body.
    #[inline]
    pub fn parse(payload: &'a [u8]) -> Result<Sections<'a>, Malformed> {
        let (mut sections, mut rest, mut last) = (Sections::default(), payload, 0);
        while !rest.is_empty() {
            let start = payload.len() - rest.len();
            let (code, content) = Value::read_described(&mut rest)?;
            let end = payload.len() - rest.len();
            let is_body = (DATA..=AMQP_VALUE).contains(&code);
            let is_in_order = if is_body && last >= DATA {
                code == last && code != AMQP_VALUE
            } else {
                code > last
            };
            if !is_in_order {
                return Err(Malformed(
                    "the sections of a message are repeated or out of order",
                ));
            }
            last = code;
            match (code, content) {
                (HEADER, Value::List(_)) => sections.header = content,
                (DELIVERY_ANNOTATIONS, Value::Map(_) | Value::Null) => {}
                (MESSAGE_ANNOTATIONS, Value::Map(_) | Value::Null) => {
                    sections.annotations = content
                }
                (PROPERTIES, Value::List(_)) => sections.properties = content,
                (APPLICATION_PROPERTIES, Value::Map(_) | Value::Null) => {
                    sections.application = content
                }
                (DATA, Value::Binary(_) | Value::Null)
                | (AMQP_SEQUENCE, Value::List(_))
                | (AMQP_VALUE, _) => {
                    sections.body = &payload[start - sections.body.len()..end];
                    sections.body_sections += 1;
                    (sections.is_encoded, sections.content) = (code != DATA, content);
                }
                (FOOTER, Value::Map(_) | Value::Null) => sections.footer = &payload[start..end],
                _ => return Err(Malformed("a message has an invalid section")),
            }
            if matches!(code, PROPERTIES | APPLICATION_PROPERTIES) {
                sections.bare_head = &payload[start - sections.bare_head.len()..end];
            }
            if sections.body_sections > BODY_SECTIONS_MAX {
                return Err(Malformed("a body has more than 8192 sections"));
            }
            if end - sections.body.len() > METADATA_BYTES_MAX {
                return Err(table::TOO_LARGE);
            }
            if !is_body {
                content.check()?;
            }
        }
        Ok(sections)
    }
}

/// The stored parts of a message that its 0-9-1 form lacks. After [`ORIGINAL_KIND`], the fields are
/// encoded in order as AMQP 1.0 values.
struct Original<'a> {
    /// The map of message annotations, or null.
    annotations: Value<'a>,
    /// A binary: see [`Sections::bare_head`].
    bare_head: &'a [u8],
    /// A binary with the encoded footer.
    footer: &'a [u8],
    /// Up to the end, for each part of the stored body: a binary that precedes it, and its length.
    parts: &'a [u8],
}

impl<'a> Original<'a> {
    #[inline]
    fn of(added: added::Added<'a>) -> Option<Original<'a>> {
        let (kind, mut rest) = added.original.split_first()?;
        if *kind == ORIGINAL_KIND {
            return Original::read(Value::read(&mut rest).ok()?, rest);
        }
        let (head, mut original) = verbatim::Verbatim::of(added)?.split()?;
        original.annotations = Sections::parse(head).ok()?.annotations;
        Some(original)
    }

    /// Reads the fields after the first.
    #[inline]
    fn read(annotations: Value<'a>, mut rest: &'a [u8]) -> Option<Original<'a>> {
        Some(Original {
            annotations,
            bare_head: Value::read(&mut rest).ok()?.bytes()?,
            footer: Value::read(&mut rest).ok()?.bytes()?,
            parts: rest,
        })
    }

    /// Whether the parts add up to the stored body.
    #[inline]
    fn fits(&self, body: &[u8]) -> bool {
        self.parts().map(|(_, size)| size).sum::<usize>() == body.len()
    }

    /// Appends the bare message, and returns the end of `body` that has yet to follow.
    #[inline]
    fn put_bare_message(&self, mut body: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        out.extend_from_slice(self.bare_head);
        let has_several = self.parts().nth(1).is_some();
        for (prefix, size) in self.parts() {
            out.extend_from_slice(prefix);
            if has_several {
                out.extend_from_slice(body.split_off(..size).unwrap_or_default());
            }
        }
        body
    }

    fn parts(&self) -> impl Iterator<Item = (&'a [u8], usize)> {
        let mut rest = self.parts;
        std::iter::from_fn(move || {
            let prefix = Value::read(&mut rest).ok()?.bytes()?;
            Some((
                prefix,
                Value::read(&mut rest).ok()?.number::<u32>().ok()? as usize,
            ))
        })
    }
}

/// Whether the broker sets this annotation or header on each delivery. A client that publishes a
/// received message must not carry it over.
fn is_per_delivery(name: &[u8]) -> bool {
    matches!(
        name,
        b"x-exchange"
            | b"x-routing-key"
            | b"x-delivery-count"
            | b"x-acquired-count"
            | b"x-stream-offset"
    )
}
