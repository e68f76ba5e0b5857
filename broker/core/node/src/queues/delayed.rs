//! Delayed exchanges: putting a routed message into delay queues, and routing it when it is due.
//!
//! A delay queue hands its messages over as dead letters, so they are in their targets before they
//! leave it. `docs/internals/queue-machine.md` has the design.

use std::borrow::Cow;
use std::sync::Arc;

use leveret_amqp_codec::properties::PropertiesEdit;
use leveret_amqp_codec::{FieldValue, PropertiesRef};
use leveret_queue::{DeadLetter, NewMessage, Obstacle};
use leveret_topology::{DELAY_HEADER, MessageAttributes, QueueInfo, delay_ms};

use super::dead_letter::DeadLetters;
use super::dead_letter::attempt::Attempt;
use super::routing_keys::{all_keys, hide_bcc};
use crate::{Attributes, Counts, Queues};

/// Marks a message that must reach a queue, while it is in a delay queue.
const MANDATORY_HEADER: &str = "x-leveret-mandatory";

/// The properties with which a message of a delay queue was published.
pub(crate) fn without_mandatory_mark(properties: &[u8]) -> Vec<u8> {
    let mut headers = PropertiesRef::new(properties)
        .decode_headers()
        .unwrap_or_default();
    if headers.remove(MANDATORY_HEADER).is_none() {
        return properties.to_vec();
    }
    PropertiesEdit::new(properties).headers(&headers).to_bytes()
}

/// The part of a route that ends at delay queues.
#[derive(Debug)]
pub(crate) struct Delayed<'a> {
    /// The delay queues.
    pub queues: Vec<Arc<QueueInfo>>,
    /// The other queues of the route.
    pub others: Vec<Arc<QueueInfo>>,
    properties: Cow<'a, [u8]>,
    delay_ms: u64,
}

impl<'a> Delayed<'a> {
    /// Splits a route. Returns `None` if it has no delay queue. A message that `is_mandatory`
    /// stays in the delay queue if it has no route when it is due.
    pub fn split(
        route: &[Arc<QueueInfo>],
        properties: &'a [u8],
        is_mandatory: bool,
    ) -> Option<Delayed<'a>> {
        let is_delay_queue = |queue: &Arc<QueueInfo>| queue.delayed_exchange().is_some();
        if !route.iter().any(is_delay_queue) {
            return None;
        }
        let (queues, others) = route.iter().cloned().partition(is_delay_queue);
        let encoded = PropertiesRef::new(properties);
        let delay_ms = Attributes::new(&encoded).delay_ms().unwrap_or(0);
        let mut stored = Cow::Borrowed(properties);
        if is_mandatory {
            let mut headers = encoded.decode_headers().unwrap_or_default();
            headers.insert(MANDATORY_HEADER, FieldValue::Bool(true));
            stored = PropertiesEdit::new(properties)
                .headers(&headers)
                .to_bytes()
                .into();
        }
        Some(Delayed {
            queues,
            others,
            properties: stored,
            delay_ms,
        })
    }

    /// The copy of `message` for the delay queues. `now_ms` must be read after the message arrived.
    pub fn message<'b>(&'b self, message: &NewMessage<'b>, now_ms: u64) -> NewMessage<'b> {
        NewMessage {
            properties: &self.properties,
            // The clock is rounded down, so a millisecond more keeps the message from being early.
            ..message.delayed(self.delay_ms + 1, now_ms)
        }
    }
}

impl DeadLetters {
    /// Adds to `attempt` the targets of a message that leaves the delay queue `source` of
    /// `exchange`.
    pub(super) fn route_due(
        &self,
        groups: &Queues,
        (source, exchange): (&Arc<QueueInfo>, &str),
        dead: &DeadLetter,
        attempt: &mut Attempt,
        now_ms: u64,
    ) {
        let (message, deaths) = (dead.message.clone(), dead.message.deaths());
        let due_ms = self.base.queue_time.clock().due_ms(&message, now_ms);
        // A message that has reached a target stays due, whatever the clock says now.
        if let left_ms @ 1.. = due_ms.saturating_sub(now_ms)
            && !attempt.has_reached_a_target()
        {
            let queues = vec![Arc::clone(source)];
            return message.with_new(|new| {
                attempt.add(groups, queues, None, &new.delayed(left_ms, now_ms), deaths)
            });
        }
        let (published_to, routing_key, raw, body) = message.content();
        let keys = all_keys(routing_key, raw, deaths);
        let hidden = hide_bcc(raw);
        let raw = hidden.as_deref().unwrap_or(raw);
        let stored = PropertiesRef::new(raw);
        let mut headers = stored.decode_headers().unwrap_or_default();
        let is_mandatory = headers.remove(MANDATORY_HEADER).is_some();
        // As in RabbitMQ's plugin, the negative value tells consumers of the delay and prevents
        // another.
        if let Some(delay_ms) = headers.get(DELAY_HEADER).and_then(delay_ms) {
            headers.insert(DELAY_HEADER, FieldValue::Long(-delay_ms.cast_signed()));
        }
        let properties = PropertiesEdit::new(raw).headers(&headers).to_bytes();
        let key_refs: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        let encoded = PropertiesRef::new(&properties);
        let (queues, checks) =
            attempt.route(groups, exchange, &key_refs, &Attributes::new(&encoded));
        attempt.routing_key = keys.into_iter().next();
        if queues.is_empty() && !attempt.is_postponed() {
            if is_mandatory {
                attempt.postpone(Obstacle::Unroutable, &[]);
            } else {
                let mut counts = Counts::default();
                counts.unroutable(false);
                self.base.counters().add(&mut counts);
                attempt.note_drop(groups, routing_key);
            }
        }
        if self.base.tracing().has_watches() && !dead.refused {
            self.trace_dead(attempt, dead, exchange, &queues, now_ms);
        }
        let due = NewMessage {
            exchange: published_to,
            routing_key,
            properties: &properties,
            body: &[body],
            persistent: stored.is_persistent(),
            expiration_ms: stored.expiration().and_then(parse_expiration),
            priority: stored.priority().unwrap_or(0),
            time_ms: now_ms,
        };
        attempt.add(groups, queues, checks.as_deref(), &due, deaths);
    }
}

/// Parses an `expiration` property that was accepted at the publish.
fn parse_expiration(text: &[u8]) -> Option<u64> {
    let ms: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    ms.try_into().ok()
}
