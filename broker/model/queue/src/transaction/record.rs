//! The records of transactions, in a batch's part and in a replica's checkpoint. Little-endian:
//!
//! ```text
//! records := { tag u8, body }*                 a tag of 0, or the end of the input, ends them
//! id      := node u64, boot u64, number u64
//! held    := home u32, is_committed u8, count u32, count × { how u8, cause u8, first u64, count u32 }
//! item    := count u32, count × queue u64, count u32, count × group u32, length u32, entry
//!
//! tag 1  Held       id, queue u64, held
//!     2  Decided    id, queue u64
//!     3  Outgoing   outbox u64, number u64, id, item
//!     4  Forwarded  number u64
//!     5  Numbered   outbox u64, number u64
//!     6  Failed     node u64, boot u64, batch u64, oldest_open u64, failure u8
//!     7  Fenced     id
//!     8  Paused     id
//!     9  Resumed    id
//!    10  Paused     id, queue u64                needs cluster version 11
//! how:   0 ack, 1 drop, 2 requeue        cause: 0 plain, 1 failed, 2 moved
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use leveret_bytes::{ByteReader, GroupId, Invalid, NodeId, QueueId};

use super::{Failure, HeldSettles, OutboxItem, OutboxPosition, TransactionId};
use crate::{SessionId, Settle, SettleCause, SettledRange};

const HOWS: [Settle; 3] = [Settle::Ack, Settle::Drop, Settle::Requeue];
const CAUSES: [SettleCause; 3] = [SettleCause::Plain, SettleCause::Failed, SettleCause::Moved];
const RANGE_BYTES: usize = 14;

/// A change of a group's state for transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A queue holds a transaction's settles.
    Held {
        /// The transaction.
        id: TransactionId,
        /// The queue.
        queue: QueueId,
        /// The settles.
        settles: HeldSettles,
    },
    /// A transaction whose settles a queue holds has committed in its home.
    Decided {
        /// The transaction.
        id: TransactionId,
        /// The queue.
        queue: QueueId,
    },
    /// A transaction commits, and its work for other groups enters the outbox.
    Outgoing {
        /// The item's place.
        position: OutboxPosition,
        /// The transaction.
        id: TransactionId,
        /// The work.
        item: Arc<OutboxItem>,
    },
    /// The other groups have committed an item, so it leaves the outbox.
    Forwarded {
        /// The number of its position.
        number: u64,
    },
    /// The position of the latest item. Only a checkpoint has this.
    Numbered(OutboxPosition),
    /// The step in a session's batch has failed.
    Failed {
        /// The session.
        session: SessionId,
        /// The batch's number.
        batch: u64,
        /// The session knows the outcomes of its batches below this number.
        oldest_open: u64,
        /// The reason.
        failure: Failure,
    },
    /// This transaction, and the earlier ones of its session, must not commit if they have holds.
    Fenced(TransactionId),
    /// A backup pauses all commits, or a conditional delete pauses those that publish to its queue.
    Paused(TransactionId, Option<QueueId>),
    /// The pause ends.
    Resumed(TransactionId),
}

impl TransactionId {
    /// Appends the id's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.session.node.0);
        out.put_u64_le(self.session.boot);
        out.put_u64_le(self.number);
    }

    /// Reads the output of [`TransactionId::encode`].
    ///
    /// # Errors
    /// The input is too short.
    pub fn decode(input: &mut ByteReader<'_>) -> Result<TransactionId, Invalid> {
        let session = SessionId {
            node: NodeId(input.u64()?),
            boot: input.u64()?,
        };
        let number = input.u64()?;
        Ok(TransactionId { session, number })
    }
}

/// Reads a byte that is an index into `values`.
fn read_choice<T: Copy>(input: &mut ByteReader<'_>, values: &[T]) -> Result<T, Invalid> {
    let value = values.get(usize::from(input.u8()?));
    value.map_or_else(|| input.malformed(), |value| Ok(*value))
}

