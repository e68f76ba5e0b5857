//! Reading an entry: every length is checked before it is used.

use std::num::NonZeroU16;
use std::sync::Arc;

use leveret_bytes::QueueId;

use super::chunk::{self, LastChunk};
use super::keys::{KeyAction, KeyRecord, RECORD_BYTES};
use super::{
    DUPLICATE, EntryBuf, EntryError, HAS_REFUSED, HEADER, KIND_CHUNK, KIND_DELIVER, KIND_ENQUEUE,
    KIND_RELOCATED, KIND_RELOCATED_CHUNK, KIND_RETURN, KIND_SETTLE, KIND_TTL, MESSAGE_HEADER,
    Message, OP_HEADER, RANGE_BYTES, RANGE_WITH_OVERHEAD_BYTES, REFUSED, SETTLE_HAS_OVERHEAD,
    TABLE_ITEM, VERSION, pad8, u16_at, u32_at, u64_at,
};
use crate::amendment::Amendment;
use crate::dedup::Scope;
use crate::{Seq, ttl};

/// A settled range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettledRange {
    /// First number.
    pub first: Seq,
    /// The number of messages.
    pub count: u32,
    /// The total size of the bodies.
    pub bytes: u32,
}

#[inline]
fn settled_range(item: &[u8]) -> SettledRange {
    SettledRange {
        first: u64_at(item, 0).unwrap_or(0),
        count: u32_at(item, 8).unwrap_or(0),
        bytes: u32_at(item, 12).unwrap_or(0),
    }
}

/// A requeued message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeqReturn {
    /// Its number.
    pub seq: Seq,
    /// The number of times that it has been requeued.
    pub delivery_count: u32,
}

/// The kind of an op.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A message for the slots.
    Enqueue,
    /// Settles messages of one slot, with a reason byte.
    Settle(u16, u8),
    /// Requeues messages of one slot.
    Return(u16),
    /// Messages of one slot may be delivered from now on.
    Deliver(u16),
    /// Changes one slot's TTL from a sequence number on.
    Ttl(u16),
    /// A relocated message.
    Relocated,
}

/// One op of an entry.
#[derive(Clone, Copy, Debug)]
pub struct OpRef<'a> {
    /// The op's kind.
    pub op: Op,
    /// Its offset in the entry.
    pub at: u32,
    bytes: &'a [u8],
    slots: usize,
    part: Option<ChunkPart>,
}

/// The messages of a chunk op that an [`OpRef`] stands for.
#[derive(Clone, Copy, Debug)]
struct ChunkPart {
    /// The index of the first one's record, and the number of the window's messages before it.
    index: u16,
    earlier: u16,
    count: u16,
    /// The number of the chunk's records.
    records: NonZeroU16,
}

impl<'a> OpRef<'a> {
    /// The index of its record, if it is of a chunk op.
    #[inline(always)]
    pub fn record(&self) -> Option<u16> {
        self.part.map(|part| part.index)
    }

    /// The number of its messages. It exceeds 1 only for a chunk of [`EntryReader::stored_ops`].
    #[inline(always)]
    pub(crate) fn messages(&self) -> u32 {
        self.part.map_or(1, |part| part.count.into())
    }

    /// The message's part of a size that its op has.
    #[inline(always)]
    fn share_of(&self, bytes: u32) -> u32 {
        match self.part {
            None => bytes,
            Some(part) => chunk::share(bytes, part.index, part.records.get()),
        }
    }

