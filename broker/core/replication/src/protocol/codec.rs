//! Little-endian writer and bounds-checked reader for the fields of session messages.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{ByteReader, Invalid, QueueId};
use leveret_queue::{DeadReason, EntryBuf, Message, Seq, Settle, SettledRange, Standing, Start};

use super::{
    Attach, BatchContent, ConsumerEvent, ConsumerKey, InitialCredit, Item, Malformed, Settlement,
};

pub(super) struct Writer<'a>(pub(super) &'a mut Vec<u8>);

impl Writer<'_> {
    pub(super) fn u8(&mut self, v: u8) -> &mut Self {
        self.0.push(v);
        self
    }

    pub(super) fn u32(&mut self, v: u32) -> &mut Self {
        self.0.extend_from_slice(&v.to_le_bytes());
        self
    }

    pub(super) fn u64(&mut self, v: u64) -> &mut Self {
        self.0.extend_from_slice(&v.to_le_bytes());
        self
    }

    /// Writes a length. Every collection is bounded where it is built, so it fits into a `u32`.
    pub(super) fn count(&mut self, n: usize) -> &mut Self {
        self.u32(u32::try_from(n).unwrap_or(u32::MAX))
    }

    pub(super) fn attach(&mut self, a: &Attach) {
        let flags = u8::from(a.no_ack)
            | u8::from(a.exclusive) << 1
            | u8::from(a.passive) << 2
            | u8::from(a.cancelled) << 3
            | u8::from(a.shared) << 4
            | u8::from(a.membership.is_some()) << 5
            | u8::from(a.is_mover) << 6
            | u8::from(matches!(a.credit, InitialCredit::Pooled { .. })) << 7;
        self.u64(a.key).u64(a.queue.0).u8(flags);
        self.u32(a.priority as u32).u32(a.prefetch);
        match a.credit {
            InitialCredit::Bytes(bytes) => self.u32(bytes),
            InitialCredit::Pooled { pool, is_stalled } => self.u32(pool).u8(is_stalled.into()),
        };
        self.standing(a.before).start(a.start);
        if let Some(membership) = &a.membership {
            self.membership(membership);
        }
    }

    /// Writes a stream offset as a kind byte and a number, which is 0 for kinds without an
    /// argument.
    pub(super) fn start(&mut self, start: Option<Start>) {
        let (kind, number) = match start {
            None => (0, 0),
            Some(Start::First) => (1, 0),
            Some(Start::Last) => (2, 0),
            Some(Start::Next) => (3, 0),
            Some(Start::From(seq)) => (4, seq),
            Some(Start::Since(ms)) => (5, ms),
            Some(Start::After(seq)) => (6, seq),
        };
        self.u8(kind).u64(number);
    }

    /// Writes `arrival << 1 | active`. Arrivals count from 1, so 0 encodes `None`.
    pub(super) fn standing(&mut self, standing: Option<Standing>) -> &mut Self {
        self.u64(standing.map_or(0, |s| s.arrival << 1 | u64::from(s.active)))
    }

    pub(super) fn settle(&mut self, settle: &Settlement) {
        self.u64(settle.queue.0).u8(encode_settle(settle.how));
        self.u8(u8::from(settle.consumer.is_some()));
        self.u64(settle.consumer.unwrap_or(0));
        self.count(settle.ranges.len());
        for range in &settle.ranges {
            let (number, first, count) = range.encode(settle.how);
            self.u64(number).u64(first).u32(count);
        }
    }

    /// Writes a batch up to its content.
    pub(super) fn batch(&mut self, number: u64, settles: &[Settlement]) -> &mut Self {
        self.u64(number).settles(settles)
    }

    pub(super) fn settles(&mut self, settles: &[Settlement]) -> &mut Self {
        self.count(settles.len());
        settles.iter().for_each(|settle| self.settle(settle));
        self
    }

    pub(super) fn event(&mut self, event: ConsumerEvent) {
        match event {
            ConsumerEvent::Unsent { first } => self.u8(1).u64(first),
            ConsumerEvent::Detached => self.u8(2),
            ConsumerEvent::Late { timeout_ms } => self.u8(3).u64(timeout_ms),
            ConsumerEvent::Responded => self.u8(4),
            ConsumerEvent::Lost { count } => self.u8(5).u32(count),
            ConsumerEvent::LostSettled { count } => self.u8(6).u32(count),
        };
    }

    pub(super) fn get(&mut self, request: u64, queue: QueueId, holder: Option<ConsumerKey>) {
        self.u64(request).u64(queue.0);
        self.u8(u8::from(holder.is_some())).u64(holder.unwrap_or(0));
    }

    pub(super) fn item(&mut self, item: &Item) {
        self.item_head(item).bytes(item.message.op_bytes());
    }

    /// Writes bytes after their length.
    pub(super) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.count(bytes.len()).0.extend_from_slice(bytes);
        self
    }

    /// Writes an item up to its message.
    pub(super) fn item_head(&mut self, item: &Item) -> &mut Self {
        let flags = u8::from(item.redelivered) | u8::from(item.delivery_count.is_some()) << 1;
        self.u64(item.number).u64(item.seq).u8(flags);
        self.u32(item.delivery_count.unwrap_or(0))
    }
}

