//! Writing an entry.

mod admission;
mod append;
mod large;
mod moved;
mod notes;
mod omitted;
pub(crate) mod restored;
mod settles;
pub(crate) mod tracking;

use std::sync::Arc;

use leveret_bytes::QueueId;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

pub(crate) use self::admission::{Offer, Verdict};
pub use self::large::BodyBuffer;
use super::chunk::OpenChunk;
use super::keys::{KeyAction, KeyRecord, RECORD_BYTES};
use super::{
    COUNTS_OVERHEAD, DUPLICATE, EntryBuf, FLAG_AGAIN, FLAG_PERSISTENT, HEADER, KIND_DELIVER,
    KIND_ENQUEUE, KIND_RELOCATED, KIND_RETURN, KIND_TTL, MESSAGE_HEADER, MemoryGauge, OP_HEADER,
    REFUSABLE, RESTORES, VERSION, pad8, u32_at,
};
use crate::amendment::Amendment;
use crate::dedup::{KeyCheck, Scope};
use crate::{Seq, ttl};

/// A message to be enqueued, borrowed from the publisher's buffers.
#[derive(Clone, Copy, Debug)]
pub struct NewMessage<'a> {
    /// Name of the exchange it was published to, at most 255 bytes.
    pub exchange: &'a [u8],
    /// Its routing key, at most 255 bytes.
    pub routing_key: &'a [u8],
    /// Property flags and list as they are on the wire.
    pub properties: &'a [u8],
    /// The body, possibly in several pieces (one per frame).
    pub body: &'a [&'a [u8]],
    /// delivery_mode 2.
    pub persistent: bool,
    /// The `expiration` property, decoded.
    pub expiration_ms: Option<u64>,
    /// The `priority` property, 0 if absent.
    pub priority: u8,
    /// Wall clock now.
    pub time_ms: u64,
}

/// A queue named by an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub queue: QueueId,
    /// Enqueues to it in this entry.
    pub enqueues: u32,
    pub seq_first: Seq,
    /// The queue has a default priority. Replicas know no settings, so the entry tells them.
    pub has_default_priority: bool,
}

impl Slot {
    /// See [`REFUSABLE`].
    #[inline]
    pub fn is_refusable(&self) -> bool {
        self.seq_first == REFUSABLE
    }
}

/// An entry being filled.
///
/// The queue table follows the ops, so finishing the entry moves no bytes.
///
/// # Panics
/// The methods panic rather than build an entry that cannot be read back: one with more than 65,534
/// queues or 4 GiB. Callers check [`EntryBuilder::has_slots`] and bound the size.
#[derive(Debug)]
pub struct EntryBuilder {
    pub(super) buf: Vec<u8>,
    pub(crate) slots: SmallVec<Slot, 1>,
    pub(crate) keys: Vec<KeyRecord>,
    /// The messages belong to a transaction that has passed its commit point. A queue therefore
    /// takes them beyond its length limit, and drops a duplicate instead of refusing it.
    pub is_committed: bool,
    index: FxHashMap<QueueId, u16>,
    ops: u32,
    durable: bool,
    last: Option<(QueueId, u16)>,
    /// Where the last Settle op begins, if it is the last op: ranges are added to it.
    open_settle: Option<(usize, u16, u8)>,
    pub(super) open_chunk: Option<OpenChunk>,
    /// The messages that were added in chunks.
    pub(super) chunk_messages: usize,
    /// The offset of this node's clock ahead of the one that timestamped the messages, if known.
    ahead_ms: Option<i64>,
    /// The end of the first op, which is not in `buf` and does not count in the op's length yet. See
    /// [`EntryBuilder::reopen_shared`].
    omitted: Option<bytes::Bytes>,
}

/// The maximum number of queues in an entry. The caller splits a wider fanout across entries.
pub const SLOTS_MAX: usize = 0xFFF0;
const LINEAR_SLOTS: usize = 8;

/// Narrows a count of queues. The slots from [`DUPLICATE`] on have other meanings.
#[inline]
fn queue_count(count: usize) -> u16 {
    assert!(
        count <= usize::from(DUPLICATE),
        "too many queues for one entry"
    );
    count as u16
}

impl Default for EntryBuilder {
    fn default() -> Self {
        Self::with_capacity(512)
    }
}

