//! The `x-death` header, which records a message's dead-letter history in RabbitMQ's format.

use std::collections::BTreeMap;

use leveret_protocol::{FieldTable, FieldValue, PropertiesRef};
use leveret_queue::DeadLetter;
use leveret_topology::QueueInfo;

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

/// Records a death in `x-death`, which has one counted entry per queue and reason, most recent
/// first. Returns how many of the first entries the broker has written since a client published the
/// message.
pub(super) fn add_death(
    headers: &mut FieldTable,
    source: &QueueInfo,
    dead: &DeadLetter,
    wall_ms: u64,
) -> u8 {
    let (exchange, routing_key, raw, _) = dead.message.content();
    let queue = source.declared_name().as_bytes();
    let reason = dead.reason.as_str().as_bytes();
    let mut entries = without_repeats(deaths(headers));
    let known = entries
        .iter()
        .position(|entry| queue_and_reason(entry) == Some((queue, reason)));
    let own = dead.message.deaths();
    let own = own.saturating_add(u8::from(known.is_none_or(|at| at >= own.into())));
    let keys = || {
        let keys = visible_keys(routing_key, headers, dead.message.deaths()).into_iter();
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
            if known >= Some(dead.message.deaths().into()) {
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
