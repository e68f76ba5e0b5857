//! The commands of named publishers and for stored offsets, in a session's entry.
//!
//! A command is a Check record with a reserved scope. Its `number` names an Enqueue op for no queue,
//! whose routing key is the reference. Admission replaces the commands by records of notes.
//!
//! ```text
//! PUBLISHES  capacity: the number of consecutive publishing ids; their messages follow the op
//!            key: the first id, and the messages of each id
//!            time_ms: the id that the stream must have reached; all ones: none
//! OFFSET     key: the offset, 0
//! ```
//! After admission, a Duplicate record in `PUBLISHES` has in its key the id that the publisher had
//! reached before the entry.

use super::{EntryBuilder, NewMessage};
use crate::QueueId;
use crate::dedup::{Key, Scope};
use crate::entry::keys::{KeyAction, KeyRecord};
use crate::entry::{EntryReader, HEADER, MESSAGE_HEADER, Op, u32_at};

/// No exchange and no receipt has these scopes.
pub(crate) const PUBLISHES: Scope = Scope(5 << 61);
const OFFSET: Scope = Scope(5 << 61 | 1);
/// The `time_ms` of publishes that follow no other. No id is higher, so none can follow this one.
const NO_PREDECESSOR: u64 = u64::MAX;
/// The offset of the routing key's length in an Enqueue op.
const KEY_LENGTH_AT: usize = 17;

/// One publishing id of a named publisher.
#[derive(Clone, Copy, Debug)]
pub struct NamedPublish {
    /// The publishing id.
    pub id: u64,
    /// The lower id that the publisher has sent before. The stream refuses the publish if it lacks
    /// that id, because a retry of it would then count as a duplicate.
    pub after: Option<u64>,
    /// The number of messages.
    pub messages: u32,
}

impl EntryReader<'_> {
    /// Whether a session's entry has messages of a named publisher, which its stream may refuse.
    #[doc(hidden)]
    pub fn has_named_publishes(&self) -> bool {
        self.keys().any(|record| record.scope == PUBLISHES)
    }
}

fn reference_at(entry: &[u8], op_at: usize) -> Option<&[u8]> {
    let length = usize::from(*entry.get(op_at + KEY_LENGTH_AT)?);
    entry.get(op_at + MESSAGE_HEADER..)?.get(..length)
}

/// A decoded command.
pub(crate) struct Command {
    pub slot: u16,
    /// The op with the reference.
    pub op: u32,
    pub reference: Box<[u8]>,
    pub kind: CommandKind,
}

#[derive(Clone, Copy)]
pub(crate) enum CommandKind {
    /// The first of this many consecutive publishing ids, which have equally many messages.
    Publishes(NamedPublish, u32),
    StoreOffset(u64),
}

impl Command {
    /// The record which says that this command has duplicates of ids up to `reached`.
    pub fn duplicate_record(&self, reached: u64) -> KeyRecord {
        KeyRecord {
            slot: self.slot,
            action: KeyAction::Duplicate,
            scope: PUBLISHES,
            number: self.op.into(),
            key: Key([reached, 0]),
            ..KeyRecord::default()
        }
    }
}

impl EntryBuilder {
    /// Assigns the next ops to a publishing id. They must be its messages, for `stream` alone.
    #[doc(hidden)]
    #[inline]
    pub fn begin_named_publish(
        &mut self,
        stream: QueueId,
        reference: &[u8],
        publish: NamedPublish,
    ) {
        let (slot, messages) = (self.slot(stream), u64::from(publish.messages));
        if let Some(run) = self.keys.last_mut()
            && (run.scope, run.slot, run.key.0[1]) == (PUBLISHES, slot, messages)
            && run.key.0[0].checked_add(run.capacity.into()) == Some(publish.id)
            && run.number + 1 + u64::from(run.capacity) * messages == u64::from(self.ops)
            && reference_at(&self.buf, self.reference_at as usize) == Some(reference)
        {
            run.capacity += 1;
            return;
        }
        let record = KeyRecord {
            scope: PUBLISHES,
            capacity: 1,
            key: Key([publish.id, messages]),
            time_ms: publish.after.unwrap_or(NO_PREDECESSOR),
            ..KeyRecord::default()
        };
        self.add_command(stream, reference, record);
    }

    /// Stores a consumer's offset. A reference has at most 255 bytes.
    #[doc(hidden)]
    pub fn store_offset(&mut self, stream: QueueId, reference: &[u8], offset: u64) {
        let record = KeyRecord {
            scope: OFFSET,
            key: Key([offset, 0]),
            ..KeyRecord::default()
        };
        self.add_command(stream, reference, record);
    }

    /// Removes the commands of [`EntryBuilder::store_offset`].
    #[doc(hidden)]
    pub fn drop_stored_offsets(&mut self) {
        self.keys.retain(|record| record.scope != OFFSET);
    }

    fn add_command(&mut self, stream: QueueId, reference: &[u8], record: KeyRecord) {
        let placeholder = NewMessage {
            exchange: &[],
            routing_key: reference,
            properties: &[0, 0],
            body: &[],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        };
        self.reference_at = self.buf.len() as u32;
        let (slot, op) = (self.slot(stream), self.enqueue(&[], &placeholder, true));
        self.keys.push(KeyRecord {
            slot,
            number: op.into(),
            ..record
        });
    }

    /// Removes the commands, and returns them in the order of their ops.
    pub(crate) fn take_commands(&mut self) -> Vec<Command> {
        let (mut op, mut at) = (0, HEADER);
        let records = self
            .keys
            .extract_if(.., |record| matches!(record.scope, PUBLISHES | OFFSET));
        let commands = records.filter_map(|record| {
            while u64::from(op) < record.number && op < self.ops {
                (op, at) = (op + 1, at + u32_at(&self.buf, at + 4)? as usize);
            }
            let kind = match (record.scope, record.key.0) {
                (OFFSET, [offset, _]) => CommandKind::StoreOffset(offset),
                (_, [id, messages]) => {
                    let after = Some(record.time_ms).filter(|id| *id != NO_PREDECESSOR);
                    let messages = u32::try_from(messages).ok()?;
                    CommandKind::Publishes(
                        NamedPublish {
                            id,
                            after,
                            messages,
                        },
                        record.capacity,
                    )
                }
            };
            Some(Command {
                slot: record.slot,
                op,
                reference: reference_at(&self.buf, at)?.into(),
                kind,
            })
        });
        commands.collect()
    }

    /// Reserves space for `count` final ops with `bytes` of notes in all, and for a Ttl op beside each.
    pub(crate) fn reserve_notes(&mut self, count: usize, bytes: usize) {
        const OVERHEAD_BYTES: usize = 72;
        self.buf
            .reserve_exact(count * OVERHEAD_BYTES + bytes + self.tail_bytes());
    }
}

/// Whether each publisher with duplicates in an admitted entry has reached their originals.
pub(crate) fn has_originals(
    reader: &EntryReader<'_>,
    sequence_of: impl Fn(QueueId, &[u8]) -> Option<u64>,
) -> bool {
    let mut ops = (0..).zip(reader.ops().map_while(Result::ok));
    reader
        .keys()
        .filter(|record| record.scope == PUBLISHES)
        .all(|record| {
            let op = ops.find(|(number, op)| *number == record.number && op.op == Op::Enqueue);
            let reached = op
                .zip(reader.queue(record.slot))
                .and_then(|((_, op), stream)| {
                    let placeholder = reader.message(&op);
                    let (_, reference, ..) = placeholder.content();
                    sequence_of(stream, reference)
                });
            reached >= Some(record.key.0[0])
        })
}
