//! A shovel's position in a stream. The host stores it, so it outlasts restarts and moves.

use std::collections::VecDeque;

use leveret_client::amqp::{Delivery, STREAM_OFFSET};
use leveret_protocol::{FieldTable, FieldValue, PropertiesRef};
use serde::{Deserialize, Serialize};

/// The offset of a message, and a hash of its id, timestamp, length and first 1,024 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mark(i64, u64);

impl Mark {
    fn of(delivery: &Delivery) -> Option<Mark> {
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
        let id = properties.message_id().unwrap_or_default().iter();
        let bytes = id
            .chain(numbers.as_flattened())
            .chain(body.iter().take(1024));
        Some(Mark(offset.as_integer()?, fnv(bytes.copied())))
    }
}

/// The 64-bit FNV-1a hash.
pub(crate) fn fnv(bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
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
    pub stream_id: Option<u64>,
    /// When the shovel first started, in seconds since 1970. It is the position until an offset is
    /// known, which a remote stream reveals only with a message.
    pub since_s: u64,
    /// The first offset that the destination may lack.
    pub next: Option<i64>,
    /// The last moved message of a remote stream. A stream that was declared again has another.
    pub last: Option<Mark>,
    /// The source is known to be no stream.
    pub is_queue: bool,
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
    open: VecDeque<(u64, Mark)>,
    /// The last acknowledged message.
    pub last: Option<Mark>,
    /// The message that the first delivery repeats, unless retention has removed it.
    pub expected: Option<Mark>,
    /// The first delivery has shown that the stream was declared again.
    pub is_replaced: bool,
    pub next: Option<i64>,
}

impl Offsets {
    /// Whether this is the expected message, which the destination already has.
    pub fn is_repeat(&mut self, delivery: &Delivery) -> bool {
        let Some((expected, first)) = self
            .expected
            .take()
            .and_then(|it| Some((it, Mark::of(delivery)?)))
        else {
            return false;
        };
        self.is_replaced = first != expected && first.0 <= expected.0;
        self.last = Some(expected);
        first == expected
    }

    pub fn delivered(&mut self, delivery: &Delivery) {
        if let Some(mark) = Mark::of(delivery) {
            self.next.get_or_insert(mark.0);
            // The list fills up only behind a message that was set aside.
            if self.open.len() < crate::transfer::UNCONFIRMED_MAX {
                self.open.push_back((delivery.tag, mark));
            }
        }
    }

    pub fn acknowledged(&mut self, tag: u64) {
        while let Some(&(_, mark)) = self.open.front().filter(|it| it.0 <= tag) {
            self.next = Some(mark.0.saturating_add(1));
            self.last = Some(mark);
            self.open.pop_front();
        }
    }
}
