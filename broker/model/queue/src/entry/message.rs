//! Entry buffers and the messages that live in them.

use crate::amendment::Amendment;
use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use leveret_bytes::QueueId;

use super::chunk::view::Views;
use super::{
    EntryBuilder, FLAG_EXPIRATION, FLAG_PERSISTENT, KIND_ENQUEUE, KIND_RELOCATED,
    KIND_RELOCATED_CHUNK, MESSAGE_HEADER, NewMessage, chunk, u16_at, u32_at, u64_at,
};

/// Counts the bytes of entries in memory for the memory budget, and pools a few empty buffers.
/// Under load, one thread allocates entries and another frees them thousands of times a second,
/// which makes allocators retain memory.
#[derive(Debug, Default)]
pub struct MemoryGauge {
    bytes: AtomicI64,
    spare: Mutex<Vec<Vec<u8>>>,
}

/// The smallest buffer that is pooled.
const SPARE_BYTES_MIN: usize = 16 << 10;
/// The largest buffer that is pooled.
const SPARE_BYTES_MAX: usize = 512 << 10;
/// The maximum number of pooled buffers.
const SPARES_MAX: usize = 8;

impl MemoryGauge {
    /// Bytes now held.
    #[inline]
    pub fn bytes(&self) -> i64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// An empty buffer with a capacity of 1 to 1.5 times `bytes`, from the pool if possible.
    pub fn take_buffer(&self, bytes: usize) -> Vec<u8> {
        if bytes < SPARE_BYTES_MIN {
            return Vec::with_capacity(bytes);
        }
        // Few size classes make reuse likely: powers of two, and three quarters of each.
        let power = bytes.next_power_of_two();
        let size = if bytes <= power / 4 * 3 {
            power / 4 * 3
        } else {
            power
        };
        if let Ok(mut spare) = self.spare.lock()
            && let Some(at) = spare.iter().rposition(|buffer| buffer.capacity() == size)
        {
            return spare.remove(at);
        }
        Vec::with_capacity(size)
    }

    /// Returns a buffer to the pool, evicting the oldest if the pool is full.
    pub fn give_back(&self, mut buffer: Vec<u8>) {
        if (SPARE_BYTES_MIN..=SPARE_BYTES_MAX).contains(&buffer.capacity())
            && let Ok(mut spare) = self.spare.lock()
        {
            buffer.clear();
            spare.push(buffer);
            let old = (spare.len() > SPARES_MAX).then(|| spare.remove(0));
            drop(spare);
            drop(old);
        }
    }
}

enum Data {
    Owned(Vec<u8>, Option<Arc<MemoryGauge>>),
    Shared(Bytes),
    /// A slice of a batch, and the size of the whole batch that it pins. The batch does its own
    /// accounting.
    Part(Bytes, usize),
    /// A chunk op, for its views.
    Views(Box<Views>),
}

/// The bytes of one entry, shared by its messages, the journal writer and replication.
pub struct EntryBuf(Data);

impl EntryBuf {
    /// Owned bytes, counted by `gauge` until the last reference is dropped.
    pub fn owned(data: Vec<u8>, gauge: Option<Arc<MemoryGauge>>) -> Arc<Self> {
        if let Some(gauge) = &gauge {
            gauge
                .bytes
                .fetch_add(data.capacity() as i64, Ordering::Relaxed);
        }
        Arc::new(EntryBuf(Data::Owned(data, gauge)))
    }

    /// A slice of a mapped segment or a network buffer: not counted.
    pub fn shared(data: Bytes) -> Arc<Self> {
        Arc::new(EntryBuf(Data::Shared(data)))
    }

    /// A slice of an in-memory batch of `batch_bytes` bytes.
    pub(crate) fn part(data: Bytes, batch_bytes: usize) -> Arc<Self> {
        Arc::new(EntryBuf(Data::Part(data, batch_bytes)))
    }

    pub(super) fn views(views: Views) -> Arc<Self> {
        Arc::new(EntryBuf(Data::Views(Box::new(views))))
    }

    /// The same bytes as `Bytes`, without copying.
    pub fn to_bytes(self: &Arc<Self>) -> Bytes {
        match &self.0 {
            Data::Shared(bytes) | Data::Part(bytes, _) => bytes.clone(),
            Data::Owned(..) | Data::Views(_) => Bytes::from_owner(Owner(self.clone())),
        }
    }

    /// Takes the bytes, copying them if they are shared.
    pub(crate) fn into_vec(entry: Arc<Self>) -> Vec<u8> {
        match Arc::try_unwrap(entry) {
            Ok(mut entry) => match &mut entry.0 {
                Data::Owned(data, _) => std::mem::take(data),
                _ => entry.to_vec(),
            },
            Err(entry) => entry.to_vec(),
        }
    }

