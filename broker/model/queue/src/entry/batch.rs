//! Batches: the payload of one Raft entry in a replicated group.
//!
//! A batch combines entries from several sessions with the leader's own settles, so that they share
//! one commit. It is little-endian. Each part and its entry are aligned to 8 bytes from the batch's
//! start, so that messages can be read in place.
//!
//! ```text
//! batch   0  kind u8 = 1
//!         1  version u8 = 0x81        the high bit tells a batch from an entry of a local group, whose byte 1 is 0
//!         2  reserved u16 = 0
//!         4  parts u32
//!         8  parts
//!
//! part    0  node u64                 the session; both 0: the leader's own part
//!         8  boot u64
//!        16  number u64               the session's number of this part, from 1; Create, Remove, Used, Leaving: the queue's id
//!        24  length u32               of the following entry, a multiple of 8
//!        28  what u8, argument u8, reserved u16
//!        32  entry                    as in the module above
//!
//! what    0  Entry                    the ops of the entry
//!         1  Forget                   ends the session permanently; length 0
//!         2  Create                   creates the queue; argument: highest priority; length 0
//!                                     from version 7 on, a repeated one undoes Used
//!         3  Remove                   removes the queue and its messages; length 0
//!         4  Used                     the auto-delete queue has had a consumer; length 0
//!         5  Begin                    resumes an unknown session after `number`, in a recreated
//!                                     group; length 0
//!         6  Check                    each replica records its digest; the session and `number`
//!                                     identify the request; length 0
//!         7  Leaving                  marks the queue for deletion; argument 1: conditional; length 0
//!         8  Records                  from version 10 on: the records of `transaction/record.rs`, padded with
//!                                     zeros. A session's records apply only with its entry of the same
//!                                     number, which is the part before them
//! ```

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{Location, NodeId, QueueId};

use super::chunk::LastChunk;
use super::{EntryBuf, EntryError, EntryReader, Op, u32_at, u64_at};
use crate::{Seq, Stored};

/// First byte of a batch.
pub(crate) const KIND_BATCH: u8 = 1;
/// The version that this code writes.
pub(crate) const BATCH_VERSION: u8 = 0x81;
/// Bytes before the first part.
pub const BATCH_HEADER: usize = 8;
/// Bytes of a part before its entry.
pub(crate) const PART_HEADER: usize = 32;

const WHAT_ENTRY: u8 = 0;
const WHAT_FORGET: u8 = 1;
const WHAT_CREATE: u8 = 2;
const WHAT_REMOVE: u8 = 3;
const WHAT_USED: u8 = 4;
const WHAT_BEGIN: u8 = 5;
const WHAT_CHECK: u8 = 6;
const WHAT_LEAVING: u8 = 7;
const WHAT_RECORDS: u8 = 8;

/// Identifies the process that sent a part. A part resent within a session is applied once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId {
    /// The node.
    pub node: NodeId,
    /// The boot number of the node's process.
    pub boot: u64,
}

impl SessionId {
    /// The leader's own parts: not numbered, always applied.
    pub const LEADER: SessionId = SessionId {
        node: NodeId(0),
        boot: 0,
    };

    /// A session that no node has. The entry that replaces a lost one starts by forgetting it. That
    /// entry may then begin it with the number of later parts that have duplicates: their originals
    /// may be lost, so a replica applies so many such parts unchecked.
    pub const FILLER: SessionId = SessionId {
        node: NodeId::MAX,
        boot: u64::MAX,
    };
}

/// A part of a batch.
#[derive(Clone, Debug)]
pub enum Part {
    /// An entry with ops.
    Entry {
        /// The sending session.
        session: SessionId,
        /// The part's number in the session; 0 for the leader's own.
        number: u64,
        /// The ops: a slice of the batch.
        entry: Arc<EntryBuf>,
    },
    /// Ends a session permanently.
    Forget(SessionId),
    /// Creates a queue.
    Create {
        /// Its id.
        queue: QueueId,
        /// Its highest priority level.
        max_priority: u8,
    },
    /// Removes a queue.
    Remove(QueueId),
    /// A queue has had a consumer.
    Used(QueueId),
    /// The leader has decided to delete a queue. This leader or a later one has
    /// the queue deleted, and blocks its use until then.
    Leaving {
        /// Its id.
        queue: QueueId,
        /// A client has asked for the delete, so publishes are refused. Otherwise the queue has
        /// expired or lost its last consumer.
        is_conditional: bool,
    },
    /// Resumes an unknown session after `number`. Its earlier parts were lost with the group's log.
    Begin {
        /// The session to resume.
        session: SessionId,
        /// The last part number that will not be sent again.
        number: u64,
    },
    /// Makes each replica record its digest, and changes no state. It needs its own batch, because
    /// a build that does not know it skips the whole batch.
    Check {
        /// The requesting session.
        session: SessionId,
        /// The request number in that session, from 1.
        number: u64,
    },
    /// Changes the group's state for transactions.
    Records {
        /// The session of the entry that the records belong to.
        session: SessionId,
        /// That entry's number; 0 for the leader's own records.
        number: u64,
        /// The encoded [records](crate::transaction::Record).
        records: Bytes,
    },
}

