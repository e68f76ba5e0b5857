//! What brokers and consumers have added to a message since its publish, as far as 0-9-1 headers
//! cannot express it. The additions are an original of their own kind, which contains the
//! publisher's original if there is one. Needs cluster version 7.

use leveret_amqp_codec::field_table::decode_table;
use leveret_amqp_codec::properties::{PropertiesEdit, append_original};
use leveret_amqp_codec::{FieldValue, PropertiesRef};

use super::hidden::split_original;
use super::outbound::BROKER_HEADERS;
use super::table::put_field;
use super::{ADDED_KIND, METADATA_BYTES_MAX, is_per_delivery};
use crate::Value;
use crate::encode::{self, put};

/// The limit on the annotations that a message collects on its way through several queues.
const ANNOTATIONS_BYTES_MAX: usize = 64 << 10;

/// After [`ADDED_KIND`], the first three fields are encoded in order as AMQP 1.0 values.
#[derive(Clone, Copy, Default)]
pub(super) struct Added<'a> {
    /// The header's `delivery-count`.
    pub failures: u32,
    /// A map of message annotations, which replace the publisher's.
    pub annotations: Value<'a>,
    /// A list with the queue, the reason, and the first and last time of entries of `x-death`.
    deaths: Value<'a>,
    /// Up to the end: the publisher's original with its kind, or nothing.
    pub original: &'a [u8],
}

impl<'a> Added<'a> {
    #[inline]
    pub fn of(stored: &'a [u8]) -> Added<'a> {
        let (_, original) = split_original(stored);
        let read = |mut rest: &'a [u8]| {
            Some(Added {
                failures: Value::read(&mut rest).ok()?.number().ok()?,
                annotations: Value::read(&mut rest).ok()?,
                deaths: Value::read(&mut rest).ok()?,
                original: rest,
            })
        };
        let added = original.strip_prefix(&[ADDED_KIND]).and_then(read);
        added.unwrap_or_else(|| Added {
            original,
            ..Added::default()
        })
    }

    /// Returns `stored` with this as its original. Its hidden routing keys stay.
    pub fn store(self, stored: &[u8]) -> Vec<u8> {
        let plain = PropertiesRef::new(stored).without_original();
        let mut properties = plain.unwrap_or_else(|| stored.to_vec());
        append_original(&mut properties, |out| {
            out.extend_from_slice(split_original(stored).0);
            out.push(ADDED_KIND);
            put(out, Value::Uint(self.failures));
            put(out, self.annotations);
            put(out, self.deaths);
            out.extend_from_slice(self.original);
        });
        properties
    }

    fn deaths(self) -> impl Iterator<Item = [Value<'a>; 4]> {
        let mut items = match self.deaths {
            Value::List(items) => items,
            _ => crate::Items::default(),
        };
        std::iter::from_fn(move || {
            Some([items.next()?, items.next()?, items.next()?, items.next()?])
        })
    }

    /// The first and the last time of an entry of `x-death`.
    pub fn death_times(self, queue: &[u8], reason: &[u8]) -> Option<[Value<'a>; 2]> {
        let [.., first, last] = self.deaths().find(|it| is_death(it, queue, reason))?;
        Some([first, last])
    }
}