    /// Bytes of memory that this entry holds; 0 for a mapped one.
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Data::Owned(data, _) => data.capacity(),
            Data::Part(_, batch_bytes) => *batch_bytes,
            Data::Shared(_) | Data::Views(_) => 0,
        }
    }
}

struct Owner(Arc<EntryBuf>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl std::ops::Deref for EntryBuf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Data::Owned(data, _) => data,
            Data::Shared(bytes) | Data::Part(bytes, _) => bytes,
            Data::Views(_) => &[],
        }
    }
}

impl Drop for EntryBuf {
    fn drop(&mut self) {
        if let Data::Owned(data, Some(gauge)) = &mut self.0 {
            gauge
                .bytes
                .fetch_sub(data.capacity() as i64, Ordering::Relaxed);
            if data.capacity() >= SPARE_BYTES_MIN {
                gauge.give_back(std::mem::take(data));
            }
        }
    }
}

impl fmt::Debug for EntryBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EntryBuf({} bytes)", self.len())
    }
}

/// A reference to one message in its entry. Cloning increments a reference count.
///
/// Invariant: the op at `at` was validated by the reader or written by the builder. If it is
/// malformed anyway, the accessors return empty slices.
///
/// A message of a stream may be one of several in a stored chunk. Its content is then unpacked on
/// demand, and its sizes are its part of the chunk's.
#[derive(Clone)]
pub struct Message {
    entry: Arc<EntryBuf>,
    at: u32,
}

type Content<'a> = (&'a [u8], &'a [u8], &'a [u8], &'a [u8]);

/// Offsets of the variable parts of an enqueue or relocated op.
struct Parts {
    exchange: usize,
    routing_key: usize,
    properties: usize,
    body: usize,
    end: usize,
}

impl Message {
    pub(crate) fn new(entry: Arc<EntryBuf>, at: u32) -> Self {
        Message { entry, at }
    }

    /// Another message of the same entry.
    #[inline]
    pub(super) fn with_offset(&self, at: u32) -> Message {
        Message::new(Arc::clone(&self.entry), at)
    }

    /// For a view: its chunk, and the index of its record.
    #[inline(always)]
    pub(super) fn view(&self) -> Option<(&Views, u16)> {
        match &self.entry.0 {
            Data::Views(views) => Some((views, self.at as u16)),
            _ => None,
        }
    }

    /// Whether its entry is a part of a buffer that was read from the disk or from a peer.
    pub(super) fn is_in_read_buffer(&self) -> bool {
        matches!(self.entry.0, Data::Shared(_))
    }

    /// The gauge that counts the message's entry.
    pub(crate) fn gauge(&self) -> Option<Arc<MemoryGauge>> {
        match &self.entry.0 {
            Data::Owned(_, gauge) => gauge.clone(),
            Data::Shared(_) | Data::Part(..) | Data::Views(_) => None,
        }
    }

    /// The entry from the message's op on. A view is unpacked for this.
    #[inline]
    pub(crate) fn op(&self) -> &[u8] {
        let (entry, at) = match self.view() {
            Some((views, index)) => views.unpacked(index),
            None => (&self.entry, self.at),
        };
        entry.get(at as usize..).unwrap_or_default()
    }

    /// Like [`Message::op`], but for a view it is the chunk op.
    #[inline]
    pub(crate) fn head(&self) -> &[u8] {
        let Message { entry, at } = self.view().map_or(self, |(views, _)| &views.op);
        entry.get(*at as usize..).unwrap_or_default()
    }

    /// The size of its exchange name, routing key and properties, plus a fixed amount.
    #[inline]
    pub fn overhead(&self) -> u32 {
        match self.view() {
            Some((views, index)) => views.overhead(index),
            None => crate::overhead::of_op(self.head()),
        }
    }

    #[inline]
    fn parts(op: &[u8]) -> Option<Parts> {
        let head = op.get(..MESSAGE_HEADER)?;
        let slots = u16_at(head, 2)? as usize;
        let seqs = if matches!(head[0], KIND_RELOCATED | KIND_RELOCATED_CHUNK) {
            slots * 8
        } else {
            0
        };
        let exchange = if seqs > 0 {
            super::pad8(MESSAGE_HEADER + slots * 2) + seqs
        } else {
            MESSAGE_HEADER + slots * 2
        };
        let routing_key = exchange + head[16] as usize;
        let properties = routing_key + head[17] as usize;
        let body = properties + u32_at(head, 12)? as usize;
        let end = body + u32_at(head, 8)? as usize;
        (end <= op.len()).then_some(Parts {
            exchange,
            routing_key,
            properties,
            body,
            end,
        })
    }

