//! The routing keys of a message's `BCC` header, which the broker stores and no consumer may see.
//!
//! They start the message's original: [`HIDDEN_KIND`] and a list of binaries. Any other original
//! follows them. A client therefore cannot send this form, and edits of the properties keep it.
//! Needs cluster version 9.

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::append_original;

use super::HIDDEN_KIND;
use crate::{Items, Value, encode};

/// Splits the original of `stored` into the encoded hidden keys and the rest. Either may be empty.
#[inline]
pub(super) fn split_original(stored: &[u8]) -> (&[u8], &[u8]) {
    let original = PropertiesRef::new(stored).original().unwrap_or_default();
    let mut rest = original;
    // Only a forged original has a second list or a malformed one. Neither stays in the rest.
    while let Some(mut list) = rest.strip_prefix(&[HIDDEN_KIND]) {
        rest = Value::read(&mut list).map_or(&[][..], |_| list);
    }
    original.split_at(original.len() - rest.len())
}

/// The hidden routing keys of stored properties.
pub fn hidden_keys(stored: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut list = split_original(stored).0.get(1..).unwrap_or_default();
    let keys = match Value::read(&mut list) {
        Ok(Value::List(keys)) => keys,
        _ => Items::default(),
    };
    keys.filter_map(Value::bytes)
}

/// Returns `stored` with `keys` as its hidden routing keys.
pub fn with_hidden_keys(stored: &[u8], keys: &[Vec<u8>]) -> Vec<u8> {
    let plain = PropertiesRef::new(stored).without_original();
    let mut properties = plain.unwrap_or_else(|| stored.to_vec());
    let rest = split_original(stored).1;
    if !keys.is_empty() || !rest.is_empty() {
        append_original(&mut properties, |out| {
            if !keys.is_empty() {
                out.push(HIDDEN_KIND);
                out.extend(encode::list(keys.iter().map(|key| Value::Binary(key))));
            }
            out.extend_from_slice(rest);
        });
    }
    properties
}

/// Returns `stored` without its hidden routing keys, or `None` if it has none.
#[inline]
pub fn without_hidden_keys(stored: &[u8]) -> Option<Vec<u8>> {
    let has_keys = !split_original(stored).0.is_empty();
    has_keys.then(|| with_hidden_keys(stored, &[]))
}

#[cfg(test)]
mod tests {
    use leveret_amqp_codec::properties::{NO_PROPERTIES, PropertiesEdit};

    use super::*;
    use crate::message::added::{amend, has_publishers_original, without_failures};
    use crate::message::foreign::with_checked_original;

    #[test]
    fn hidden_keys_survive_edits_and_additions() {
        let keys = [b"one".to_vec(), Vec::new(), vec![b'k'; 300]];
        let stored = with_hidden_keys(&NO_PROPERTIES, &keys);
        assert!(PropertiesRef::new(&stored).validate().is_err());
        assert!(!has_publishers_original(&stored));
        assert_eq!(without_hidden_keys(&stored).unwrap(), NO_PROPERTIES);
        let change = |raw: &[u8]| {
            let edited = PropertiesEdit::new(raw).delivery_mode(2).to_bytes();
            without_failures(&amend(&edited, 1, &[])).unwrap()
        };
        let changed = change(&stored);
        assert_eq!(Vec::from_iter(hidden_keys(&changed)), keys);
        assert_eq!(without_hidden_keys(&changed), Some(change(&NO_PROPERTIES)));
    }

    #[test]
    fn hidden_keys_from_another_broker_are_removed() {
        let list = [&[HIDDEN_KIND][..], &encode::list([Value::Binary(b"key")])].concat();
        for original in [list.clone(), list.repeat(2), list[..3].to_vec()] {
            let mut stored = NO_PROPERTIES.to_vec();
            append_original(&mut stored, |out| out.extend(original));
            assert_eq!(with_checked_original(stored, b""), NO_PROPERTIES);
        }
    }
}