impl HeldSettles {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.home.0);
        out.put_u8(self.is_committed.into());
        out.put_u32_le(self.ranges.len() as u32);
        for (how, range) in &self.ranges {
            out.put_slice(&[*how as u8, range.cause as u8]);
            out.put_u64_le(range.first);
            out.put_u32_le(range.count);
        }
    }

    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<HeldSettles, Invalid> {
        let home = input.u32()?;
        let is_committed = input.flag()?;
        let mut ranges = Vec::new();
        for _ in 0..input.count(RANGE_BYTES)? {
            let how = read_choice(input, &HOWS)?;
            let range = SettledRange {
                number: 0,
                cause: read_choice(input, &CAUSES)?,
                first: input.u64()?,
                count: input.u32()?,
            };
            ranges.push((how, range));
        }
        Ok(HeldSettles {
            home: GroupId(home),
            is_committed,
            ranges,
        })
    }
}

impl OutboxItem {
    /// Appends the item's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.holds.len() as u32);
        self.holds.iter().for_each(|queue| out.put_u64_le(queue.0));
        out.put_u32_le(self.groups.len() as u32);
        self.groups.iter().for_each(|group| out.put_u32_le(group.0));
        out.put_u32_le(self.entry.len() as u32);
        out.put_slice(&self.entry);
    }

    /// Reads the output of [`OutboxItem::encode`]. It copies the entry, because an item can outlast
    /// the journal segment of its record.
    ///
    /// # Errors
    /// The lengths do not add up.
    pub fn decode(input: &mut ByteReader<'_>) -> Result<OutboxItem, Invalid> {
        let mut item = OutboxItem::default();
        for _ in 0..input.count(8)? {
            item.holds.push(QueueId(input.u64()?));
        }
        for _ in 0..input.count(4)? {
            item.groups.push(GroupId(input.u32()?));
        }
        let length = input.count(1)?;
        item.entry = Bytes::copy_from_slice(input.bytes(length)?);
        Ok(item)
    }
}

impl OutboxPosition {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.outbox);
        out.put_u64_le(self.number);
    }

    fn decode(input: &mut ByteReader<'_>) -> Result<OutboxPosition, Invalid> {
        let outbox = input.u64()?;
        let number = input.u64()?;
        if number == 0 {
            return input.malformed();
        }
        Ok(OutboxPosition { outbox, number })
    }
}

impl Record {
    fn tag(&self) -> u8 {
        match self {
            Record::Held { .. } => 1,
            Record::Decided { .. } => 2,
            Record::Outgoing { .. } => 3,
            Record::Forwarded { .. } => 4,
            Record::Numbered(_) => 5,
            Record::Failed { .. } => 6,
            Record::Fenced(_) => 7,
            Record::Paused(_, None) => 8,
            Record::Resumed(_) => 9,
            Record::Paused(_, Some(_)) => 10,
        }
    }

