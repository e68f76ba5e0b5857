//! The `x-death` header, which records a message's dead-letter history in RabbitMQ's format.

use std::collections::BTreeMap;

use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_amqp_codec::{FieldTable, FieldValue, PropertiesRef};
use leveret_amqp10_codec::message::added::note_death;
use leveret_queue::{DeadReason, Message};

use super::routing_keys::visible_keys;

fn text<'a>(table: &'a FieldTable, name: &str) -> Option<&'a [u8]> {
    table.get(name)?.as_longstr()
}

fn deaths(headers: &FieldTable) -> &[FieldValue] {
    headers
        .get("x-death")
        .and_then(FieldValue::as_array)
        .unwrap_or_default()
}

fn queue_and_reason(entry: &FieldValue) -> Option<(&[u8], &[u8])> {
    match entry {
        FieldValue::Table(entry) => text(entry, "queue").zip(text(entry, "reason")),
        _ => None,
    }
}

/// Keeps the most recent entry for each queue and reason, because a client may publish repeated
/// ones. As in RabbitMQ 3, a repeated entry without a count gets the number of its occurrences.
fn without_repeats(entries: &[FieldValue]) -> Vec<FieldValue> {
    if entries.len() < 2 {
        return entries.to_vec();
    }
    let mut occurrences = BTreeMap::new();
    for key in entries.iter().filter_map(queue_and_reason) {
        *occurrences.entry(key).or_insert(0_i64) += 1;
    }
    let mut kept = Vec::new();
    for entry in entries {
        let count = queue_and_reason(entry).map_or(Some(1), |key| occurrences.remove(&key));
        let Some(count) = count else { continue };
        let mut entry = entry.clone();
        if let FieldValue::Table(fields) = &mut entry
            && count > 1
            && !fields.contains("count")
        {
            fields.insert("count", FieldValue::Long(count));
        }
        kept.push(entry);
    }
    kept
}

/// RabbitMQ's cycle detection: a message is not routed to a queue that it has already been
/// dead-lettered from, unless a client has rejected or published it since. `own` is the result of
/// [`add_death`].
pub(super) fn is_cycle(headers: &FieldTable, own: u8, queue: &[u8]) -> bool {
    let own = if own == u8::MAX {
        usize::MAX
    } else {
        own.into()
    };
    for death in deaths(headers).iter().take(own) {
        let FieldValue::Table(death) = death else {
            continue;
        };
        if text(death, "reason") == Some(b"rejected") {
            return false;
        }
        if text(death, "queue") == Some(queue) {
            return true;
        }
    }
    false
}

/// A message that leaves its queue as a dead letter.
#[derive(Clone, Copy)]
pub struct Dying<'a> {
    /// The declared name of the queue.
    pub queue: &'a str,
    /// Why the message leaves it.
    pub reason: DeadReason,
    /// The exchange to which the message was published.
    pub exchange: &'a [u8],
    /// Its routing key there.
    pub routing_key: &'a [u8],
    /// Its encoded properties.
    pub properties: &'a [u8],
    /// See [`Message::deaths`].
    pub deaths: u8,
}

impl<'a> Dying<'a> {
    pub(crate) fn of(queue: &'a str, reason: DeadReason, message: &'a Message) -> Dying<'a> {
        let (exchange, routing_key, properties, _) = message.content();
        Dying {
            queue,
            reason,
            exchange,
            routing_key,
            properties,
            deaths: message.deaths(),
        }
    }

    /// The properties of the dead letter, for a tool that takes it before it is routed.
    pub fn letter_properties(self, wall_ms: u64) -> Vec<u8> {
        let properties = PropertiesRef::new(self.properties);
        let mut headers = properties.decode_headers().unwrap_or_default();
        add_death(&mut headers, self, wall_ms);
        letter_properties(self.properties, &headers, wall_ms)
    }
}

/// Gives a dead letter's properties the `headers` that record its death.
pub(super) fn letter_properties(raw: &[u8], headers: &FieldTable, wall_ms: u64) -> Vec<u8> {
    // With its expiration, the message could expire again at once in the target queue.
    let edit = PropertiesEdit::new(raw).headers(headers);
    let properties = edit.remove(Property::Expiration).to_bytes();
    note_death(&properties, wall_ms).unwrap_or(properties)
}

/// Records a death in `x-death`, which has one counted entry per queue and reason, most recent
/// first. Returns how many of the first entries the broker has written since a client published the
/// message.
pub(super) fn add_death(headers: &mut FieldTable, dying: Dying<'_>, wall_ms: u64) -> u8 {
    let exchange = dying.exchange;
    let routing_key = dying.routing_key;
    let raw = dying.properties;
    let queue = dying.queue.as_bytes();
    let reason = dying.reason.as_str().as_bytes();
    let mut entries = without_repeats(deaths(headers));
    let known = entries
        .iter()
        .position(|entry| queue_and_reason(entry) == Some((queue, reason)));
    let own = dying.deaths;
    let own = own.saturating_add(u8::from(known.is_none_or(|at| at >= own.into())));
    let keys = || {
        let keys = visible_keys(routing_key, headers, dying.deaths).into_iter();
        FieldValue::Array(keys.map(FieldValue::LongStr).collect())
    };
    let entry = match known.map(|at| entries.remove(at)) {
        Some(FieldValue::Table(mut entry)) => {
            let count = entry
                .get("count")
                .and_then(FieldValue::as_integer)
                .unwrap_or(0);
            entry.insert("count", FieldValue::Long(count.saturating_add(1)));
            // A client published this entry, perhaps with another key. `visible_keys` must not
            // take that for a key that dead-lettering has replaced.
            if known >= Some(dying.deaths.into()) {
                entry.insert("routing-keys", keys());
            }
            entry
        }
        _ => {
            let mut entry = FieldTable::new();
            entry.insert("count", FieldValue::Long(1));
            entry.insert("reason", FieldValue::LongStr(reason.to_vec()));
            entry.insert("queue", FieldValue::LongStr(queue.to_vec()));
            entry.insert("time", FieldValue::Timestamp(wall_ms / 1000));
            entry.insert("exchange", FieldValue::LongStr(exchange.to_vec()));
            entry.insert("routing-keys", keys());
            if let Some(expiration) = PropertiesRef::new(raw).expiration() {
                entry.insert(
                    "original-expiration",
                    FieldValue::LongStr(expiration.to_vec()),
                );
            }
            entry
        }
    };
    entries.insert(0, FieldValue::Table(entry));
    // An `x-death` that is not an array is replaced. The first death is unknown in that case.
    let first = headers
        .get("x-death")
        .is_none_or(|value| value.as_array().is_some());
    headers.insert("x-death", FieldValue::Array(entries));
    if first && !headers.contains("x-first-death-reason") {
        headers.insert("x-first-death-reason", FieldValue::LongStr(reason.to_vec()));
        headers.insert("x-first-death-queue", FieldValue::LongStr(queue.to_vec()));
        headers.insert(
            "x-first-death-exchange",
            FieldValue::LongStr(exchange.to_vec()),
        );
    }
    for (name, value) in [
        ("x-last-death-reason", reason),
        ("x-last-death-queue", queue),
        ("x-last-death-exchange", exchange),
    ] {
        headers.insert(name, FieldValue::LongStr(value.to_vec()));
    }
    own
}