    /// Slots of an Enqueue or Relocated op, without the refused ones and the duplicates.
    #[inline]
    pub fn slots(&self) -> impl Iterator<Item = u16> + use<'a> {
        let bytes = self.bytes;
        let (at, n) = match self.op {
            Op::Enqueue | Op::Relocated => (MESSAGE_HEADER, self.slots),
            Op::Settle(..) | Op::Return(_) | Op::Deliver(_) | Op::Ttl(_) => (OP_HEADER, 1),
        };
        (0..n)
            .filter_map(move |i| u16_at(bytes, at + i * 2))
            .filter(|s| *s < DUPLICATE)
    }

    /// How many queues have refused the message of an Enqueue op.
    pub fn refused(&self) -> usize {
        let is_refused = |i: &usize| u16_at(self.bytes, MESSAGE_HEADER + i * 2) == Some(REFUSED);
        match self.op {
            Op::Enqueue => (0..self.slots).filter(is_refused).count(),
            _ => 0,
        }
    }

    /// (slot, seq) pairs of a Relocated op.
    pub fn places(&self) -> impl Iterator<Item = (u16, Seq)> + use<'a> {
        let bytes = self.bytes;
        let n = if self.op == Op::Relocated {
            self.slots
        } else {
            0
        };
        let seqs = pad8(MESSAGE_HEADER + n * 2);
        let earlier = self.part.map_or(0, |part| part.earlier.into());
        (0..n).filter_map(move |i| {
            Some((
                u16_at(bytes, MESSAGE_HEADER + i * 2)?,
                u64_at(bytes, seqs + i * 8)?.saturating_add(earlier),
            ))
        })
    }

    /// The number of the op's message in the queue of `slot`, if it has one. `next` is the number of
    /// that queue's next Enqueue op.
    #[inline]
    pub(super) fn seq_in(&self, slot: u16, next: &mut Seq) -> Option<Seq> {
        match self.op {
            Op::Enqueue if self.slots().any(|own| own == slot) => Some(std::mem::replace(
                next,
                next.saturating_add(self.messages().into()),
            )),
            Op::Relocated => self
                .places()
                .find(|(own, _)| *own == slot)
                .map(|(_, seq)| seq),
            Op::Enqueue | Op::Settle(..) | Op::Return(_) | Op::Deliver(_) | Op::Ttl(_) => None,
        }
    }

    /// Ranges of a Settle op.
    pub fn ranges(&self) -> impl Iterator<Item = SettledRange> + use<'a> {
        self.range_items().map(settled_range)
    }

    /// Ranges of a Settle op, each with the overhead of its messages.
    pub(crate) fn ranges_with_overhead(
        &self,
    ) -> impl Iterator<Item = (SettledRange, u64)> + use<'a> {
        self.range_items()
            .map(|item| (settled_range(item), u64_at(item, RANGE_BYTES).unwrap_or(0)))
    }

    #[inline]
    fn range_items(&self) -> std::slice::ChunksExact<'a, u8> {
        let size = match self.bytes {
            [KIND_SETTLE, SETTLE_HAS_OVERHEAD, ..] => RANGE_WITH_OVERHEAD_BYTES,
            _ => RANGE_BYTES,
        };
        self.bytes.get(16..).unwrap_or_default().chunks_exact(size)
    }

    /// Seqs of a Return op.
    pub fn seqs(&self) -> impl Iterator<Item = SeqReturn> + use<'a> {
        self.bytes
            .get(16..)
            .filter(|_| !self.amends())
            .unwrap_or_default()
            .as_chunks::<16>()
            .0
            .iter()
            .map(|c| SeqReturn {
                seq: u64_at(c, 0).unwrap_or(0),
                delivery_count: u32_at(c, 8).unwrap_or(0),
            })
    }

    fn amends(&self) -> bool {
        matches!(self.op, Op::Return(_)) && self.bytes.get(1) == Some(&super::RETURN_AMENDS)
    }

    /// The message that a Return op amends, and its new amendment.
    pub(crate) fn amendment(&self) -> Option<(Seq, Amendment<'a>)> {
        let bytes = self.bytes.get(16..).filter(|_| self.amends())?;
        let mut input = leveret_bytes::ByteReader::new(bytes);
        Some((input.u64().ok()?, Amendment::read(&mut input)?))
    }

    /// The records of a Deliver op that changes its queue's notes.
    pub(crate) fn notes(&self) -> Option<&'a [u8]> {
        let has_notes = self
            .bytes
            .starts_with(&[KIND_DELIVER, super::DELIVER_NOTES]);
        self.bytes.get(24..).filter(|_| has_notes)
    }

    /// The piece of a moving queue in a Deliver op.
    pub(crate) fn piece(&self) -> Option<&'a [u8]> {
        let has_piece = self
            .bytes
            .starts_with(&[KIND_DELIVER, super::DELIVER_PIECE]);
        let length = u32_at(self.bytes, 24).filter(|_| has_piece)?;
        self.bytes.get(28..)?.get(..length as usize)
    }

    /// Where a Deliver op ends: numbers below may be delivered.
    pub fn end(&self) -> Seq {
        u64_at(self.bytes, 16).unwrap_or(0)
    }

    /// A Ttl op's first sequence number and its TTL in milliseconds.
    pub fn ttl(&self) -> (Seq, Option<u64>) {
        let word = |at| u64_at(self.bytes, at).unwrap_or(0);
        (word(16), ttl::from_word(word(24)))
    }

    /// Bytes of the message's body.
    #[inline]
    pub fn body_len(&self) -> u32 {
        self.share_of(u32_at(self.bytes, 8).unwrap_or(0))
    }

    /// The [overhead](crate::overhead) of the message.
    #[inline]
    pub(crate) fn overhead(&self) -> u32 {
        self.share_of(crate::overhead::of_op(self.bytes))
    }

    /// The message's `priority` property, 0 if absent.
    #[inline]
    pub fn priority(&self) -> u8 {
        self.bytes.get(18).copied().unwrap_or(0)
    }

    /// Whether the message has delivery_mode 2.
    #[inline]
    pub fn is_persistent(&self) -> bool {
        self.bytes
            .get(1)
            .is_some_and(|f| f & super::FLAG_PERSISTENT != 0)
    }
}

