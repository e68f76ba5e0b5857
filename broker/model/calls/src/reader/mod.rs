//! Recognises requests and replies: by oslo.messaging's envelope, or else by their properties.

mod celery;
mod json;
mod oslo;
mod properties;
#[cfg(test)]
pub(crate) mod tests;

use std::borrow::Cow;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::Property;
use miniz_oxide::inflate::decompress_to_vec_zlib_with_limit;
use serde::{Deserialize, Serialize};

use self::json::{Object, Value};
use crate::text::{bounded, prefix};

/// The reader looks at this much of a body.
const BODY_BYTES_MAX: usize = 4 << 20;
/// A body may inflate by this factor, so that a small message cannot cause much work.
const INFLATION_MAX: usize = 100;

/// The parts of a message that the reader looks at.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// The exchange to which the message was published.
    pub exchange: &'a [u8],
    /// The routing key.
    pub routing_key: &'a [u8],
    /// The properties, encoded as in AMQP 0-9-1.
    pub properties: &'a [u8],
    /// The body.
    pub body: &'a [u8],
}

/// A field of a message, of any length.
pub(crate) type Field<'a> = Cow<'a, [u8]>;

/// How much the caller needs to know.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Depth {
    /// The fields that identify the call, and whether a reply is the last.
    Identity,
    Full,
}

/// The meaning of a message.
#[derive(Debug, PartialEq)]
pub(crate) enum Reading<'a> {
    Request(Request<'a>),
    /// A request that expects no reply.
    Cast {
        method: Field<'a>,
    },
    Reply {
        id: Field<'a>,
        status: Status,
    },
    /// The message may belong to a call, but is malformed, too large or compressed in another way.
    Unreadable,
    Unrelated,
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Request<'a> {
    pub id: Field<'a>,
    pub reply_to: Field<'a>,
    pub method: Field<'a>,
    pub request_id: Option<Field<'a>>,
    pub timeout_us: Option<u64>,
    /// The caller also gives up after this long without a call heartbeat.
    pub heartbeat_timeout_us: Option<u64>,
    /// The library draws a new id for each call, so a request with a known id is a repetition.
    pub has_unique_id: bool,
    /// The result may bypass the broker, as with most of Celery's result backends.
    pub may_reply_elsewhere: bool,
    /// A worker has published the request again. The call is followed where it began.
    pub is_retry: bool,
}

/// The content of a reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Status {
    /// The service still works on the call.
    Heartbeat,
    Done,
    /// The call has failed, with an exception of this class.
    Failed(Option<String>),
}

/// Reads a message. `inflated` receives a decompressed body.
pub(crate) fn read<'a>(
    message: Message<'a>,
    depth: Depth,
    inflated: &'a mut Vec<u8>,
) -> Reading<'a> {
    let properties = PropertiesRef::new(message.properties);
    let body = prefix(message.body, BODY_BYTES_MAX);
    let body = match text_header(&properties, b"compression") {
        None => Some(body),
        // This is kombu's name for zlib.
        Some(b"application/x-gzip") => inflate(body, inflated),
        Some(_) => None,
    };
    // With two candidates for the id, only the whole body decides between them.
    let depth = if properties.has(Property::CorrelationId) {
        Depth::Full
    } else {
        depth
    };
    let by_body = body.and_then(|body| oslo::read(body, &properties, depth));
    match by_body.unwrap_or(Reading::Unreadable) {
        other @ (Reading::Unrelated | Reading::Unreadable) => {
            properties::read(&properties, message.routing_key, body.unwrap_or_default())
                .unwrap_or(other)
        }
        reading => reading,
    }
}

/// The routing key of the replies to an address such as `NAME`, `/queues/NAME` or `EXCHANGE/NAME`.
pub(crate) fn reply_key(address: &[u8]) -> &[u8] {
    memchr::memrchr(b'/', address).map_or(address, |at| &address[at + 1..])
}

fn inflate<'a>(body: &[u8], inflated: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let limit = BODY_BYTES_MAX.min(body.len() * INFLATION_MAX);
    *inflated = decompress_to_vec_zlib_with_limit(body, limit).ok()?;
    Some(inflated)
}

pub(crate) fn text_header<'a>(properties: &PropertiesRef<'a>, name: &[u8]) -> Option<&'a [u8]> {
    properties.headers()?.get(name)?.as_longstr()
}

/// The `expiration`. Zero asks for an immediate delivery, and says nothing about the reply.
fn timeout_us(properties: &PropertiesRef<'_>) -> Option<u64> {
    let ms: u64 = std::str::from_utf8(properties.expiration()?)
        .ok()?
        .parse()
        .ok()?;
    (ms > 0).then(|| ms.saturating_mul(1000))
}

/// The class of an exception, from its member `name`. Any text but an identifier could be a secret.
fn error_class(exception: Option<Object<'_>>, name: &[u8]) -> Option<String> {
    let Value::Text(class) = exception?.seek(name)?.value()? else {
        return None;
    };
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.".contains(byte);
    class.iter().all(is_allowed).then(|| bounded(class))
}