/// A batch being filled.
#[derive(Debug)]
pub struct BatchBuilder {
    buf: Vec<u8>,
    parts: u32,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::with_buffer(Vec::new())
    }
}

impl BatchBuilder {
    /// An empty batch in an empty buffer, from [`super::MemoryGauge::take_buffer`].
    pub fn with_buffer(mut buf: Vec<u8>) -> Self {
        buf.clear();
        buf.extend_from_slice(&[KIND_BATCH, BATCH_VERSION, 0, 0, 0, 0, 0, 0]);
        BatchBuilder { buf, parts: 0 }
    }

    /// Whether the batch has no parts.
    pub fn is_empty(&self) -> bool {
        self.parts == 0
    }

    /// Parts so far.
    pub fn parts(&self) -> u32 {
        self.parts
    }

    /// Bytes so far.
    pub fn len(&self) -> usize {
        self.buf.len()
    }

    fn add(&mut self, session: SessionId, number: u64, what: u8, argument: u8, entry: &[u8]) {
        debug_assert!(entry.len().is_multiple_of(8), "entries are padded");
        self.buf.reserve(PART_HEADER + entry.len());
        for word in [session.node.0, session.boot, number] {
            self.buf.extend_from_slice(&word.to_le_bytes());
        }
        self.buf
            .extend_from_slice(&(entry.len() as u32).to_le_bytes());
        self.buf.extend_from_slice(&[what, argument, 0, 0]);
        self.buf.extend_from_slice(entry);
        self.parts += 1;
    }

    /// Adds a finished entry of a session, whose numbers were given by [`crate::Machine::admit`].
    pub fn entry(&mut self, session: SessionId, number: u64, entry: &EntryBuf) {
        self.add(session, number, WHAT_ENTRY, 0, entry);
    }

    /// Like [`BatchBuilder::entry`], and finishes the entry. That saves a copy of a large message.
    pub fn admitted(&mut self, session: SessionId, number: u64, entry: super::EntryBuilder) {
        self.add(session, number, WHAT_ENTRY, 0, &[]);
        let start = self.buf.len();
        entry.finish_into(&mut self.buf);
        let length = (self.buf.len() - start) as u32;
        self.buf[start - 8..start - 4].copy_from_slice(&length.to_le_bytes());
    }

    /// Adds the leader's own settles ([`crate::Effects::journal`]), if there are any.
    pub fn own(&mut self, journal: super::EntryBuilder) {
        if !journal.is_empty() {
            self.admitted(SessionId::LEADER, 0, journal);
        }
    }

    /// Adds encoded [records](crate::transaction::Record), if there are any. Those of a session
    /// must directly follow its entry.
    pub fn records(&mut self, session: SessionId, number: u64, mut records: Vec<u8>) {
        if !records.is_empty() {
            records.resize(super::pad8(records.len()), 0);
            self.add(session, number, WHAT_RECORDS, 0, &records);
        }
    }

    /// Adds a part that ends a session permanently.
    pub fn forget(&mut self, session: SessionId) {
        self.add(session, 0, WHAT_FORGET, 0, &[]);
    }

    /// Adds a part that creates a queue.
    pub fn create(&mut self, queue: QueueId, max_priority: u8) {
        self.add(SessionId::LEADER, queue.0, WHAT_CREATE, max_priority, &[]);
    }

    /// Adds a part that removes a queue.
    pub fn remove(&mut self, queue: QueueId) {
        self.add(SessionId::LEADER, queue.0, WHAT_REMOVE, 0, &[]);
    }

    /// Records that a queue has had a consumer.
    pub fn used(&mut self, queue: QueueId) {
        self.add(SessionId::LEADER, queue.0, WHAT_USED, 0, &[]);
    }

    /// Marks a queue for deletion.
    pub fn leaving(&mut self, queue: QueueId, is_conditional: bool) {
        let argument = u8::from(is_conditional);
        self.add(SessionId::LEADER, queue.0, WHAT_LEAVING, argument, &[]);
    }

