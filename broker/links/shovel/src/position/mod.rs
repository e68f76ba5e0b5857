//! A shovel's position in a stream. The host stores it, so it outlasts restarts and moves.

use std::collections::BTreeMap;

use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef};
use leveret_client::amqp::{Delivery, STREAM_OFFSET};
use leveret_transfer::{HELD_BACK_MAX, UNCONFIRMED_MAX, hash_of};
use serde::{Deserialize, Serialize};

pub(crate) use self::passed::Passed;

mod passed;

/// The offset of a message, and a hash of its id, timestamp, length and first 1,024 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mark(i64, u64);

impl Mark {
    pub fn offset(self) -> i64 {
        self.0
    }

    pub fn of(delivery: &Delivery) -> Option<Mark> {
        let (properties, body) = (
            PropertiesRef::new(&delivery.content.properties),
            &delivery.content.body,
        );
        let offset = properties
            .headers()?
            .get(STREAM_OFFSET.as_bytes())?
            .value()
            .ok()?;
        let numbers =
            [properties.timestamp().unwrap_or(0), body.len() as u64].map(u64::to_le_bytes);
        let id = properties.message_id().unwrap_or_default();
        let start = &body[..body.len().min(1024)];
        let hash = hash_of(&[id, numbers.as_flattened(), start]);
        Some(Mark(offset.as_integer()?, hash))
    }
}

/// How many messages before the end of a stream a consumer starts, if it asks for `next` or `last`.
pub(crate) fn distance_from_end(arguments: &FieldTable) -> Option<i64> {
    match arguments.get(STREAM_OFFSET).map(FieldValue::as_text) {
        None | Some(Some("next")) => Some(0),
        Some(Some("last")) => Some(1),
        Some(_) => None,
    }
}

/// The stored state of a shovel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The source that the other fields are about.
    pub source: String,
    /// The id of a local stream, which changes when the stream is declared again. A backup
    /// omits it.
    pub stream_id: Option<leveret_bytes::QueueId>,
    /// When the shovel first started, in seconds since 1970. It is the position until an offset is
    /// known, which a remote stream reveals only with a message.
    pub since_s: u64,
    /// The first offset that the destination may lack.
    pub next: Option<i64>,
    /// The last moved message of a remote stream. A stream that was declared again has another.
    pub last: Option<Mark>,
    /// The source is known to be no stream.
    pub is_queue: bool,
    /// The offsets behind `next` that the destination already has.
    #[serde(flatten)]
    pub passed: Passed,
    /// The last passed message of a remote stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_passed: Option<Mark>,
}

impl Position {
    /// The consumer's arguments that resume at this position.
    pub fn resume(&self, configured: &FieldTable) -> FieldTable {
        let mut arguments = configured.clone();
        match self.next {
            _ if self.is_queue => {}
            Some(next) => {
                arguments.insert(STREAM_OFFSET, self.last.map_or(next, |last| last.0));
            }
            None if distance_from_end(configured).is_some() => {
                arguments.insert(STREAM_OFFSET, FieldValue::Timestamp(self.since_s));
            }
            None => {}
        }
        arguments
    }
}

/// Follows the offsets of deliveries until they are acknowledged.
#[derive(Default)]
pub(crate) struct Offsets {
    open: BTreeMap<u64, Mark>,
    /// The ranges of offsets that were acknowledged ahead of an older message, in ascending order.
    pub passed: Vec<(i64, i64)>,
    /// The number of messages that have joined those ranges, and the one with the highest offset.
    pub passes: u64,
    pub last_passed: Option<Mark>,
    /// The highest delivered offset.
    pub newest: Option<i64>,
    /// A second consumer has started behind `newest`, so a message can come twice.
    pub has_overlap: bool,
    /// The last acknowledged message.
    pub last: Option<Mark>,
    /// The message that the first delivery repeats, unless retention has removed it.
    pub expected: Option<Mark>,
    /// The first delivery has shown that the stream was declared again.
    pub is_replaced: bool,
    pub next: Option<i64>,
}

impl Offsets {
    /// Whether the destination already has this message, or another delivery brings it there.
    pub fn is_repeat(&mut self, delivery: &Delivery) -> bool {
        if self.expected.is_none() && self.passed.is_empty() && !self.has_overlap {
            return false;
        }
        let Some(mark) = Mark::of(delivery) else {
            self.expected = None;
            return false;
        };
        if let Some(expected) = self.expected.take() {
            self.is_replaced = mark != expected && mark.0 <= expected.0;
            self.last = Some(expected);
            if self.is_replaced {
                self.passed.clear();
            }
            if mark == expected {
                return true;
            }
        }
        // Only a new consumer goes back. Messages of a queue can have any offsets in their headers.
        if self.newest >= Some(mark.0) {
            return self.has_overlap;
        }
        let at = self.passed.partition_point(|range| range.1 < mark.0);
        self.passed.get(at).is_some_and(|range| range.0 <= mark.0)
    }

    pub fn delivered(&mut self, delivery: &Delivery) {
        if let Some(mark) = Mark::of(delivery) {
            self.next.get_or_insert(mark.0);
            self.newest = self.newest.max(Some(mark.0));
            // The map fills up only with messages that stay at the source.
            if self.open.len() < HELD_BACK_MAX + UNCONFIRMED_MAX {
                self.open.insert(delivery.tag, mark);
            }
        }
    }

    /// Records a delivery that was acknowledged ahead of an older one.
    pub fn passed(&mut self, tag: u64) {
        let Some(mark @ Mark(offset, _)) = self.open.remove(&tag) else {
            return;
        };
        self.passes += 1;
        if self.last_passed.is_none_or(|last| last.0 < offset) {
            self.last_passed = Some(mark);
        }
        let at = self.passed.partition_point(|range| range.1 < offset);
        let mut merged = (offset, offset);
        let mut touching = at..at;
        if let Some(earlier) = self.passed[..at]
            .last()
            .filter(|range| range.1 + 1 == offset)
        {
            merged.0 = earlier.0;
            touching.start -= 1;
        }
        if let Some(later) = self
            .passed
            .get(at)
            .filter(|range| range.0 <= offset.saturating_add(1))
        {
            merged = (merged.0.min(later.0), later.1);
            touching.end += 1;
        }
        // A queue's messages can have any offsets in their headers.
        if !touching.is_empty() || self.passed.len() < HELD_BACK_MAX {
            self.passed.splice(touching, [merged]);
        }
    }

    pub fn acknowledged(&mut self, tag: u64) {
        while let Some(first) = self.open.first_entry().filter(|first| *first.key() <= tag) {
            let mark = first.remove();
            self.next = Some(mark.0.saturating_add(1));
            self.last = Some(mark);
        }
        let behind = self
            .passed
            .partition_point(|range| Some(range.1) < self.next);
        self.passed.drain(..behind);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_marks_do_not_change() {
        let mut delivery = Delivery::default();
        delivery.content.body = vec![b'x'; 2000];
        // The flags, the headers with the offset 7, the message id and the timestamp.
        delivery.content.properties = b"\x20\xc0\
            \0\0\0\x19\x0fx-stream-offsetl\0\0\0\0\0\0\0\x07\
            \x02id\
            \0\0\0\0\0\0\0\x05"
            .to_vec();
        assert_eq!(Mark::of(&delivery), Some(Mark(7, 0xb091_cca0_f503_6a58)));
    }

    #[test]
    fn hash_in_the_name_of_a_buffer_queue_does_not_change() {
        let identity = r#"[null,"/","s","x","k"]"#;
        assert_eq!(hash_of(&[identity.as_bytes()]), 0xea1d_83dc_c038_bccf);
    }
}