fn is_death(death: &[Value<'_>; 4], queue: &[u8], reason: &[u8]) -> bool {
    death[0].bytes() == Some(queue) && death[1].bytes() == Some(reason)
}

/// Whether stored properties have a publisher's original, and not only additions.
pub fn has_publishers_original(stored: &[u8]) -> bool {
    !matches!(Added::of(stored).original, [] | [super::CONVERTED_KIND])
}

/// Whether a consumer may set this annotation. Names without `x-` are reserved (part 3.2.10), and
/// the broker's own annotations decide about routing and cycles.
pub fn may_annotate(name: &[u8]) -> bool {
    let is_own = BROKER_HEADERS.contains(&name) && name != b"x-delay"
        || is_per_delivery(name)
        || matches!(name, b"x-cc" | b"x-opt-deaths");
    name.starts_with(b"x-") && name.is_ascii() && !is_own
}

/// The 0-9-1 header for an annotation's encoded value. As in RabbitMQ, each integer is a long.
fn header(mut encoded: &[u8]) -> Option<FieldValue> {
    let value = Value::read(&mut encoded).ok()?;
    value.check().ok()?;
    let value = value.number().map_or(value, Value::Long);
    decode_table(&encode::to_vec(|out| put_field(out, b"", value)))
        .ok()?
        .remove("")
}

/// Returns stored properties with further failed deliveries and annotations. An annotation is a
/// name and an encoded value, and also becomes a header if there is room.
pub fn amend(stored: &[u8], failures: u32, annotations: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut added = Added::of(stored);
    added.failures = added.failures.saturating_add(failures);
    let headers = (!annotations.is_empty()).then(|| PropertiesRef::new(stored).decode_headers());
    let Some(Ok(mut headers)) = headers else {
        return added.store(stored);
    };
    // A header that the broker may change is the only copy of its value.
    let new = annotations.iter();
    let new = new.filter(|(name, _)| !BROKER_HEADERS.contains(name));
    let new = new.map(|(name, value)| (Value::Symbol(name), Value::Encoded(value)));
    let mut kept = Vec::new();
    for (key, value) in added.annotations.pairs() {
        let name = key.bytes().unwrap_or_default();
        if annotations.iter().all(|it| it.0 != name) {
            kept.push((key, value));
        }
    }
    let mut merged = encode::map(kept.iter().copied().chain(new.clone()));
    if merged.len() > ANNOTATIONS_BYTES_MAX {
        // The annotations from earlier queues give way.
        for (key, _) in kept {
            headers.remove(key.bytes().unwrap_or_default());
        }
        merged = encode::map(new);
    }
    for (name, value) in annotations {
        match header(value) {
            Some(value) => headers.insert(name, value),
            None => drop(headers.remove(name)),
        }
    }
    added.annotations = Value::Encoded(&merged);
    let edited = PropertiesEdit::new(stored).headers(&headers).to_bytes();
    // The 0-9-1 form must still fit in one frame.
    let plain = PropertiesRef::new(&edited).without_original();
    let fits = plain.map_or(edited.len(), |it| it.len()) <= METADATA_BYTES_MAX;
    added.store(if fits { &edited } else { stored })
}

/// The stored properties of a message that is published again, if it had failed deliveries.
pub fn without_failures(stored: &[u8]) -> Option<Vec<u8>> {
    let mut added = Added::of(stored);
    (std::mem::take(&mut added.failures) > 0).then(|| added.store(stored))
}

/// Records the time of the death in the first entry of `x-death`, which has only the whole second
/// of its first occurrence. Returns `None` if that is the only one and the message has no original,
/// so that most dead letters need none.
pub fn note_death(stored: &[u8], now_ms: u64) -> Option<Vec<u8>> {
    let properties = PropertiesRef::new(stored);
    let entries = properties.headers()?.get(b"x-death")?;
    let entry = entries.elements().next()?.as_table()?;
    let is_first = entry.get(b"count")?.value().ok()?.as_integer() == Some(1);
    if is_first && split_original(stored).1.is_empty() {
        return None;
    }
    let [queue, reason] = [&b"queue"[..], b"reason"].map(|name| entry.get(name)?.as_longstr());
    let (queue, reason, mut added) = (queue?, reason?, Added::of(stored));
    let now = Value::Timestamp(now_ms.cast_signed());
    let first = match (
        added.death_times(queue, reason),
        entry.get(b"time")?.value(),
    ) {
        _ if is_first => now,
        (Some([first, _]), _) => first,
        (None, Ok(FieldValue::Timestamp(seconds))) => super::table::timestamp(seconds),
        (None, _) => now,
    };
    let others = added.deaths().filter(|it| !is_death(it, queue, reason));
    let own = [Value::Binary(queue), Value::Binary(reason), first, now];
    let all = std::iter::once(own).chain(others);
    let deaths = encode::list(all.take(entries.elements().count()).flatten());
    added.deaths = Value::Encoded(&deaths);
    Some(added.store(stored))
}