impl EntryBuilder {
    /// An empty entry with room for `bytes` before it grows.
    pub fn with_capacity(bytes: usize) -> Self {
        Self::with_buffer(Vec::with_capacity(bytes.max(64)))
    }

    /// An empty entry in an empty buffer, from [`MemoryGauge::take_buffer`].
    pub fn with_buffer(mut buf: Vec<u8>) -> Self {
        buf.clear();
        buf.resize(HEADER, 0);
        EntryBuilder {
            buf,
            slots: SmallVec::new(),
            keys: Vec::new(),
            is_committed: false,
            index: FxHashMap::default(),
            ops: 0,
            durable: false,
            last: None,
            open_settle: None,
            open_chunk: None,
            chunk_messages: 0,
            ahead_ms: None,
            omitted: None,
        }
    }

    /// No op or key record so far.
    pub fn is_empty(&self) -> bool {
        self.ops == 0 && self.keys.is_empty()
    }

    /// Ops so far.
    pub fn ops(&self) -> u32 {
        self.ops
    }
    /// Bytes so far.
    pub fn len(&self) -> usize {
        self.buf.len() + self.keys.len() * RECORD_BYTES + self.omitted().len()
    }

    /// Whether an op in it must be journaled.
    pub fn is_durable(&self) -> bool {
        self.durable
    }

    /// Marks the entry as one that must be journaled.
    pub(crate) fn set_durable(&mut self) {
        self.durable = true;
    }

    /// The queues that the entry names.
    pub fn queues(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.slots.iter().map(|slot| slot.queue)
    }

    /// Whether `more` queues still fit in the table.
    pub fn has_slots(&self, more: usize) -> bool {
        self.slots.len() + more <= SLOTS_MAX
    }

    #[inline]
    pub(super) fn slot(&mut self, queue: QueueId) -> u16 {
        if let Some((last, slot)) = self.last
            && last == queue
        {
            return slot;
        }
        let slot = self.find_slot(queue);
        self.last = Some((queue, slot));
        slot
    }

    fn find_slot(&mut self, queue: QueueId) -> u16 {
        if self.slots.len() <= LINEAR_SLOTS {
            if let Some(at) = self.slots.iter().position(|s| s.queue == queue) {
                return at as u16;
            }
        } else {
            if self.index.is_empty() {
                self.index = self
                    .slots
                    .iter()
                    .zip(0..)
                    .map(|(s, i)| (s.queue, i))
                    .collect();
            }
            if let Some(&at) = self.index.get(&queue) {
                return at;
            }
        }
        let at = queue_count(self.slots.len() + 1) - 1;
        self.slots.push(Slot {
            queue,
            enqueues: 0,
            seq_first: 0,
            has_default_priority: false,
        });
        if !self.index.is_empty() {
            self.index.insert(queue, at);
        }
        at
    }

    #[inline(always)]
    pub(super) fn begin(&mut self, kind: u8, flags: u8, slots: usize) -> usize {
        let at = self.buf.len();
        let [low, high] = queue_count(slots).to_le_bytes();
        self.buf
            .extend_from_slice(&[kind, flags, low, high, 0, 0, 0, 0]);
        self.ops += 1;
        (self.open_settle, self.open_chunk) = (None, None);
        at
    }

    pub(super) fn end(&mut self, at: usize) {
        let padded = pad8(self.buf.len());
        self.buf.resize(padded, 0);
        let length = (padded - at) as u32;
        self.buf[at + 4..at + 8].copy_from_slice(&length.to_le_bytes());
    }