/// A checked entry.
#[derive(Clone, Debug)]
pub struct EntryReader<'a> {
    entry: &'a Arc<EntryBuf>,
    ops: u32,
    queues: usize,
    table: usize,
}

impl<'a> EntryReader<'a> {
    /// Checks the header.
    ///
    /// # Errors
    /// An unknown version, or lengths that do not add up.
    pub fn new(entry: &'a Arc<EntryBuf>) -> Result<Self, EntryError> {
        let head = entry.get(..HEADER).ok_or(EntryError::Malformed(0))?;
        if head[0] != VERSION {
            return Err(EntryError::Version(head[0]));
        }
        let queues = u16_at(head, 2).unwrap_or(0) as usize;
        let ops = u32_at(head, 4).unwrap_or(0);
        let table = u32_at(head, 8).unwrap_or(0) as usize;
        let keys = u32_at(head, 12).unwrap_or(0) as usize;
        let keys_at = table + queues * TABLE_ITEM;
        if table < HEADER || keys_at + keys * RECORD_BYTES != entry.len() {
            return Err(EntryError::Malformed(8));
        }
        let is_valid = |bytes| KeyRecord::decode(bytes).is_some_and(|r| queues > r.slot.into());
        if !entry[keys_at..]
            .as_chunks::<RECORD_BYTES>()
            .0
            .iter()
            .all(is_valid)
        {
            return Err(EntryError::Malformed(keys_at));
        }
        Ok(EntryReader {
            entry,
            ops,
            queues,
            table,
        })
    }

    #[inline]
    fn has_refused(&self) -> bool {
        self.entry.get(1).is_some_and(|it| it & HAS_REFUSED != 0)
    }

    /// Whether the Return ops hold the states of the entry's own restored messages.
    #[inline]
    pub(crate) fn has_states(&self) -> bool {
        self.entry
            .get(1)
            .is_some_and(|flags| flags & super::HAS_STATES != 0)
    }

    pub(crate) fn has_pieces(&self) -> bool {
        self.entry
            .get(1)
            .is_some_and(|flags| flags & super::HAS_PIECES != 0)
    }