    /// Adds a part that resumes a session after `number` if the group does not know it.
    pub fn begin(&mut self, session: SessionId, number: u64) {
        self.add(session, number, WHAT_BEGIN, 0, &[]);
    }

    /// Adds a part that makes each replica record its digest.
    pub fn check(&mut self, session: SessionId, number: u64) {
        self.add(session, number, WHAT_CHECK, 0, &[]);
    }

    /// The batch, counted by `gauge` for as long as a message in it is in use.
    pub fn finish(mut self, gauge: Option<Arc<super::MemoryGauge>>) -> Bytes {
        self.buf[4..8].copy_from_slice(&self.parts.to_le_bytes());
        // The lengths and the count of the parts have 32 bits, and are below this size.
        assert!(u32::try_from(self.buf.len()).is_ok(), "batch is too large");
        EntryBuf::owned(self.buf, gauge).to_bytes()
    }
}

/// Whether a record's payload is a batch. Other records hold a local group's entry, relocated
/// messages, or no entry.
pub fn is_batch(payload: &[u8]) -> bool {
    matches!(payload, [KIND_BATCH, version, ..] if version & 0x80 != 0)
}

/// The parts of a batch. Lengths are checked; the entries' ops are checked as they are read.
///
/// # Errors
/// An unknown version, or lengths that do not add up.
pub fn parts(batch: &Bytes) -> Result<Vec<Part>, EntryError> {
    let headers = Headers::new(batch)?;
    let mut parts = Vec::with_capacity((headers.left as usize).min(batch.len() / PART_HEADER));
    for part in headers {
        let (at, header) = part?;
        parts.push(header.part(batch, at));
    }
    Ok(parts)
}

/// The header that precedes a part's entry.
pub(super) struct PartHeader {
    session: SessionId,
    number: u64,
    pub(super) length: usize,
    what: u8,
    argument: u8,
}

impl PartHeader {
    pub(super) fn is_entry(&self) -> bool {
        self.what == WHAT_ENTRY
    }

    /// Decodes the part whose entry starts at offset `at`.
    fn part(&self, batch: &Bytes, at: usize) -> Part {
        match self.what {
            WHAT_FORGET => Part::Forget(self.session),
            WHAT_CREATE => Part::Create {
                queue: QueueId(self.number),
                max_priority: self.argument,
            },
            WHAT_REMOVE => Part::Remove(QueueId(self.number)),
            WHAT_USED => Part::Used(QueueId(self.number)),
            WHAT_LEAVING => Part::Leaving {
                queue: QueueId(self.number),
                is_conditional: self.argument == 1,
            },
            WHAT_BEGIN => Part::Begin {
                session: self.session,
                number: self.number,
            },
            WHAT_CHECK => Part::Check {
                session: self.session,
                number: self.number,
            },
            WHAT_RECORDS => Part::Records {
                session: self.session,
                number: self.number,
                records: batch.slice(at..at + self.length),
            },
            _ => Part::Entry {
                session: self.session,
                number: self.number,
                entry: EntryBuf::part(batch.slice(at..at + self.length), batch.len()),
            },
        }
    }
}

/// An iterator over the part headers.
pub(super) struct Headers<'a> {
    bytes: &'a [u8],
    at: usize,
    left: u32,
}

impl<'a> Headers<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Result<Self, EntryError> {
        let head = bytes.get(..BATCH_HEADER).ok_or(EntryError::Malformed(0))?;
        match head {
            [KIND_BATCH, BATCH_VERSION, 0, 0, ..] => {}
            [KIND_BATCH, version, ..] if *version != BATCH_VERSION => {
                return Err(EntryError::Version(*version));
            }
            _ => return Err(EntryError::Malformed(0)),
        }
        Ok(Headers {
            bytes,
            at: BATCH_HEADER,
            left: u32_at(head, 4).unwrap_or(0),
        })
    }

    fn parse(&self) -> Option<PartHeader> {
        let head = self.bytes.get(self.at..)?.get(..PART_HEADER)?;
        let header = PartHeader {
            session: SessionId {
                node: NodeId(u64_at(head, 0)?),
                boot: u64_at(head, 8)?,
            },
            number: u64_at(head, 16)?,
            length: u32_at(head, 24)? as usize,
            what: head[28],
            argument: head[29],
        };
        let leader = header.session == SessionId::LEADER;
        let known = match header.what {
            // The leader's own parts are not numbered, all others are.
            WHAT_ENTRY | WHAT_RECORDS => leader == (header.number == 0) && header.argument == 0,
            WHAT_FORGET => !leader && header.number == 0 && header.argument == 0,
            WHAT_BEGIN | WHAT_CHECK => !leader && header.number > 0 && header.argument == 0,
            WHAT_CREATE => leader,
            WHAT_REMOVE | WHAT_USED => leader && header.argument == 0,
            WHAT_LEAVING => leader && header.argument <= 1,
            _ => false,
        };
        let empty = !matches!(header.what, WHAT_ENTRY | WHAT_RECORDS);
        let fits = self.bytes.len() - self.at - PART_HEADER >= header.length;
        (known
            && fits
            && head[30..32] == [0, 0]
            && header.length.is_multiple_of(8)
            && empty == (header.length == 0))
            .then_some(header)
    }
}

