//! Takes the notes of a captured queue, and gives them to a restored one.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_ctl::protocol::Failure;
use leveret_node::Node;
use leveret_node::streams::StreamAdmin;
use leveret_queue::capture::QueueCapture;
use leveret_queue::dedup::{KeyCheck, Scope};
use leveret_queue::{EntryBuilder, tracking_in};
use leveret_topology::{QueueInfo, QueueType};

use super::{refused, temporary};
use crate::format::Note;

/// The most keys in one note.
const KEYS_MAX: usize = 8192;

/// The notes of a queue that was captured at the queue time `now_ms`.
pub(super) fn capture(node: &Node, queue: &QueueCapture, now_ms: u64) -> Vec<Note> {
    let exchange_name = |id: u64| {
        let topology = node.topology();
        let vhost = topology.vhost(&topology.queue_by_id(queue.id())?.vhost)?;
        Some(vhost.dedup_exchanges().get(&id)?.to_string())
    };
    let mut notes = Vec::from_iter(queue.rates().iter().cloned().map(Note::Rates));
    let mut all = queue
        .consumed_keys()
        .filter(|(.., expires_ms)| *expires_ms > now_ms)
        .peekable();
    while let Some(&(scope, ..)) = all.peek() {
        let of_scope = std::iter::from_fn(|| all.next_if(|(other, ..)| *other == scope));
        let keys = of_scope.map(|(_, key, expires_ms)| (key, expires_ms - now_ms));
        let keys = keys.take(KEYS_MAX).collect();
        // The keys of a deleted exchange are left out.
        let exchange = scope.exchange().and_then(exchange_name);
        if exchange.is_some() || scope == Scope::MESSAGE_ID {
            notes.push(Note::Keys { exchange, keys });
        }
    }
    notes
}

/// The scope of a note's keys on this broker, or `None` if it lacks their exchange.
fn scope_of(node: &Node, queue: &QueueInfo, exchange: Option<&str>) -> Option<Scope> {
    let Some(wanted) = exchange else {
        return Some(Scope::MESSAGE_ID);
    };
    let topology = node.topology();
    let mut all = topology.vhost(&queue.vhost)?.dedup_exchanges().iter();
    all.find(|(_, name)| name.as_str() == wanted)
        .map(|(id, _)| Scope(*id))
}

/// Gives a queue an encoded note. A repeated note changes nothing.
pub(super) fn restore(node: &Node, queue: &QueueInfo, note: &[u8]) -> Result<(), Failure> {
    let malformed = || refused("the state of a queue is malformed");
    let entry = match Note::decode(note).ok_or_else(malformed)? {
        Note::Keys { exchange, keys } => {
            let Some(scope) = scope_of(node, queue, exchange.as_deref()) else {
                return Ok(());
            };
            // The queue's next message applies the configured capacity.
            let check = |(key, ttl_ms)| KeyCheck {
                scope,
                key,
                capacity: u32::MAX,
                ttl_ms: Some(ttl_ms),
            };
            EntryBuilder::restore_keys(queue.id, &Vec::from_iter(keys.into_iter().map(check)))
        }
        Note::Rates(piece) => {
            EntryBuilder::restore_rates(queue.id, &piece).ok_or_else(malformed)?
        }
    };
    fill(node, vec![(queue.group, entry)])
}

/// Makes the streams among `queues` continue above every offset that their originals may have used
/// after the backup. A consumer that has kept such an offset would otherwise skip new messages.
pub(super) fn skip_lost_offsets(node: &Node, queues: &[Arc<QueueInfo>]) -> Result<(), Failure> {
    let mut entries = Vec::new();
    for stream in queues
        .iter()
        .filter(|queue| queue.kind == QueueType::Stream)
    {
        let stats = StreamAdmin::new(node.queues(), stream).stats();
        let next = stats.map_err(temporary)?.next;
        let entry = EntryBuilder::skip_lost_offsets(stream.id, next, leveret_node::wall_ms());
        entries.push((stream.group, entry));
    }
    fill(node, entries)
}