    #[inline]
    pub(crate) fn counts_overhead(&self) -> bool {
        self.entry
            .get(1)
            .is_some_and(|flags| flags & super::COUNTS_OVERHEAD != 0)
    }

    pub(crate) fn keeps_watermark(&self) -> bool {
        self.entry
            .get(1)
            .is_some_and(|flags| flags & super::KEEPS_WATERMARK != 0)
    }

    /// The slots and numbers of the messages that their queues refuse and pass on, sorted.
    #[inline]
    pub(crate) fn passed_on(&self) -> Vec<(u16, Seq)> {
        let mut passed_on = Vec::new();
        if self.has_refused() && !self.has_states() {
            for op in self.ops().map_while(Result::ok) {
                if let Op::Return(slot) = op.op {
                    passed_on.extend(op.seqs().map(|it| (slot, it.seq)));
                }
            }
            passed_on.sort_unstable();
        }
        passed_on
    }

    /// The numbers of the ops whose message a queue refused, in order. A message of another queue
    /// is not among them if it is passed on, because its source need not keep it.
    pub fn refused(&self) -> Vec<u32> {
        if !self.has_refused() {
            return Vec::new();
        }
        let is_refused = |op: &OpRef<'_>| op.refused() > 0;
        let ops = (0..).zip(self.stored_ops().map_while(Result::ok));
        ops.filter(|(_, op)| is_refused(op))
            .map(|(number, _)| number)
            .collect()
    }

    fn keys_at(&self) -> usize {
        self.table + self.queues * TABLE_ITEM
    }

    /// The key records, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = KeyRecord> + use<'a> {
        let records = self.entry.get(self.keys_at()..).unwrap_or_default();
        let records = records.as_chunks::<RECORD_BYTES>().0.iter();
        records.filter_map(KeyRecord::decode)
    }

    /// Whether a message was dropped as a duplicate of one in an earlier entry.
    pub fn has_duplicates(&self) -> bool {
        self.keys().any(|key| key.action == KeyAction::Duplicate)
    }

    /// Whether a queue may refuse a message of this entry as a duplicate.
    pub fn may_refuse_duplicates(&self) -> bool {
        self.keys().any(|key| key.scope == Scope::QUEUED)
    }

    /// Where the queue table begins.
    pub(crate) fn table(&self) -> usize {
        self.table
    }

    /// Number of ops.
    pub fn ops_len(&self) -> u32 {
        self.ops
    }

    /// The queue table: (queue, first number), in slot order.
    pub fn queues(&self) -> impl Iterator<Item = (QueueId, Seq)> + use<'a> {
        let mark = self.mark();
        self.entry
            .get(self.table..self.keys_at())
            .unwrap_or_default()
            .as_chunks::<TABLE_ITEM>()
            .0
            .iter()
            .map(move |c| {
                (
                    QueueId(u64_at(c, 0).unwrap_or(0) & !mark),
                    u64_at(c, 8).unwrap_or(0),
                )
            })
    }

    /// The bit of the table's queue ids that is a mark, or 0.
    #[inline]
    fn mark(&self) -> u64 {
        match self
            .entry
            .get(1)
            .map_or(0, |flags| flags & super::HAS_MARKS)
        {
            0 => 0,
            _ => super::DEFAULT_PRIORITY_MARK,
        }
    }

    /// The queues that have a default priority, sorted.
    pub(crate) fn queues_with_default_priority(&self) -> Vec<QueueId> {
        let mark @ 1.. = self.mark() else {
            return Vec::new();
        };
        let table = self
            .entry
            .get(self.table..self.keys_at())
            .unwrap_or_default();
        let ids = table
            .as_chunks::<TABLE_ITEM>()
            .0
            .iter()
            .filter_map(|item| u64_at(item, 0));
        let mut marked = Vec::from_iter(ids.filter_map(|id| id.checked_sub(mark).map(QueueId)));
        marked.sort_unstable();
        marked
    }

    /// The queue of a slot.
    pub fn queue(&self, slot: u16) -> Option<QueueId> {
        let table = self.entry.get(self.table..self.keys_at())?;
        Some(QueueId(
            u64_at(table, usize::from(slot) * TABLE_ITEM)? & !self.mark(),
        ))
    }

    /// The slot of a queue.
    pub fn slot_of(&self, queue: QueueId) -> Option<(u16, Seq)> {
        self.queues()
            .zip(0..)
            .find(|((id, _), _)| *id == queue)
            .map(|((_, seq), i)| (i, seq))
    }

    /// The message of an Enqueue or Relocated op.
    #[inline]
    pub fn message(&self, op: &OpRef<'_>) -> Message {
        self.next_message(op, &mut LastChunk::default())
    }

    #[inline(always)]
    pub(super) fn whole_op(&self, op: &OpRef<'_>) -> Message {
        Message::new(self.entry.clone(), op.at)
    }

    /// Like [`EntryReader::ops`], but a chunk op comes once. These are the ops that have numbers.
    pub fn stored_ops(&self) -> Ops<'a> {
        Ops {
            splits_chunks: false,
            ..self.ops()
        }
    }

    /// The ops in order; the first malformed one ends the iteration with an error. A stream's stored
    /// chunk comes as one Enqueue or Relocated op for each of its messages.
    pub fn ops(&self) -> Ops<'a> {
        Ops {
            splits_chunks: true,
            rest_of_chunk: None,
            bytes: self.entry.get(..self.table).unwrap_or_default(),
            at: HEADER,
            left: self.ops,
            queues: self.queues,
        }
    }
}

