//! Turns a restore's batch of messages into entries for the queue groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::{ByteReader, GroupId, QueueId};
use leveret_node::{Dying, Node};
use leveret_queue::{EntryBuilder, Message, MessageState, NewMessage, Receipt};
use leveret_topology::{QueueInfo, QueueType};

use super::queue_rules::drops_dead_letters;
use crate::format::{MessageRecord, Place};

/// Size at which an entry takes no further message.
const ENTRY_BYTES: usize = 1 << 20;

/// The properties that queues must have in common to share one stored copy of a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Sharing {
    group: GroupId,
    time_ms: u64,
    ttl_ms: Option<u64>,
    redelivered: bool,
    is_delayed: bool,
    counts_overhead: bool,
    state: MessageState,
    /// The task of the receipts, if the queues need them.
    task: Option<u64>,
    /// The queue, and the state of a dead letter that it gets as a ready message.
    stranded: Option<(QueueId, MessageState)>,
}

/// The restore of a queue that may have other messages, and so needs receipts.
#[derive(Clone, Copy)]
pub(super) struct Append {
    /// The id of the restore's task.
    pub(super) task: u64,
    /// The queue had messages before the restore.
    pub(super) had_messages: bool,
}

/// Builds the entries, which are in order within each group. Returns `None` for a malformed batch.
/// `overhead_from` has the value in the record of each queue, and `appends` has an item for each.
/// `source` is the name in the backup of the only queue, if the restore may give it another.
pub(super) fn entries(
    batch: &[u8],
    queues: &[Arc<QueueInfo>],
    overhead_from: &[Option<u64>],
    node: &Node,
    appends: &[Option<Append>],
    source: Option<&str>,
) -> Option<Vec<(GroupId, EntryBuilder)>> {
    // The leader stores the times of restored messages as they are, so they are queue times.
    let time = node.queue_time();
    let (now_ms, from_wall_ms) = (time.now_ms(), time.wall_offset_ms().saturating_neg());
    let by_id: BTreeMap<QueueId, &QueueInfo> = queues.iter().map(|q| (q.id, &**q)).collect();
    let mut full = Vec::new();
    // Messages that keep the size of their bodies have entries of their own, which go first. An
    // entry has receipts for all its messages or for none.
    let mut open: BTreeMap<(GroupId, Option<u64>, bool), EntryBuilder> = BTreeMap::new();
    let is_stream = |place: &Place| {
        let queue = queues.get(place.queue as usize);
        queue.is_some_and(|queue| queue.kind == QueueType::Stream)
    };
    let mut batch = ByteReader::new(batch);
    let mut add_record = |mut record: MessageRecord<'_>| {
        record.time_ms = record.time_ms.saturating_add_signed(from_wall_ms);
        if record.chunk_end.is_some() && had_messages(appends, record.places.first()?) {
            record.time_ms = now_ms;
        }
        let (chunk, last_position) = (
            record.chunk(),
            record.places.last().map(|last| last.position),
        );
        if chunk.is_some() {
            record.places.truncate(1);
        }
        let copies = copies(&record, queues, overhead_from, now_ms, appends)?;
        for (sharing, positions) in copies {
            let of_letter = sharing.stranded.and_then(|(queue, state)| {
                let (reason, deaths) = state.death()?;
                let dying = Dying {
                    queue: source.unwrap_or(by_id[&queue].declared_name()),
                    reason,
                    exchange: record.exchange,
                    routing_key: record.routing_key,
                    properties: record.properties,
                    deaths,
                };
                Some(dying.letter_properties(leveret_node::wall_ms()))
            });
            let message = NewMessage {
                exchange: record.exchange,
                routing_key: record.routing_key,
                properties: of_letter.as_deref().unwrap_or(record.properties),
                body: &[record.body],
                // A restart must leave a prefix of each durable queue, or a resume could not tell
                // from its length which messages are missing. The properties stay as they are.
                persistent: true,
                expiration_ms: sharing.ttl_ms,
                priority: PropertiesRef::new(record.properties)
                    .priority()
                    .unwrap_or(0),
                time_ms: sharing.time_ms,
            };
            let message = if sharing.is_delayed {
                let due_ms = record.time_ms.saturating_add(sharing.ttl_ms.unwrap_or(0));
                message.delayed(due_ms.saturating_sub(now_ms), now_ms)
            } else {
                message
            };
            let add_keys = |entry: &mut EntryBuilder| {
                for &(queue, position) in &positions {
                    node.backup()
                        .add_restored_keys(entry, by_id[&queue], &message);
                    if let Some(task) = sharing.task {
                        Receipt::Append { task, position }.add_to(entry, queue, true);
                    }
                }
            };
            let add = |entry: &mut EntryBuilder| {
                if let (Some(chunk), Some(last), &[place]) = (&chunk, last_position, &positions[..])
                {
                    let is_added = entry.weight() < ENTRY_BYTES
                        && entry.restore_chunk(place, chunk, sharing.redelivered);
                    if let Some(task) = sharing.task.filter(|_| is_added) {
                        let position = last + 1;
                        Receipt::Append { task, position }.add_to(entry, place.0, true);
                    }
                    return is_added;
                }
                entry.weight() < ENTRY_BYTES
                    && sharing.state.restore(
                        entry,
                        &positions,
                        &message,
                        sharing.redelivered,
                        add_keys,
                    )
            };
            let key = (sharing.group, sharing.task, sharing.counts_overhead);
            if !add(open.entry(key).or_default()) {
                let finished =
                    [(sharing.group, sharing.task, false), key].map(|key| open.remove(&key));
                full.extend(
                    finished
                        .into_iter()
                        .flatten()
                        .map(|entry| (sharing.group, entry)),
                );
                add(open.entry(key).or_default()).then_some(())?;
            }
            if sharing.counts_overhead {
                open.entry(key).or_default().count_overhead();
            }
        }
        Some(())
    };
    while !batch.is_empty() {
        let payload = batch.count(1).and_then(|len| batch.bytes(len)).ok()?;
        let record = MessageRecord::decode(payload)?;
        match record.chunk() {
            Some(chunk) if !chunk.is_valid() => return None,
            Some(chunk) if !is_stream(&record.places[0]) => {
                for (view, place) in chunk.views().zip(&record.places) {
                    add_record(unpacked(&view, *place))?;
                }
            }
            _ => add_record(record)?,
        }
    }
    full.extend(open.into_iter().map(|((group, ..), entry)| (group, entry)));
    Some(full)
}