    /// The exchange, routing key, encoded properties and body.
    #[inline]
    pub fn content(&self) -> (&[u8], &[u8], &[u8], &[u8]) {
        Self::content_of(self.op()).unwrap_or_default()
    }

    /// The content of an op; `None` if the op is malformed.
    #[inline]
    pub(super) fn content_of(op: &[u8]) -> Option<Content<'_>> {
        let parts = Self::parts(op)?;
        Some((
            &op[parts.exchange..parts.routing_key],
            &op[parts.routing_key..parts.properties],
            &op[parts.properties..parts.body],
            &op[parts.body..parts.end],
        ))
    }

    /// The exchange that it was published to.
    pub fn exchange(&self) -> &[u8] {
        self.content().0
    }

    /// The routing key that it was published with.
    pub fn routing_key(&self) -> &[u8] {
        self.content().1
    }

    /// Property flags and list, undecoded.
    pub fn properties(&self) -> &[u8] {
        self.content().2
    }

    /// The body.
    pub fn body(&self) -> &[u8] {
        self.content().3
    }

    /// Bytes of the body.
    #[inline]
    pub fn body_len(&self) -> u32 {
        match self.view() {
            Some((views, index)) => views.body_len(index),
            None => u32_at(self.head(), 8).unwrap_or(0),
        }
    }

    /// The publish time in Unix milliseconds.
    #[inline]
    pub fn time_ms(&self) -> u64 {
        u64_at(self.head(), 24).unwrap_or(0)
    }

    #[inline]
    fn flags(&self) -> u8 {
        self.head().get(1).copied().unwrap_or(0)
    }

    /// delivery_mode 2.
    #[inline]
    pub fn is_persistent(&self) -> bool {
        self.flags() & FLAG_PERSISTENT != 0
    }

    /// Per-message TTL in milliseconds (RabbitMQ extension, the `expiration` property).
    #[inline]
    pub fn expiration_ms(&self) -> Option<u64> {
        let flags = self.flags();
        if flags & FLAG_EXPIRATION == 0 {
            return None;
        }
        let unit = if flags & super::FLAG_EXPIRATION_SECONDS != 0 {
            1000
        } else {
            1
        };
        Some(u64::from(u32_at(self.op(), 20)?) * unit)
    }

    /// The `priority` property, 0 if absent.
    #[inline]
    pub fn priority(&self) -> u8 {
        self.head().get(18).copied().unwrap_or(0)
    }

    /// The priority in a queue that may have a default for messages without the property.
    #[inline]
    pub(crate) fn priority_in(&self, has_default: bool) -> u8 {
        /// The flag of `priority` in the first byte of the properties.
        const HAS_PRIORITY: u8 = 0x08;
        let is_absent = || {
            self.properties()
                .first()
                .is_none_or(|flags| flags & HAS_PRIORITY == 0)
        };
        match self.priority() {
            0 if has_default && is_absent() => crate::settings::DEFAULT_PRIORITY,
            priority => priority,
        }
    }

    /// How many of the first `x-death` entries the broker has written since a client published the
    /// message. 255 stands for all.
    pub fn deaths(&self) -> u8 {
        self.head().get(19).copied().unwrap_or(0)
    }

    /// The offset of its op in its entry, which is the same in every copy of the entry.
    pub(crate) fn offset(&self) -> u32 {
        self.view().map_or(self.at, |(views, _)| views.offset)
    }

    /// The encoded op, from which [`Message::in_buffer`] can rebuild the message.
    #[inline]
    pub fn op_bytes(&self) -> &[u8] {
        let op = self.op();
        op.get(..u32_at(op, 4).unwrap_or(0) as usize)
            .unwrap_or_default()
    }

    /// The op in three parts. The middle one is the [content](Message::content), which is the same in
    /// every copy of the message.
    pub fn split_op(&self) -> [&[u8]; 3] {
        let op = self.op_bytes();
        let std::ops::Range { start, end } = Self::content_range(op).unwrap_or_default();
        [&op[..start], &op[start..end], &op[end..]]
    }

    /// Where the content lies in an op; `None` if the op is malformed.
    pub(super) fn content_range(op: &[u8]) -> Option<std::ops::Range<usize>> {
        Self::parts(op).map(|parts| parts.exchange..parts.end)
    }

    /// The message whose op occupies this byte range; `None` if the range holds no valid message
    /// op.
    #[inline]
    pub fn in_buffer(entry: &Arc<EntryBuf>, place: std::ops::Range<usize>) -> Option<Message> {
        let op = entry.get(place.clone())?;
        let is_message = matches!(*op.first()?, KIND_ENQUEUE | KIND_RELOCATED);
        if !is_message && chunk::parse(op).is_none() || u32_at(op, 4)? as usize != op.len() {
            return None;
        }
        Self::parts(op)?;
        Some(Message::new(
            Arc::clone(entry),
            u32::try_from(place.start).ok()?,
        ))
    }

    /// Whether the message may be a duplicate, and so counts as redelivered.
    #[inline]
    pub fn may_be_again(&self) -> bool {
        self.flags() & super::FLAG_AGAIN != 0
    }

    /// How the queue that sent the message kept it. `None` if a client has published it.
    pub fn hand_on(&self) -> Option<super::HandOn> {
        super::HandOn::of(self.flags())
    }

    /// What consumers of the queue that sent the message have added to it.
    #[inline]
    pub fn amendment(&self) -> Option<Amendment<'_>> {
        if self.flags() & super::FLAG_AMENDED == 0 {
            return None;
        }
        self.read_amendment()
    }

    #[cold]
    fn read_amendment(&self) -> Option<Amendment<'_>> {
        let op = self.op_bytes();
        let after_body = op.get(super::pad8(Self::parts(op)?.end)..)?;
        Amendment::read(&mut leveret_bytes::ByteReader::new(after_body))
    }

    /// A copy that carries `amendment`.
    #[cold]
    pub(crate) fn with_amendment(self, amendment: Amendment<'_>) -> Message {
        let Some(end) = Self::parts(self.op()).map(|parts| parts.end) else {
            return self;
        };
        let mut after_body = vec![0; super::pad8(end) - end];
        amendment.encode(&mut after_body);
        after_body.resize(super::pad8(end + after_body.len()) - end, 0);
        let mut op = [&self.op()[..end], &after_body[..]].concat();
        let length = op.len() as u32;
        op[1] |= super::FLAG_AMENDED;
        op[4..8].copy_from_slice(&length.to_le_bytes());
        Message::new(EntryBuf::owned(op, self.gauge()), 0)
    }

    /// The number of queues that its op names.
    #[inline]
    pub fn slots(&self) -> usize {
        u16_at(self.head(), 2).map_or(0, usize::from)
    }

    /// The queues that its op names.
    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueId> {
        let reader = super::EntryReader::new(&self.entry).ok();
        (0..self.slots()).filter_map(move |at| {
            let slot = u16_at(self.head(), MESSAGE_HEADER + 2 * at)?;
            reader.as_ref()?.queue(slot)
        })
    }

    /// Bytes of the op that holds it. For one message of a chunk, it is an estimate of its unpacked op.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        match self.view() {
            Some((views, _)) => (views.record_bytes as usize) + MESSAGE_HEADER,
            None => u32_at(self.head(), 4).unwrap_or(0) as usize,
        }
    }

    /// The same message in an entry of its own, which the same gauge counts.
    pub(crate) fn copied(&self) -> Option<Message> {
        self.with_new(|message| EntryBuilder::single_counted(message, Some(self)))
    }

    /// Calls `use_it` with this message in the form that [`EntryBuilder::enqueue`] takes.
    pub fn with_new<R>(&self, use_it: impl FnOnce(&NewMessage<'_>) -> R) -> R {
        let (exchange, routing_key, properties, body) = self.content();
        use_it(&NewMessage {
            exchange,
            routing_key,
            properties,
            body: &[body],
            persistent: self.is_persistent(),
            expiration_ms: self.expiration_ms(),
            priority: self.priority(),
            time_ms: self.time_ms(),
        })
    }

    /// Whether the entry is a slice of a larger buffer. If that is a mapped segment, the entry
    /// keeps its file on disk.
    pub(crate) fn is_part(&self) -> bool {
        let message = self.view().map_or(self, |(views, _)| &views.op);
        !matches!(message.entry.0, Data::Owned(..))
    }

    /// Whether a few messages pin a large entry: judging by this message's size, under a quarter of
    /// the entry is still in use.
    pub(crate) fn pins_entry(&self) -> bool {
        let users = Arc::strong_count(&self.entry);
        self.entry.memory_bytes() > 4096
            && users.saturating_mul(self.encoded_len() * 4) < self.entry.memory_bytes()
    }
}

impl Message {
    /// A reference that does not keep the message's bytes in memory.
    pub fn downgrade(&self) -> WeakMessage {
        WeakMessage(Arc::downgrade(&self.entry), self.at)
    }
}

/// A [`Message`] that may have been freed.
#[derive(Clone, Debug)]
pub struct WeakMessage(Weak<EntryBuf>, u32);

impl WeakMessage {
    /// The message, if its entry is still in memory.
    pub fn upgrade(&self) -> Option<Message> {
        Some(Message::new(self.0.upgrade()?, self.1))
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (exchange, key, _, body) = self.content();
        write!(
            f,
            "Message({}/{} {} bytes)",
            String::from_utf8_lossy(exchange),
            String::from_utf8_lossy(key),
            body.len()
        )
    }
}
