//! Originals that come from another broker, and the mark of a message from MQTT or STOMP.

use std::collections::BTreeSet;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::append_original;

use super::added::Added;
use super::hidden::without_hidden_keys;
use super::{CONVERTED_KIND, ORIGINAL_KIND, Original, Sections, outbound};
use crate::Value;
use crate::descriptor::PROPERTIES;
use crate::encode::{self, put, put_composite};

/// The number of fields in the properties section, and the position of `user-id`.
const PROPERTY_COUNT: usize = 13;
const USER_ID: usize = 1;

/// Records that properties were converted from another protocol. Needs cluster version 8.
pub fn mark_converted(stored: &mut Vec<u8>) {
    if PropertiesRef::new(stored).original().is_none() {
        append_original(stored, |out| out.push(CONVERTED_KIND));
    }
}

/// Returns a test for the names of the headers that no 0-9-1 client has written: all headers of a
/// converted message, and the annotations that consumers have added to any other.
pub fn converted_headers(stored: &[u8]) -> impl Fn(&[u8]) -> bool {
    let added = Added::of(stored);
    let annotations = added.annotations.pairs().filter_map(|(key, _)| key.bytes());
    let annotations = BTreeSet::from_iter(annotations);
    move |name| !added.original.is_empty() || annotations.contains(name)
}

/// Makes the properties of another broker's message safe to store. Their original gets the user id
/// of the 0-9-1 form, which is the one that sessions check. It is removed if it does not give a
/// valid message. Hidden routing keys are removed, because no permission was checked for them.
pub fn with_checked_original(stored: Vec<u8>, body: &[u8]) -> Vec<u8> {
    let stored = without_hidden_keys(&stored).unwrap_or(stored);
    let Some(plain) = PropertiesRef::new(&stored).without_original() else {
        return stored;
    };
    let user = PropertiesRef::new(&plain).user_id();
    let stored = with_user(&stored, user).unwrap_or(stored);
    let mut message = Vec::new();
    let rest = outbound::convert((b"", b"", &plain, body), &stored, false, &mut message);
    message.extend_from_slice(rest.body);
    message.extend_from_slice(rest.footer);
    let fields =
        Sections::parse(&message).and_then(|all| all.properties.fields::<PROPERTY_COUNT>());
    if fields.is_ok_and(|fields| fields[USER_ID].bytes() == user) {
        stored
    } else {
        plain
    }
}

/// Replaces the original's user id. Returns `None` if there is nothing to replace.
fn with_user(stored: &[u8], user: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut added = Added::of(stored);
    let original = Original::of(added)?;
    let mut application = original.bare_head;
    let (code, properties) = Value::read_described(&mut application).ok()?;
    let mut fields = properties.fields::<PROPERTY_COUNT>().ok()?;
    if code != PROPERTIES || fields[USER_ID].bytes() == user {
        return None;
    }
    fields[USER_ID] = user.map_or(Value::Null, Value::Binary);
    let mut bare_head = encode::to_vec(|out| put_composite(out, PROPERTIES, &fields));
    bare_head.extend_from_slice(application);
    let mut changed = vec![ORIGINAL_KIND];
    put(&mut changed, original.annotations);
    put(&mut changed, Value::Binary(&bare_head));
    put(&mut changed, Value::Binary(original.footer));
    changed.extend_from_slice(original.parts);
    added.original = &changed;
    Some(added.store(stored))
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::properties::NO_PROPERTIES;

    use super::*;

    #[test]
    fn original_that_hides_a_user_id_or_garbage_in_the_body_is_removed() {
        let fields = [Value::Null, Value::Binary(b"admin")];
        let forged = encode::to_vec(|out| put_composite(out, PROPERTIES, &fields));
        let data = encode::to_vec(|out| encode::put_data_prefix(out, 0));
        for (body, is_kept) in [(data, true), (forged, false), (vec![0xff], false)] {
            let mut stored = NO_PROPERTIES.to_vec();
            append_original(&mut stored, |out| {
                out.push(ORIGINAL_KIND);
                let (empty, size) = (Value::Binary(b""), Value::Uint(body.len() as u32));
                for value in [Value::Null, empty, empty, empty, size] {
                    put(out, value);
                }
            });
            let checked = with_checked_original(stored, &body);
            assert_eq!(converted_headers(&checked)(b"any"), is_kept);
        }
    }
}
