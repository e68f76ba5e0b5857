//! The routing keys of a stored message. Each path that routes it again uses all of them.
//!
//! The keys of `CC` stay in that header. Those of `BCC` are stored as hidden keys, which no delivery
//! has. A delay queue may have messages from before cluster version 9 with the header `BCC`.

use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef};
use leveret_amqp10_codec::{hidden_keys, with_hidden_keys};

/// Stands for a message's count of deaths where that is unknown. All of `x-death` then counts.
pub(crate) const ALL_DEATHS: u8 = u8::MAX;

/// The strings in the header `name`.
pub(crate) fn header_keys<'a>(
    headers: &'a FieldTable,
    name: &str,
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let items = headers.get(name).and_then(FieldValue::as_array);
    items
        .into_iter()
        .flatten()
        .filter_map(FieldValue::as_longstr)
}

/// Whether one of the first `own` entries of `x-death` records another key than `routing_key`.
fn has_replaced_key(headers: &FieldTable, own: u8, routing_key: &[u8]) -> bool {
    let had_other_key = |death: &FieldValue| {
        let FieldValue::Table(death) = death else {
            return false;
        };
        let keys = death.get("routing-keys").and_then(FieldValue::as_array);
        keys.and_then(|keys| keys.first()?.as_longstr()) != Some(routing_key)
    };
    let deaths = headers.get("x-death").and_then(FieldValue::as_array);
    deaths
        .into_iter()
        .flatten()
        .take(own.into())
        .any(had_other_key)
}

/// The routing key, followed by the keys in the `CC` header. Those apply until dead-lettering
/// replaces the routing key. The broker has written the first `deaths` entries of `x-death`.
pub(crate) fn visible_keys(routing_key: &[u8], headers: &FieldTable, deaths: u8) -> Vec<Vec<u8>> {
    let mut keys = vec![routing_key.to_vec()];
    if !has_replaced_key(headers, deaths, routing_key) {
        keys.extend(header_keys(headers, "CC").map(<[u8]>::to_vec));
    }
    keys
}

/// The [`visible_keys`] of a message with the properties `stored`, followed by the keys of `BCC`.
pub(crate) fn all_keys(routing_key: &[u8], stored: &[u8], deaths: u8) -> Vec<Vec<u8>> {
    let properties = PropertiesRef::new(stored);
    let has_keys = properties
        .headers()
        .is_some_and(|all| all.get(b"CC").or_else(|| all.get(b"BCC")).is_some());
    let headers = has_keys.then(|| properties.decode_headers().ok()).flatten();
    let headers = headers.unwrap_or_default();
    let mut keys = visible_keys(routing_key, &headers, deaths);
    let hidden = hidden_keys(stored).chain(header_keys(&headers, "BCC"));
    keys.extend(hidden.map(<[u8]>::to_vec));
    keys
}

/// Removes the header `BCC`, and stores its keys as hidden keys. Returns `None` if there is no
/// such header.
pub(crate) fn hide_bcc(stored: &[u8]) -> Option<Vec<u8>> {
    let raw = PropertiesRef::new(stored).headers()?;
    raw.get(b"BCC")?;
    let mut headers = raw.decode().unwrap_or_default();
    let keys = Vec::from_iter(header_keys(&headers, "BCC").map(<[u8]>::to_vec));
    // Only the first header of this name has passed the permission check.
    while headers.remove("BCC").is_some() {}
    let edited = PropertiesEdit::new(stored).headers(&headers).to_bytes();
    Some(with_hidden_keys(&edited, &keys))
}
