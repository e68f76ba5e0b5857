//! The commands of named publishers and for stored offsets, in a session's entry.
//!
//! A command is a Check record with a reserved scope. Its `number` names an Enqueue op for no queue,
//! whose routing key is the reference. Admission replaces the commands by records of notes.
//!
//! ```text
//! CHUNK      the next op is a chunk; capacity: 1 for `Predecessor::MayBeRefused`
//!            time_ms: the id that the stream must have reached; all ones: none
//!            the body has runs of its ascending ids: first id u64, ids u32, messages of each u32
//! OFFSET     key: the offset, 0
//! ```
//! After admission, a Duplicate record in `PUBLISHES` has in its key the id that the publisher had
//! reached before the entry.

use leveret_bytes::QueueId;
use leveret_stream_codec::NewChunk;

use super::{EntryBuilder, NewMessage};
use crate::dedup::{Key, Scope};
use crate::entry::keys::{KeyAction, KeyRecord};
use crate::entry::{EntryReader, HEADER, MESSAGE_HEADER, Message, Op, u32_at, u64_at};

/// No exchange and no receipt has these scopes.
pub(crate) const PUBLISHES: Scope = Scope(5 << 61);
const OFFSET: Scope = Scope(5 << 61 | 1);
const CHUNK: Scope = Scope(5 << 61 | 2);
/// The size of a run of ids in the body of a `CHUNK` command.
const RUN_BYTES: usize = 16;
/// The `time_ms` of publishes that follow no other. No id is higher, so none can follow this one.
const NO_PREDECESSOR: u64 = u64::MAX;
/// The offset of the routing key's length in an Enqueue op.
const KEY_LENGTH_AT: usize = 17;

/// What a publisher has sent before a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Predecessor {
    /// The lower id that the publisher has sent before. The stream refuses the chunk if it lacks
    /// that id, because a retry of it would then count as a duplicate.
    Id(Option<u64>),
    /// The ids between the publisher's sequence and the chunk may have been refused, so the stream
    /// records them as skipped. Needs cluster version 10.
    MayBeRefused,
}

impl EntryReader<'_> {
    /// Whether a session's entry has messages of a named publisher, which its stream may refuse.
    pub fn has_named_publishes(&self) -> bool {
        self.keys().any(|record| record.scope == CHUNK)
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

/// Consecutive publishing ids that have equally many messages.
#[derive(Clone, Copy)]
pub(crate) struct IdRun {
    pub first: u64,
    pub ids: u32,
    pub messages: u32,
}

/// The ascending ids of a command.
pub(crate) struct Publishes {
    pub runs: Vec<IdRun>,
    /// See [`Predecessor::Id`].
    pub after: Option<u64>,
    /// See [`Predecessor::MayBeRefused`].
    pub may_skip: bool,
}

pub(crate) enum CommandKind {
    Publishes(Publishes),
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
    /// Assigns the next op, which must be `chunk` for `stream`, to its ascending publishing ids.
    pub fn begin_named_chunk(
        &mut self,
        stream: QueueId,
        reference: &[u8],
        chunk: &NewChunk<'_>,
        predecessor: Predecessor,
    ) {
        let after = match predecessor {
            Predecessor::Id(after) => after,
            Predecessor::MayBeRefused => None,
        };
        let mut runs = Vec::new();
        for run in chunk.entries().chunk_by(|earlier, later| {
            earlier.id + 1 == later.id && earlier.entry.records() == later.entry.records()
        }) {
            runs.extend(run[0].id.to_le_bytes());
            runs.extend((run.len() as u32).to_le_bytes());
            runs.extend(u32::from(run[0].entry.records()).to_le_bytes());
        }
        let record = KeyRecord {
            scope: CHUNK,
            capacity: (predecessor == Predecessor::MayBeRefused).into(),
            time_ms: after.unwrap_or(NO_PREDECESSOR),
            ..KeyRecord::default()
        };
        self.add_command(stream, reference, &runs, record);
    }

    /// Stores a consumer's offset. A reference has at most 255 bytes.
    pub fn store_offset(&mut self, stream: QueueId, reference: &[u8], offset: u64) {
        let record = KeyRecord {
            scope: OFFSET,
            key: Key([offset, 0]),
            ..KeyRecord::default()
        };
        self.add_command(stream, reference, &[], record);
    }

    /// Removes the commands of [`EntryBuilder::store_offset`].
    pub fn drop_stored_offsets(&mut self) {
        self.keys.retain(|record| record.scope != OFFSET);
    }

    fn add_command(&mut self, stream: QueueId, reference: &[u8], body: &[u8], record: KeyRecord) {
        let placeholder = NewMessage {
            exchange: &[],
            routing_key: reference,
            properties: &[0, 0],
            body: &[body],
            persistent: true,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        };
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
            .extract_if(.., |record| matches!(record.scope, CHUNK | OFFSET));
        let commands = records.filter_map(|record| {
            while u64::from(op) < record.number && op < self.ops {
                (op, at) = (op + 1, at + u32_at(&self.buf, at + 4)? as usize);
            }
            let kind = if record.scope == OFFSET {
                CommandKind::StoreOffset(record.key.0[0])
            } else {
                let (.., body) = Message::content_of(self.buf.get(at..)?)?;
                let runs = body.as_chunks::<RUN_BYTES>().0.iter().map(|run| {
                    Some(IdRun {
                        first: u64_at(run, 0)?,
                        ids: u32_at(run, 8)?,
                        messages: u32_at(run, 12)?,
                    })
                });
                CommandKind::Publishes(Publishes {
                    runs: runs.collect::<Option<_>>()?,
                    after: Some(record.time_ms).filter(|id| *id != NO_PREDECESSOR),
                    may_skip: record.capacity == 1,
                })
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
    let mut ops = (0..).zip(reader.stored_ops().map_while(Result::ok));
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