/// An [`Item`] without its message.
#[derive(Debug)]
pub(super) struct ItemHead {
    number: u64,
    pub(super) seq: Seq,
    redelivered: bool,
    delivery_count: Option<u32>,
}

impl ItemHead {
    pub(super) fn with(self, message: Message) -> Item {
        Item {
            number: self.number,
            seq: self.seq,
            redelivered: self.redelivered,
            delivery_count: self.delivery_count,
            message,
        }
    }
}

impl From<Invalid> for Malformed {
    fn from(invalid: Invalid) -> Self {
        Malformed(invalid.0)
    }
}

/// A [`ByteReader`] that also decodes the compound fields.
pub(super) struct Reader<'a> {
    input: ByteReader<'a>,
    bytes: &'a Bytes,
    /// `bytes` as the shared buffer that decoded messages point into. Created on first use.
    entry: Option<Arc<EntryBuf>>,
}

impl<'a> Deref for Reader<'a> {
    type Target = ByteReader<'a>;

    fn deref(&self) -> &Self::Target {
        &self.input
    }
}

impl DerefMut for Reader<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.input
    }
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a Bytes) -> Self {
        Reader {
            input: ByteReader::new(bytes),
            bytes,
            entry: None,
        }
    }

    pub(super) fn message(&mut self) -> Result<Message, Malformed> {
        let n = self.count(1)?;
        let (bytes, at) = (self.bytes, self.offset());
        self.input.bytes(n)?;
        let entry = self
            .entry
            .get_or_insert_with(|| EntryBuf::shared(bytes.clone()));
        Message::in_buffer(entry, at..at + n).ok_or(Malformed(at))
    }

    pub(super) fn attach(&mut self) -> Result<Attach, Malformed> {
        let (key, queue, flags) = (self.u64()?, self.u64()?, self.u8()?);
        Ok(Attach {
            key,
            queue: QueueId(queue),
            no_ack: flags & 1 != 0,
            exclusive: flags & 2 != 0,
            passive: flags & 4 != 0,
            cancelled: flags & 8 != 0,
            priority: self.u32()? as i32,
            prefetch: self.u32()?,
            credit: if flags & 128 == 0 {
                InitialCredit::Bytes(self.u32()?)
            } else {
                InitialCredit::Pooled {
                    pool: self.u32()?,
                    is_stalled: self.flag()?,
                }
            },
            is_mover: flags & 64 != 0,
            shared: flags & 16 != 0,
            before: self.standing()?,
            start: self.start()?,
            membership: (flags & 32 != 0).then(|| self.membership()).transpose()?,
        })
    }

    pub(super) fn start(&mut self) -> Result<Option<Start>, Malformed> {
        let (kind, number) = (self.u8()?, self.u64()?);
        Ok(match kind {
            0 => None,
            1 => Some(Start::First),
            2 => Some(Start::Last),
            3 => Some(Start::Next),
            4 => Some(Start::From(number)),
            5 => Some(Start::Since(number)),
            6 => Some(Start::After(number)),
            _ => return Err(Malformed(self.offset() - 9)),
        })
    }

    pub(super) fn standing(&mut self) -> Result<Option<Standing>, Malformed> {
        let bits = self.u64()?;
        Ok((bits > 0).then_some(Standing {
            arrival: bits >> 1,
            active: bits & 1 != 0,
        }))
    }

    pub(super) fn settle(&mut self) -> Result<Settlement, Malformed> {
        let queue = self.u64()?;
        let how = decode_settle(self.u8()?).ok_or(Malformed(self.offset() - 1))?;
        let held = self.flag()?;
        let key = self.u64()?;
        let ranges = (0..self.count(20)?).map(|_| {
            let range = (self.u64()?, self.u64()?, self.u32()?);
            Ok(SettledRange::decode(range, how))
        });
        Ok(Settlement {
            queue: QueueId(queue),
            consumer: held.then_some(key),
            how,
            ranges: ranges.collect::<Result<_, Malformed>>()?,
        })
    }

    pub(super) fn settles(&mut self) -> Result<Vec<Settlement>, Malformed> {
        self.many(22, Reader::settle)
    }

    pub(super) fn event(&mut self) -> Result<ConsumerEvent, Malformed> {
        Ok(match self.u8()? {
            1 => ConsumerEvent::Unsent { first: self.u64()? },
            2 => ConsumerEvent::Detached,
            3 => ConsumerEvent::Late {
                timeout_ms: self.u64()?,
            },
            4 => ConsumerEvent::Responded,
            5 => ConsumerEvent::Lost { count: self.u32()? },
            6 => ConsumerEvent::LostSettled { count: self.u32()? },
            _ => return Err(Malformed(self.offset() - 1)),
        })
    }

    /// Reads the publishes that end a batch.
    pub(super) fn publishes(&mut self) -> Result<BatchContent, Malformed> {
        let entry = self.tail()?;
        Ok(if entry.is_empty() {
            BatchContent::Empty
        } else {
            BatchContent::Publishes(entry)
        })
    }

    pub(super) fn item(&mut self) -> Result<Item, Malformed> {
        Ok(self.item_head()?.with(self.message()?))
    }

    /// Reads bytes after their length.
    pub(super) fn slice(&mut self) -> Result<Bytes, Malformed> {
        let length = self.count(1)?;
        Ok(self.bytes.slice_ref(self.input.bytes(length)?))
    }

    /// Reads all remaining bytes.
    pub(super) fn tail(&mut self) -> Result<Bytes, Malformed> {
        let length = self.rest().len();
        Ok(self.bytes.slice_ref(self.input.bytes(length)?))
    }

    pub(super) fn item_head(&mut self) -> Result<ItemHead, Malformed> {
        let (number, seq, flags, count) = (self.u64()?, self.u64()?, self.u8()?, self.u32()?);
        if flags > 3 {
            return Err(Malformed(self.offset() - 5));
        }
        Ok(ItemHead {
            number,
            seq,
            redelivered: flags & 1 != 0,
            delivery_count: (flags & 2 != 0).then_some(count),
        })
    }

    pub(super) fn many<T>(
        &mut self,
        size: usize,
        mut one: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let n = self.count(size)?;
        (0..n).map(|_| one(self)).collect()
    }

    pub(super) fn end<T>(self, value: T) -> Result<T, Malformed> {
        if self.is_empty() {
            Ok(value)
        } else {
            Err(Malformed(self.offset()))
        }
    }
}

fn encode_settle(how: Settle) -> u8 {
    match how {
        Settle::Ack => 0,
        Settle::Drop => 1,
        Settle::Requeue => 2,
    }
}

fn decode_settle(number: u8) -> Option<Settle> {
    [Settle::Ack, Settle::Drop, Settle::Requeue]
        .get(usize::from(number))
        .copied()
}

pub(super) fn decode_reason(number: u8) -> Option<DeadReason> {
    use DeadReason::{DeliveryLimit, Expired, MaxLen, Rejected};
    [Rejected, Expired, MaxLen, DeliveryLimit]
        .into_iter()
        .find(|r| *r as u8 == number)
}

/// Encoded size of an [`Attach`] without a membership, in bytes.
pub(super) const ATTACH_BYTES: usize = 46;
/// Encoded size of an [`Item`] without its message, in bytes.
pub(super) const ITEM_BYTES: usize = 25;