/// The size of the exchange, routing key, properties and body that a message's op announces.
#[inline(always)]
fn content_bytes(op: &[u8]) -> Option<usize> {
    let fixed = op.get(..MESSAGE_HEADER)?;
    (usize::from(fixed[16]) + usize::from(fixed[17]))
        .checked_add(u32_at(fixed, 8)? as usize)?
        .checked_add(u32_at(fixed, 12)? as usize)
}

/// Iterator over the ops of an entry.
#[derive(Debug)]
pub struct Ops<'a> {
    bytes: &'a [u8],
    at: usize,
    left: u32,
    queues: usize,
    splits_chunks: bool,
    /// The messages of the chunk op at `at` that have not been yielded.
    rest_of_chunk: Option<OpRef<'a>>,
}

impl<'a> Ops<'a> {
    /// The next op that is not an Enqueue for one queue.
    #[inline]
    fn next_other(&mut self) -> Option<OpRef<'a>> {
        let mut op = self.rest_of_chunk.take().or_else(|| self.parse())?;
        if let Some(part) = op.part.filter(|part| self.splits_chunks && part.count > 1) {
            let rest = ChunkPart {
                index: part.index + 1,
                earlier: part.earlier + 1,
                count: part.count - 1,
                ..part
            };
            self.rest_of_chunk = Some(OpRef {
                part: Some(rest),
                ..op
            });
            op.part = Some(ChunkPart { count: 1, ..part });
        } else {
            self.pass(&op);
        }
        Some(op)
    }

    #[inline(always)]
    fn pass(&mut self, op: &OpRef<'_>) {
        self.left -= 1;
        self.at += op.bytes.len();
    }

    #[cold]
    fn fail(&mut self) -> Result<OpRef<'a>, EntryError> {
        let at = self.at;
        (self.left, self.at) = (0, self.bytes.len());
        Err(EntryError::Malformed(at))
    }

    /// Parses an Enqueue op for one queue, as most are. Any other op is left to [`Ops::parse`].
    #[inline(always)]
    fn parse_single_enqueue(&self) -> Option<OpRef<'a>> {
        let rest = self.bytes.get(self.at..)?;
        let fixed = rest.first_chunk::<{ MESSAGE_HEADER + 2 }>()?;
        let bytes = rest.get(..u32_at(fixed, 4)? as usize)?;
        let is_valid = fixed[0] == KIND_ENQUEUE
            && u16_at(fixed, 2)? == 1
            && usize::from(u16_at(fixed, MESSAGE_HEADER)?) < self.queues.min(DUPLICATE.into())
            && bytes.len().is_multiple_of(8)
            && content_bytes(fixed)?.checked_add(fixed.len())? <= bytes.len();
        is_valid.then_some(OpRef {
            op: Op::Enqueue,
            at: self.at as u32,
            bytes,
            slots: 1,
            part: None,
        })
    }

    #[inline(never)]
    fn parse(&self) -> Option<OpRef<'a>> {
        let head = self.bytes.get(self.at..self.at + OP_HEADER)?;
        let slots = u16_at(head, 2)? as usize;
        let length = u32_at(head, 4)? as usize;
        if length < MESSAGE_HEADER.min(16) || !length.is_multiple_of(8) {
            return None;
        }
        let bytes = self.bytes.get(self.at..self.at + length)?;
        let mut part = None;
        let op = match head[0] {
            KIND_CHUNK | KIND_RELOCATED_CHUNK if slots == 1 => {
                let window = chunk::window(bytes);
                part = Some(ChunkPart {
                    index: window.start,
                    earlier: 0,
                    count: window.end - window.start,
                    records: NonZeroU16::new(chunk::parse(bytes)?.records)?,
                });
                if head[0] == KIND_CHUNK {
                    Op::Enqueue
                } else {
                    Op::Relocated
                }
            }
            KIND_ENQUEUE | KIND_RELOCATED => {
                let mut need = MESSAGE_HEADER + slots * 2;
                if head[0] == KIND_RELOCATED {
                    need = pad8(need) + slots * 8;
                }
                if need.checked_add(content_bytes(bytes)?)? > length {
                    return None;
                }
                if head[0] == KIND_ENQUEUE {
                    Op::Enqueue
                } else {
                    Op::Relocated
                }
            }
            KIND_SETTLE if head[1] == SETTLE_HAS_OVERHEAD => {
                if slots != 1 || !(length - 16).is_multiple_of(RANGE_WITH_OVERHEAD_BYTES) {
                    return None;
                }
                Op::Settle(u16_at(bytes, 8)?, *bytes.get(10)?)
            }
            // The rest is items of 16 bytes.
            KIND_SETTLE | KIND_RETURN | KIND_DELIVER | KIND_TTL
                if slots != 1 || !length.is_multiple_of(16) =>
            {
                return None;
            }
            KIND_SETTLE => Op::Settle(u16_at(bytes, 8)?, *bytes.get(10)?),
            KIND_RETURN => Op::Return(u16_at(bytes, 8)?),
            KIND_DELIVER => Op::Deliver(u16_at(bytes, 8)?),
            KIND_TTL => Op::Ttl(u16_at(bytes, 8)?),
            _ => return None,
        };
        let op = OpRef {
            op,
            at: self.at as u32,
            bytes,
            slots,
            part,
        };
        let in_table = match op.op {
            Op::Settle(slot, _) | Op::Return(slot) | Op::Deliver(slot) | Op::Ttl(slot) => {
                (slot as usize) < self.queues
            }
            Op::Enqueue | Op::Relocated => op.slots().all(|s| (s as usize) < self.queues),
        };
        (in_table && (!op.amends() || op.amendment().is_some())).then_some(op)
    }
}

impl<'a> Iterator for Ops<'a> {
    type Item = Result<OpRef<'a>, EntryError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            // The ops end where the table begins.
            let malformed = self.at < self.bytes.len();
            return malformed.then(|| self.fail());
        }
        if let Some(op) = self.parse_single_enqueue() {
            self.pass(&op);
            return Some(Ok(op));
        }
        Some(self.next_other().map_or_else(|| self.fail(), Ok))
    }
}
