//! A shovel's position in a stream. The host stores it, so it outlasts restarts and moves.

use std::collections::VecDeque;

use leveret_client::amqp::Delivery;
use leveret_protocol::{FieldTable, FieldValue, PropertiesRef};
use serde::{Deserialize, Serialize};

pub(crate) const OFFSET: &str = "x-stream-offset";

/// The stored state of a shovel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The source that the other fields are about.
    pub source: String,
    /// The id of a local stream, which changes when the stream is declared again.
    pub stream_id: Option<u64>,
    /// When the shovel first started, in seconds since 1970.
    pub since_s: u64,
    /// The first offset that the destination may lack.
    pub next: Option<i64>,
    /// The source is known to be no stream.
    pub is_queue: bool,
}

impl Position {
    /// The consumer's arguments that resume at this position.
    pub fn resume(&self, configured: &FieldTable) -> FieldTable {
        let mut arguments = configured.clone();
        let is_at_end = configured
            .get(OFFSET)
            .is_none_or(|it| matches!(it.as_text(), Some("next" | "last")));
        match self.next {
            _ if self.is_queue => {}
            Some(next) => {
                arguments.insert(OFFSET, next);
            }
            None if is_at_end => {
                arguments.insert(OFFSET, FieldValue::Timestamp(self.since_s));
            }
            None => {}
        }
        arguments
    }
}

/// Follows the offsets of deliveries until they are acknowledged.
#[derive(Default)]
pub(crate) struct Offsets {
    open: VecDeque<(u64, i64)>,
    pub next: Option<i64>,
}

impl Offsets {
    pub fn delivered(&mut self, delivery: &Delivery) {
        let headers = PropertiesRef::new(&delivery.content.properties).headers();
        if let Some(offset) =
            headers.and_then(|all| all.get(OFFSET.as_bytes())?.value().ok()?.as_integer())
        {
            self.next.get_or_insert(offset);
            // The list fills up only behind a message that was set aside.
            if self.open.len() < crate::transfer::UNCONFIRMED_MAX {
                self.open.push_back((delivery.tag, offset));
            }
        }
    }

    pub fn acknowledged(&mut self, tag: u64) {
        while let Some(&(_, offset)) = self.open.front().filter(|it| it.0 <= tag) {
            self.next = Some(offset.saturating_add(1));
            self.open.pop_front();
        }
    }
}