fn fill(node: &Node, entries: Vec<(GroupId, EntryBuilder)>) -> Result<(), Failure> {
    if node.backup().fill(entries).map_err(temporary)? {
        Ok(())
    } else {
        Err(temporary("a queue refused its state: the disk is full"))
    }
}

/// Gives a merged queue those parts of a note that hold beside its own state. Returns a remark on
/// each stored offset or sequence that it leaves out.
pub(super) fn merge(
    node: &Node,
    queue: &QueueInfo,
    note: &[u8],
    had_messages: bool,
) -> Result<Vec<String>, Failure> {
    if queue.kind == QueueType::Stream {
        return merge_tracking(node, queue, note, &[], had_messages);
    }
    if matches!(Note::decode(note), Some(Note::Keys { .. })) {
        restore(node, queue, note)?;
    }
    Ok(Vec::new())
}

/// Gives an existing stream the stored offsets and publisher sequences of a note, except those that
/// could cost a message. Returns a remark on each exception. `publishers` are connected to it.
pub(super) fn merge_tracking(
    node: &Node,
    stream: &QueueInfo,
    note: &[u8],
    publishers: &[String],
    had_messages: bool,
) -> Result<Vec<String>, Failure> {
    let Some(Note::Rates(piece)) = Note::decode(note) else {
        return Ok(Vec::new());
    };
    let (backup, floor) = tracking_in(&piece).unwrap_or_default();
    if let Some(floor) = floor {
        // New messages must not get the offsets that the consumers have passed.
        restore(node, stream, &Note::Rates(floor).encode())?;
    }
    let admin = StreamAdmin::new(node.queues(), stream);
    let own = admin.tracking().map_err(temporary)?;
    let [offsets, sequences] = [own.offsets, own.sequences].map(BTreeMap::from_iter);
    let first_own = admin
        .stats()
        .map_err(temporary)?
        .first
        .filter(|_| had_messages);
    let mut remarks = Vec::new();
    for (name, offset) in backup.offsets {
        match offsets.get(&name) {
            Some(own) if *own == offset => {}
            Some(own) => remarks.push(format!(
                "Consumer {name:?} keeps its stored offset {own}; the backup has {offset}."
            )),
            None if first_own.is_some_and(|first| first <= offset) => remarks.push(format!(
                "Consumer {name:?} does not get the backup's stored offset {offset}, with which it \
                 would skip messages that the stream already has."
            )),
            // A restored message never gets a lower offset than it had, so none is skipped.
            None => admin.store_offset(&name, offset).map_err(temporary)?,
        }
    }
    for (name, id) in backup.sequences {
        match sequences.get(&name) {
            Some(own) if *own >= id => {}
            None if !publishers.contains(&name) => admin.raise_sequence(&name, id).map_err(temporary)?,
            _ => remarks.push(format!(
                "Publisher {name:?} does not get the backup's sequence {id}, because it has started \
                 again with lower ids."
            )),
        }
    }
    Ok(remarks)
}

/// Removes the stored offsets of a note that could skip one of the stream's messages, unless their
/// consumers have changed them. Returns a remark on each.
pub(super) fn withdraw_offsets(
    node: &Node,
    stream: &QueueInfo,
    note: &[u8],
) -> Result<Vec<String>, Failure> {
    let Some(Note::Rates(piece)) = Note::decode(note) else {
        return Ok(Vec::new());
    };
    let (backup, _) = tracking_in(&piece).unwrap_or_default();
    let admin = StreamAdmin::new(node.queues(), stream);
    let own = BTreeMap::from_iter(admin.tracking().map_err(temporary)?.offsets);
    let first = admin.stats().map_err(temporary)?.first;
    let mut remarks = Vec::new();
    for (name, offset) in backup.offsets {
        if own.get(&name) == Some(&offset) && first.is_some_and(|first| first <= offset) {
            admin.delete_offset(&name).map_err(temporary)?;
            remarks.push(format!(
                "Consumer {name:?} does not keep the backup's stored offset {offset}, with which \
                 it could skip messages that clients have published during the restore."
            ));
        }
    }
    Ok(remarks)
}
