//! Blocks: stretches of a stream that are encoded for clients, from this node's journal.
//! The replays of a stream share its recent blocks.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_queue::internal::visit_messages;
use leveret_queue::{Location, Message, QueueId, Run, Seq};
use parking_lot::Mutex;

use crate::Base;

/// The bytes of the journal from which one block is made. Its last record may exceed them.
const BLOCK_BYTES: u64 = 384 << 10;
/// How far the journal is searched for a block's first message.
pub(crate) const SEARCH_BYTES_MAX: u64 = 4 << 20;
/// While a node's blocks have this many bytes, it keeps none for later replays.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// Limit on the number of the kept blocks.
const KEPT_BLOCKS_MAX: usize = 128;
/// While a node's blocks have this many bytes, it makes no further one.
const BYTES_MAX: usize = 32 << 20;

/// A message of a stream.
#[derive(Clone, Copy, Debug)]
pub struct StreamMessage<'a> {
    /// Its offset.
    pub offset: u64,
    /// When it was published, in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The message as it is stored, with any original.
    pub message: &'a Message,
}

impl StreamMessage<'_> {
    #[inline]
    pub(crate) fn new(seq: Seq, message: &Message, wall_offset_ms: i64) -> StreamMessage<'_> {
        StreamMessage {
            offset: seq.saturating_sub(1),
            timestamp_ms: message.time_ms().saturating_add_signed(wall_offset_ms),
            message,
        }
    }
}

/// The messages of one block.
#[derive(Debug)]
pub struct BlockMessages {
    payloads: Vec<Bytes>,
    stream: QueueId,
    wanted: Range<Seq>,
    wall_offset_ms: i64,
    visited_bytes: usize,
}

impl BlockMessages {
    /// Visits the messages. Their offsets are consecutive.
    #[inline]
    pub fn for_each(&mut self, mut visit: impl FnMut(StreamMessage<'_>)) {
        for payload in self.payloads.drain(..) {
            // A malformed record leaves a gap. The stream's own read of that gap reports the error.
            _ = visit_messages(&payload, self.stream, &mut self.wanted, |seq, message| {
                self.visited_bytes += message.encoded_len();
                visit(StreamMessage::new(seq, message, self.wall_offset_ms));
            });
        }
    }
}

/// The part of a block that a client gets for one credit.
#[derive(Debug)]
pub struct BlockChunk {
    /// Its position in the bytes that the encoder has appended.
    pub bytes: Range<usize>,
    /// The offsets of its messages.
    pub offsets: Range<u64>,
}

/// Appends all messages to the buffer, and lists their chunks. All replays must use the same one.
pub type BlockEncoder = fn(&mut BlockMessages, &mut Vec<u8>) -> Vec<BlockChunk>;

#[derive(Debug)]
pub(crate) struct Block {
    /// Its body has the encoded bytes.
    pub encoded: Message,
    pub chunks: Vec<BlockChunk>,
    /// The number of the next message, and the location of the next record.
    pub next: (Seq, Location),
    /// The stored size of its messages.
    pub message_bytes: usize,
    /// The size of its records, which can also have messages of other queues.
    pub record_bytes: usize,
    start: BlockStart,
    /// The memory of all of the node's blocks.
    node_bytes: Arc<AtomicUsize>,
}

impl Block {
    fn bytes(&self) -> usize {
        self.record_bytes.max(self.encoded.encoded_len()) + size_of_val(&self.chunks[..])
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

/// The place at which a block begins.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockStart {
    pub group: GroupId,
    pub stream: QueueId,
    pub seq: Seq,
    /// The run that has message `seq`.
    pub run: Run,
    /// The record of that message, or an earlier one of the run.
    pub position: Location,
}

impl BlockStart {
    fn key(&self) -> (QueueId, Seq, Location) {
        (self.stream, self.seq, self.run.location)
    }

    fn read(
        &self,
        base: &Base,
        encode: BlockEncoder,
        node_bytes: &Arc<AtomicUsize>,
    ) -> Option<Block> {
        let (store, wall_offset_ms) = (base.bodies(), base.queue_time().wall_offset_ms());
        let (mut position, owner) = (self.position, (self.group, self.stream));
        loop {
            let before = position;
            let payloads = store.cached_records(owner, self.run, &mut position, BLOCK_BYTES);
            let record_bytes = payloads.iter().map(Bytes::len).sum();
            let mut messages = BlockMessages {
                payloads,
                stream: self.stream,
                wanted: self.seq..self.run.end(),
                wall_offset_ms,
                visited_bytes: 0,
            };
            let mut chunks = Vec::new();
            let encoded = Message::with_shared_body(store.gauge(), record_bytes, |out| {
                chunks = encode(&mut messages, out)
            });
            if !chunks.is_empty() {
                let block = Block {
                    encoded,
                    chunks,
                    next: (messages.wanted.start, position),
                    message_bytes: messages.visited_bytes,
                    record_bytes,
                    start: *self,
                    node_bytes: Arc::clone(node_bytes),
                };
                node_bytes.fetch_add(block.bytes(), Ordering::Relaxed);
                return Some(block);
            }
            if position == before || position.0 - self.position.0 > SEARCH_BYTES_MAX {
                return None;
            }
        }
    }
}

/// The blocks of one node.
#[derive(Debug, Default)]
pub(crate) struct ReplayBlocks {
    state: Mutex<State>,
    bytes: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct State {
    /// The number of each stream's replays.
    replays: BTreeMap<QueueId, usize>,
    /// The recent blocks of the streams that have several replays, oldest first.
    kept: VecDeque<Arc<Block>>,
}

impl ReplayBlocks {
    pub fn add_replay(&self, stream: QueueId) {
        *self.state.lock().replays.entry(stream).or_default() += 1;
    }

    pub fn remove_replay(&self, stream: QueueId) {
        let mut state = self.state.lock();
        match state.replays.remove(&stream) {
            Some(count @ 2..) => _ = state.replays.insert(stream, count - 1),
            _ => state.kept.retain(|block| block.start.stream != stream),
        }
    }

    /// Finds or reads a block. Returns `None` if the node has no memory for it, or if the page cache
    /// lacks its first message.
    pub fn read(&self, base: &Base, start: BlockStart, encode: BlockEncoder) -> Option<Arc<Block>> {
        let mut state = self.state.lock();
        if base.bodies().memory_budget().is_exceeded() {
            state.kept.clear();
            return None;
        }
        if let Some(block) = state
            .kept
            .iter()
            .rfind(|block| block.start.key() == start.key())
        {
            return Some(Arc::clone(block));
        }
        let bytes = || self.bytes.load(Ordering::Relaxed);
        while (bytes() >= KEPT_BYTES_MAX || state.kept.len() >= KEPT_BLOCKS_MAX)
            && state.kept.pop_front().is_some()
        {}
        let is_shared = state
            .replays
            .get(&start.stream)
            .is_some_and(|count| *count > 1);
        drop(state);
        if bytes() >= BYTES_MAX {
            return None;
        }
        let block = Arc::new(start.read(base, encode, &self.bytes)?);
        if is_shared {
            self.state.lock().kept.push_back(Arc::clone(&block));
        }
        Some(block)
    }
}