    /// Adds one message for `queues`, which must be distinct. `journal` says that one of them
    /// stores it on disk. Returns the op number, which identifies the message in a refusal.
    pub fn enqueue(&mut self, queues: &[QueueId], message: &NewMessage<'_>, journal: bool) -> u32 {
        let op = self.ops;
        let body_len: usize = message.body.iter().map(|part| part.len()).sum();
        let exchange = &message.exchange[..message.exchange.len().min(255)];
        let routing_key = &message.routing_key[..message.routing_key.len().min(255)];
        let bytes = MESSAGE_HEADER
            + queues.len() * 2
            + exchange.len()
            + routing_key.len()
            + message.properties.len()
            + body_len
            + 8;
        if body_len < BodyBuffer::LARGE_BYTES {
            self.buf.reserve(bytes)
        } else {
            self.reserve_large(bytes, queues.len())
        }
        let (expires, expiration) = super::expiration_field(message.expiration_ms);
        let flags = expires
            | if message.persistent {
                FLAG_PERSISTENT
            } else {
                0
            };
        let at = self.begin(KIND_ENQUEUE, flags, queues.len());
        let mut head = [0u8; MESSAGE_HEADER - OP_HEADER];
        head[0..4].copy_from_slice(&(body_len as u32).to_le_bytes());
        head[4..8].copy_from_slice(&(message.properties.len() as u32).to_le_bytes());
        head[8] = exchange.len() as u8;
        head[9] = routing_key.len() as u8;
        head[10] = message.priority;
        head[12..16].copy_from_slice(&expiration.to_le_bytes());
        head[16..24].copy_from_slice(&message.time_ms.to_le_bytes());
        self.buf.extend_from_slice(&head);
        for &queue in queues {
            let slot = self.slot(queue);
            self.slots[slot as usize].enqueues += 1;
            self.buf.extend_from_slice(&slot.to_le_bytes());
        }
        self.buf.extend_from_slice(exchange);
        self.buf.extend_from_slice(routing_key);
        self.buf.extend_from_slice(message.properties);
        for part in message.body {
            self.buf.extend_from_slice(part);
        }
        self.end(at);
        self.durable |= journal;
        op
    }

    /// Makes `queue` check a key of the message that was added last, which must be for that queue.
    pub fn check_key(&mut self, queue: QueueId, check: &KeyCheck, is_persistent: bool) {
        let slot = self.slot(queue);
        self.keys.push(KeyRecord {
            slot,
            action: KeyAction::Check,
            is_transient: !is_persistent,
            capacity: check.capacity,
            scope: check.scope,
            number: self.ops.saturating_sub(1).into(),
            time_ms: check.ttl_ms.unwrap_or(u64::MAX),
            key: check.key,
        });
    }

    /// Adds that a set's keys of messages below `end` are removed.
    pub(crate) fn trim_keys(&mut self, queue: QueueId, scope: Scope, end: Seq) {
        self.durable = true;
        let slot = self.slot(queue);
        self.keys.push(KeyRecord {
            slot,
            action: KeyAction::Trim,
            scope,
            number: end,
            ..KeyRecord::default()
        });
    }

    /// Adds a message of a backup for held queues ([`crate::Settings::held`]). It keeps its
    /// `time_ms`. An entry must not mix this with [`EntryBuilder::enqueue`].
    ///
    /// Each queue comes with the message's position: in a stream its sequence number, and otherwise
    /// the number of messages up to and including it. Returns `false` and adds no message if a
    /// position does not follow the queue's last one in this entry, or the queue table is full.
    #[must_use]
    pub fn restore(
        &mut self,
        positions: &[(QueueId, u64)],
        message: &NewMessage<'_>,
        redelivered: bool,
    ) -> bool {
        if !self.accept_positions(positions) {
            return false;
        }
        let queues: Vec<QueueId> = positions.iter().map(|(queue, _)| *queue).collect();
        let at = self.buf.len();
        self.enqueue(&queues, message, true);
        self.buf[1] |= RESTORES;
        if redelivered {
            self.buf[at + 1] |= FLAG_AGAIN;
        }
        true
    }

    /// Whether a restored op can have these positions. The first one of a queue is recorded.
    pub(super) fn accept_positions(&mut self, positions: &[(QueueId, u64)]) -> bool {
        self.has_slots(positions.len())
            && positions.iter().all(|&(queue, position)| {
                let at = usize::from(self.slot(queue));
                let slot = &mut self.slots[at];
                if slot.enqueues == 0 {
                    slot.seq_first = position;
                }
                slot.seq_first.checked_add(slot.enqueues.into()) == Some(position)
            })
    }

    /// Makes the queues count the overhead of these restored messages, and of all later ones.
    /// Admission ignores this below data version 9.
    #[inline]
    pub fn count_overhead(&mut self) {
        self.buf[1] |= COUNTS_OVERHEAD;
    }

    /// Clears the flag that [`EntryBuilder::count_overhead`] sets, and returns whether it was set.
    pub fn take_counts_overhead(&mut self) -> bool {
        let counts = self.buf[1] & COUNTS_OVERHEAD != 0;
        self.buf[1] &= !COUNTS_OVERHEAD;
        counts
    }