impl Iterator for Headers<'_> {
    type Item = Result<(usize, PartHeader), EntryError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 && self.at == self.bytes.len() {
            return None;
        }
        match self.parse().filter(|_| self.left > 0) {
            Some(header) => {
                let at = self.at + PART_HEADER;
                self.at = at + header.length;
                self.left -= 1;
                Some(Ok((at, header)))
            }
            None => {
                let at = std::mem::replace(&mut self.at, self.bytes.len());
                self.left = 0;
                Some(Err(EntryError::Malformed(at)))
            }
        }
    }
}

/// The entries in a record's payload, which is a batch or a plain entry. A replicated group's blank
/// and membership records start with other bytes and have no entries.
///
/// # Errors
/// The batch is malformed.
pub fn entries(payload: &Bytes) -> Result<Vec<Arc<EntryBuf>>, EntryError> {
    if !is_batch(payload) {
        let plain =
            payload.first() == Some(&super::VERSION) && super::Overflowed::read(payload).is_none();
        return Ok(plain
            .then(|| EntryBuf::shared(payload.clone()))
            .into_iter()
            .collect());
    }
    let mut entries = Vec::new();
    for part in Headers::new(payload)? {
        let (at, header) = part?;
        if header.is_entry() {
            entries.push(EntryBuf::shared(payload.slice(at..at + header.length)));
        }
    }
    Ok(entries)
}

/// Appends to `out`, in ascending order, the record's messages of `queue` that are in `wanted` and
/// follow those already in `out`. Stops when `out` has `max`. Stores call this for each record that
/// they scan ([`crate::Store::read`]).
///
/// A run's sequence numbers ascend across records, but not always within one: relocated messages
/// are ordered by their previous locations.
///
/// # Errors
/// The batch or an entry is malformed.
pub fn read_messages(
    payload: &Bytes,
    location: Location,
    queue: QueueId,
    wanted: &Range<Seq>,
    max: usize,
    out: &mut Vec<Stored>,
) -> Result<(), EntryError> {
    for entry in entries(payload)? {
        if out.len() < max {
            read_entry(&entry, location, queue, wanted, max, out)?;
        }
    }
    Ok(())
}

fn read_entry(
    entry: &Arc<EntryBuf>,
    location: Location,
    queue: QueueId,
    wanted: &Range<Seq>,
    max: usize,
    out: &mut Vec<Stored>,
) -> Result<(), EntryError> {
    let reader = EntryReader::new(entry)?;
    let Some((slot, mut next)) = reader.slot_of(queue) else {
        return Ok(());
    };
    let mut awaited = out
        .last()
        .map_or(wanted.start, |last| last.seq.saturating_add(1));
    let (mut later, mut last_chunk) = (Vec::new(), LastChunk::default());
    for op in reader.ops() {
        let op = op?;
        let Some(seq) = op.seq_in(slot, &mut next) else {
            continue;
        };
        // The record may also hold stale copies from an earlier relocation, so take only the
        // expected numbers.
        if !(awaited..wanted.end).contains(&seq) {
            continue;
        }
        let stored = Stored {
            seq,
            message: reader.next_message(&op, &mut last_chunk),
            location,
        };
        // The numbers of Enqueue ops ascend, so no lower one can follow.
        if seq > awaited && (op.op == Op::Relocated || !later.is_empty()) {
            later.push(stored);
            continue;
        }
        awaited = seq + 1;
        out.push(stored);
        if out.len() >= max {
            return Ok(());
        }
    }
    later.sort_by_key(|stored: &Stored| stored.seq);
    for stored in later {
        if out.len() >= max {
            break;
        }
        if out.last().is_none_or(|last| last.seq < stored.seq) {
            out.push(stored);
        }
    }
    Ok(())
}
