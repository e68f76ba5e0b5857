//! What a 0-9-1 connection gets of a message that another protocol has published.

use std::cmp::Reverse;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp10_codec::{converted_headers, mark_converted};
use leveret_config::Protocol;
use leveret_queue::Message;

use crate::clients::connections::listener_of;
use crate::session::{ClientSession, amended_properties};

/// The header that counts the headers which a delivery lacks.
const OMITTED: &str = "x-leveret-omitted-headers";
/// Half of the smallest frame. The other half is for the headers that the broker adds.
pub(in crate::session) const UNMARKED_BYTES_MAX: usize = 2048;

/// The properties with the mark by which [`fit_properties`] knows an MQTT or STOMP message.
#[cold]
pub(in crate::session) fn marked(client: &ClientSession, properties: &[u8]) -> Option<Vec<u8>> {
    let is_amqp = listener_of(client.info.as_ref()?.protocol()).carried() == Protocol::Amqp;
    (!is_amqp).then(|| {
        let mut stored = properties.to_vec();
        mark_converted(&mut stored);
        stored
    })
}

/// Leaves the largest headers out of a delivery's `properties`, until they take at most `bytes_max`.
/// The headers of a 0-9-1 publisher stay. If they do not fit, this returns `None`, and the message
/// is sent whole, as RabbitMQ does.
#[cold]
pub fn fit_properties(message: &Message, properties: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let amended = message.amendment().map(|_| amended_properties(message));
    let may_omit = converted_headers(amended.as_deref().unwrap_or(message.content().2));
    let table = PropertiesRef::new(properties).headers()?;
    // A field also has the length of its name and its type. Most have a length of their value.
    let size = |name: &[u8], value: usize| name.len() + value + 2;
    let fields = table.iter().enumerate();
    let optional = fields.filter(|(_, field)| may_omit(field.name));
    let mut sizes =
        Vec::from_iter(optional.map(|(at, field)| (at, size(field.name, field.raw.len()))));
    sizes.sort_unstable_by_key(|(at, size)| Reverse((*size, *at)));
    let mut total = properties.len() + size(OMITTED.as_bytes(), size_of::<i64>());
    let (mut is_kept, mut omitted) = (vec![true; table.iter().count()], 0_i64);
    for (at, size) in sizes {
        if total <= bytes_max {
            break;
        }
        (is_kept[at], omitted, total) = (false, omitted + 1, total.saturating_sub(size));
    }
    let all = table.decode().ok()?;
    let kept = all.iter().zip(is_kept).filter(|(_, is_kept)| *is_kept);
    let mut headers =
        leveret_amqp_codec::FieldTable::from_iter(kept.map(|(field, _)| field.clone()));
    let uncounted = PropertiesEdit::new(properties).headers(&headers).to_bytes();
    headers.insert(OMITTED, omitted);
    let counted = PropertiesEdit::new(properties).headers(&headers).to_bytes();
    [counted, uncounted]
        .into_iter()
        .find(|fitted| fitted.len() <= bytes_max)
}