    /// Clears the flag that [`EntryBuilder::restore`] sets, and returns whether it was set.
    pub(crate) fn take_restores(&mut self) -> bool {
        let restores = self.buf[1] & RESTORES != 0;
        self.buf[1] &= !RESTORES;
        restores
    }

    /// Builds a message that belongs to no queue.
    pub fn single(message: &NewMessage<'_>) -> Option<super::Message> {
        Self::single_counted(message, None)
    }

    /// The same, with the history and the memory gauge of `original`.
    pub(crate) fn single_counted(
        message: &NewMessage<'_>,
        original: Option<&super::Message>,
    ) -> Option<super::Message> {
        let mut entry = EntryBuilder::with_capacity(256);
        entry.enqueue(&[], message, false);
        if original.is_some_and(super::Message::may_be_again) {
            entry.may_be_again();
        }
        if let Some(hand_on) = original.and_then(super::Message::hand_on) {
            entry.set_hand_on(hand_on);
        }
        entry.set_deaths(original.map_or(0, super::Message::deaths));
        let entry = entry.finish(original.and_then(super::Message::gauge));
        let reader = super::EntryReader::new(&entry).ok()?;
        let op = reader.ops().next()?.ok()?;
        Some(reader.message(&op))
    }

    /// Records requeued messages and their new delivery counts.
    pub fn returned(&mut self, queue: QueueId, seqs: &[(Seq, u32)]) {
        if seqs.is_empty() {
            return;
        }
        self.durable = true;
        let slot = self.slot(queue);
        let at = self.begin(KIND_RETURN, 0, 1);
        self.buf.extend_from_slice(&slot.to_le_bytes());
        self.buf.extend_from_slice(&[0; 6]);
        for (seq, count) in seqs {
            self.buf.extend_from_slice(&seq.to_le_bytes());
            self.buf.extend_from_slice(&count.to_le_bytes());
            self.buf.extend_from_slice(&[0; 4]);
        }
        self.end(at);
    }

    /// Replaces the amendment of a message.
    pub(crate) fn amended(&mut self, queue: QueueId, seq: Seq, amendment: Amendment<'_>) {
        self.durable = true;
        let slot = self.slot(queue);
        let at = self.begin(KIND_RETURN, super::RETURN_AMENDS, 1);
        self.buf.extend_from_slice(&slot.to_le_bytes());
        self.buf.extend_from_slice(&[0; 6]);
        self.buf.extend_from_slice(&seq.to_le_bytes());
        amendment.encode(&mut self.buf);
        let length = (self.buf.len() - at).next_multiple_of(16);
        self.buf.resize(at + length, 0);
        self.end(at);
    }

    /// Records that the queue's messages below `end` may be delivered from now on.
    pub fn deliver(&mut self, queue: QueueId, end: Seq) {
        self.durable = true;
        let slot = self.slot(queue);
        let at = self.begin(KIND_DELIVER, 0, 1);
        self.buf.extend_from_slice(&slot.to_le_bytes());
        self.buf.extend_from_slice(&[0; 6]);
        self.buf.extend_from_slice(&end.to_le_bytes());
        self.buf.extend_from_slice(&[0; 8]);
        self.end(at);
    }

    /// Records the `message-ttl` of the queue's messages from `first` on.
    pub fn ttl(&mut self, queue: QueueId, first: Seq, ttl_ms: Option<u64>) {
        let slot = self.slot(queue);
        let at = self.begin(KIND_TTL, 0, 1);
        self.buf.extend_from_slice(&slot.to_le_bytes());
        self.buf.extend_from_slice(&[0; 6]);
        for word in [first, ttl::to_word(ttl_ms)] {
            self.buf.extend_from_slice(&word.to_le_bytes());
        }
        self.end(at);
    }