    /// Appends the record's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.tag());
        match self {
            Record::Held { id, queue, settles } => {
                id.encode(out);
                out.put_u64_le(queue.0);
                settles.encode(out);
            }
            Record::Decided { id, queue } | Record::Paused(id, Some(queue)) => {
                id.encode(out);
                out.put_u64_le(queue.0);
            }
            Record::Outgoing { position, id, item } => {
                position.encode(out);
                id.encode(out);
                item.encode(out);
            }
            Record::Forwarded { number } => out.put_u64_le(*number),
            Record::Numbered(position) => position.encode(out),
            Record::Failed {
                session,
                batch,
                oldest_open,
                failure,
            } => {
                for word in [session.node.0, session.boot, *batch, *oldest_open] {
                    out.put_u64_le(word);
                }
                out.put_u8(*failure as u8);
            }
            Record::Fenced(id) | Record::Paused(id, None) | Record::Resumed(id) => id.encode(out),
        }
    }

    /// Reads the next record, or `None` at the end of the records.
    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<Option<Record>, Invalid> {
        let Ok(tag @ 1..) = input.u8() else {
            return Ok(None);
        };
        Ok(Some(match tag {
            1 => Record::Held {
                id: TransactionId::decode(input)?,
                queue: QueueId(input.u64()?),
                settles: HeldSettles::decode(input)?,
            },
            2 => Record::Decided {
                id: TransactionId::decode(input)?,
                queue: QueueId(input.u64()?),
            },
            3 => Record::Outgoing {
                position: OutboxPosition::decode(input)?,
                id: TransactionId::decode(input)?,
                item: Arc::new(OutboxItem::decode(input)?),
            },
            4 => Record::Forwarded {
                number: input.u64()?,
            },
            5 => Record::Numbered(OutboxPosition::decode(input)?),
            6 => Record::Failed {
                session: SessionId {
                    node: NodeId(input.u64()?),
                    boot: input.u64()?,
                },
                batch: input.u64()?,
                oldest_open: input.u64()?,
                failure: Failure::from_code(input.u8()?).ok_or(Invalid(input.offset()))?,
            },
            7 => Record::Fenced(TransactionId::decode(input)?),
            8 => Record::Paused(TransactionId::decode(input)?, None),
            9 => Record::Resumed(TransactionId::decode(input)?),
            10 => Record::Paused(TransactionId::decode(input)?, Some(QueueId(input.u64()?))),
            _ => return input.malformed(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::GroupId;

    use leveret_bytes::NodeId;

    use super::*;

    const ID: TransactionId = TransactionId {
        session: SessionId {
            node: NodeId(1),
            boot: 2,
        },
        number: 3,
    };

    fn words(words: &[u64]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Each kind of record, with its stored bytes.
    fn stored() -> Vec<(Record, Vec<u8>)> {
        let id = words(&[1, 2, 3]);
        let position = OutboxPosition {
            outbox: 5,
            number: 6,
        };
        let range = SettledRange {
            number: 0,
            cause: SettleCause::Failed,
            first: 7,
            count: 8,
        };
        let held = Record::Held {
            id: ID,
            queue: QueueId(4),
            settles: HeldSettles {
                home: GroupId(256),
                is_committed: true,
                ranges: vec![(Settle::Requeue, range)],
            },
        };
        let ranges = b"\0\x01\0\0\x01\x01\0\0\0\x02\x01\x07\0\0\0\0\0\0\0\x08\0\0\0";
        let outgoing = Record::Outgoing {
            position,
            id: ID,
            item: Arc::new(OutboxItem {
                entry: Bytes::from_static(b"ab"),
                holds: vec![QueueId(4)],
                groups: vec![GroupId(257)],
            }),
        };
        let item = b"\x01\0\0\0\x04\0\0\0\0\0\0\0\x01\0\0\0\x01\x01\0\0\x02\0\0\0ab";
        let failed = Record::Failed {
            session: ID.session,
            batch: 9,
            oldest_open: 8,
            failure: Failure::Fenced,
        };
        let bodies = [
            (held, [&words(&[1, 2, 3, 4])[..], ranges].concat()),
            (
                Record::Decided {
                    id: ID,
                    queue: QueueId(4),
                },
                words(&[1, 2, 3, 4]),
            ),
            (outgoing, [&words(&[5, 6, 1, 2, 3])[..], item].concat()),
            (Record::Forwarded { number: 6 }, words(&[6])),
            (Record::Numbered(position), words(&[5, 6])),
            (failed, [words(&[1, 2, 9, 8]), vec![3]].concat()),
            (Record::Fenced(ID), id.clone()),
            (Record::Paused(ID, None), id.clone()),
            (Record::Resumed(ID), id),
            (Record::Paused(ID, Some(QueueId(4))), words(&[1, 2, 3, 4])),
        ];
        let tagged = (1..).zip(bodies);
        (tagged.map(|(tag, (record, body))| (record, [vec![tag], body].concat()))).collect()
    }

    #[test]
    fn records_keep_their_stored_bytes() {
        for (record, bytes) in stored() {
            let mut encoded = Vec::new();
            record.encode(&mut encoded);
            assert_eq!(encoded, bytes, "{record:?}");
            let decoded = Record::decode(&mut ByteReader::new(&bytes));
            assert_eq!(decoded.ok().flatten(), Some(record));
        }
    }

    #[test]
    fn truncated_or_unknown_record_is_an_error() {
        for (record, bytes) in stored() {
            for end in 1..bytes.len() {
                let decoded = Record::decode(&mut ByteReader::new(&bytes[..end]));
                assert!(decoded.is_err(), "{record:?} up to {end}");
            }
        }
        assert!(Record::decode(&mut ByteReader::new(&[11])).is_err());
    }
}
