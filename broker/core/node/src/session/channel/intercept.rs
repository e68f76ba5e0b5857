//! RabbitMQ's interceptors: the timestamp and the routing node of a publish, and the time of a
//! delivery.

use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_amqp_codec::{FieldValue, PropertiesRef};
use leveret_amqp10_codec::SENT_TIME;

use super::consume::with_header;
use crate::Base;
use crate::session::ClientSession;

/// Whether any interceptor of publishes is configured.
#[inline]
pub(super) fn is_on(base: &Base) -> bool {
    base.config.interceptors.timestamp.is_some() || base.config.interceptors.routing_node.is_some()
}

/// Returns `properties` with the interceptors' values; `None` if the headers cannot be decoded.
pub(super) fn apply(base: &Base, properties: &[u8]) -> Option<Vec<u8>> {
    let given = PropertiesRef::new(properties);
    let mut headers = given.decode_headers().ok()?;
    let mut set = |name: &str, value: FieldValue, overwrite: bool| {
        if overwrite || !headers.contains(name) {
            headers.insert(name, value);
        }
    };
    let mut edit = PropertiesEdit::new(properties);
    if let Some(overwrite) = base.config.interceptors.timestamp {
        let now_ms = crate::wall_ms();
        set(
            "timestamp_in_ms",
            FieldValue::Long(now_ms.cast_signed()),
            overwrite,
        );
        if overwrite || !given.has(Property::Timestamp) {
            edit = edit.set(Property::Timestamp, (now_ms / 1000).to_be_bytes().to_vec());
        }
    }
    if let Some(overwrite) = base.config.interceptors.routing_node {
        set("x-routed-by", base.name().into(), overwrite);
    }
    Some(edit.headers(&headers).to_bytes())
}

/// Returns a delivery's `properties` with the current time. A shovel, a federation link or a
/// migration would store that time in the destination, so they get `None`.
#[cold]
pub(super) fn with_sent_time(client: &ClientSession, properties: &[u8]) -> Option<Vec<u8>> {
    (!client.principal.is_mover)
        .then(|| with_header(properties, SENT_TIME, crate::wall_ms().cast_signed()))
}
