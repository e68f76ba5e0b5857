//! The percent-encoded names in RabbitMQ's addresses.

use std::borrow::Cow;

use percent_encoding::{
    AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, percent_encode,
};

/// The limit on a name or routing key.
pub const NAME_BYTES_MAX: usize = 255;

/// All characters but the unreserved ones of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Encodes a name.
pub fn escape(name: &[u8]) -> PercentEncode<'_> {
    percent_encode(name, ESCAPED)
}

/// Decodes a name. Returns `None` if it is too long or not UTF-8.
pub fn unescape(name: &str) -> Option<Cow<'_, str>> {
    percent_decode_str(name)
        .decode_utf8()
        .ok()
        .filter(|it| it.len() <= NAME_BYTES_MAX)
}

/// The address of a queue.
pub fn of_queue(name: &[u8]) -> String {
    format!("/queues/{}", escape(name))
}