    /// Adds a relocated message, with its sequence number in each queue.
    pub fn relocated(&mut self, places: &[(QueueId, Seq)], message: &super::Message) {
        if let (Some(chunk), &[place]) = (message.chunk_of_view(), places) {
            return self.relocated_view(place, message, chunk);
        }
        self.durable = true;
        let (exchange, routing_key, properties, body) = message.content();
        let (expires, expiration) = super::expiration_field(message.expiration_ms());
        let flags = if message.is_persistent() {
            FLAG_PERSISTENT
        } else {
            0
        } | if message.may_be_again() {
            FLAG_AGAIN
        } else {
            0
        } | expires
            | message.hand_on().map_or(0, |it| it as u8);
        let at = self.begin(KIND_RELOCATED, flags, places.len());
        let mut head = [0u8; MESSAGE_HEADER - OP_HEADER];
        head[0..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
        head[4..8].copy_from_slice(&(properties.len() as u32).to_le_bytes());
        head[8] = exchange.len() as u8;
        head[9] = routing_key.len() as u8;
        head[10] = message.priority();
        head[11] = message.deaths();
        head[12..16].copy_from_slice(&expiration.to_le_bytes());
        head[16..24].copy_from_slice(&message.time_ms().to_le_bytes());
        self.buf.extend_from_slice(&head);
        for (queue, _) in places {
            let slot = self.slot(*queue);
            self.buf.extend_from_slice(&slot.to_le_bytes());
        }
        let padded = pad8(self.buf.len());
        self.buf.resize(padded, 0);
        for (_, seq) in places {
            self.buf.extend_from_slice(&seq.to_le_bytes());
        }
        self.buf.extend_from_slice(exchange);
        self.buf.extend_from_slice(routing_key);
        self.buf.extend_from_slice(properties);
        self.buf.extend_from_slice(body);
        self.end(at);
    }

    /// The offset at which the next op will begin.
    pub fn next_offset(&self) -> usize {
        self.buf.len()
    }

    /// The message of the op at `at`, before the entry is finished.
    pub fn copy_message(&self, at: usize) -> Option<super::Message> {
        let length = u32_at(&self.buf, at + 4)? as usize;
        let mut op = [self.buf.get(at..at + length)?, self.omitted()].concat();
        omitted::lengthen(&mut op, 4, self.omitted());
        Some(super::Message::new(EntryBuf::owned(op, None), 0))
    }

    /// The size of the queue table and the key records.
    fn tail_bytes(&self) -> usize {
        self.slots.len() * super::TABLE_ITEM + self.keys.len() * RECORD_BYTES
    }

    /// Reserves space for `count` final Ttl ops, so that they do not double a large buffer.
    pub(crate) fn reserve_ttls(&mut self, count: usize) {
        const OP_BYTES: usize = 32;
        self.buf.reserve_exact(count * OP_BYTES + self.tail_bytes());
    }

    /// Writes the header and the queue table.
    fn complete(&mut self) {
        let table = self.buf.len();
        let tail = self.tail_bytes();
        // Every length, offset and count of 32 bits in the entry is below its size.
        assert!(u32::try_from(table + tail).is_ok(), "entry is too large");
        self.buf.reserve_exact(tail);
        for slot in &self.slots {
            let mut queue = slot.queue;
            if slot.has_default_priority {
                self.buf[1] |= super::HAS_MARKS;
                queue.0 |= super::DEFAULT_PRIORITY_MARK;
            }
            self.buf.extend_from_slice(&queue.to_le_bytes());
            self.buf.extend_from_slice(&slot.seq_first.to_le_bytes());
        }
        for key in &self.keys {
            key.encode(&mut self.buf);
        }
        self.buf[0] = VERSION;
        self.buf[2..4].copy_from_slice(&queue_count(self.slots.len()).to_le_bytes());
        self.buf[4..8].copy_from_slice(&self.ops.to_le_bytes());
        self.buf[8..12].copy_from_slice(&(table as u32).to_le_bytes());
        self.buf[12..16].copy_from_slice(&(self.keys.len() as u32).to_le_bytes());
    }

    /// Completes the entry. The numbers of the table must have been given by `Machine::admit`.
    pub fn finish(mut self, gauge: Option<Arc<MemoryGauge>>) -> Arc<EntryBuf> {
        self.insert_omitted();
        self.complete();
        if self.buf.capacity() > self.buf.len() + self.buf.len() / 2 + 256 {
            // A small entry must not hold a large buffer.
            let large = std::mem::take(&mut self.buf);
            if let Some(gauge) = &gauge {
                self.buf = gauge.take_buffer(large.len());
                self.buf.extend_from_slice(&large);
                gauge.give_back(large);
            } else {
                self.buf = large.as_slice().to_vec();
            }
        }
        EntryBuf::owned(self.buf, gauge)
    }
}