/// Whether a place's queue had messages of its own. The times in a stream must not fall.
fn had_messages(appends: &[Option<Append>], place: &Place) -> bool {
    let append = appends.get(place.queue as usize).copied().flatten();
    append.is_some_and(|append| append.had_messages)
}

/// The record of one message of a chunk.
fn unpacked(view: &Message, place: Place) -> MessageRecord<'_> {
    let (exchange, routing_key, properties, body) = view.content();
    MessageRecord {
        time_ms: view.time_ms(),
        places: vec![place],
        exchange,
        routing_key,
        properties,
        body,
        chunk_end: None,
    }
}

/// Groups a message's places by the stored copy that they share.
fn copies(
    record: &MessageRecord<'_>,
    queues: &[Arc<QueueInfo>],
    overhead_from: &[Option<u64>],
    now_ms: u64,
    appends: &[Option<Append>],
) -> Option<BTreeMap<Sharing, Vec<(QueueId, u64)>>> {
    let mut copies: BTreeMap<Sharing, Vec<(QueueId, u64)>> = BTreeMap::new();
    for place in &record.places {
        let queue = queues.get(place.queue as usize)?;
        let task = appends.get(place.queue as usize)?.map(|append| append.task);
        // A queue that would drop a dead letter gets it as a ready message, with its `x-death`.
        let would_drop =
            task.is_some() && place.state.is_dead_letter() && drops_dead_letters(queue);
        let from = overhead_from.get(place.queue as usize).copied().flatten();
        let sharing = Sharing {
            counts_overhead: from.is_some_and(|from| place.position >= from),
            state: if would_drop || queue.kind == QueueType::Stream {
                MessageState::default()
            } else {
                place.state
            },
            stranded: (would_drop && queue.delayed_exchange().is_none())
                .then_some((queue.id, place.state)),
            group: queue.group,
            task,
            // A stream's consumers seek by time. Elsewhere the time only starts the TTL.
            time_ms: match queue.kind {
                QueueType::Stream if !had_messages(appends, place) => record.time_ms,
                _ => now_ms,
            },
            ttl_ms: place.ttl_ms.filter(|_| !would_drop),
            redelivered: place.redelivered,
            is_delayed: queue.delayed_exchange().is_some(),
        };
        let position = (queue.id, place.position.checked_add(1)?);
        copies.entry(sharing).or_default().push(position);
    }
    Some(copies)
}
