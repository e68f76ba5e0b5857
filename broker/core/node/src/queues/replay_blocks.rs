//! Blocks: stretches of a stream that a reader thread has encoded for clients, from this node's
//! journal. The replays of a stream share its recent blocks.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_queue::internal::{shared_body, visit_messages};
use leveret_queue::{Location, Message, QueueId, Run, Seq};
use leveret_replication::BodyStore;
use leveret_replication::internal::{cached_records, spawn_cached_read};
use parking_lot::Mutex;

use crate::Base;
use crate::clients::outbox::Outbox;

/// The bytes of the journal from which one block is made. Its last record may exceed them.
const BLOCK_BYTES: usize = 384 << 10;
/// How far the journal is searched for a block's first message.
pub(crate) const SEARCH_BYTES_MAX: u64 = 4 << 20;
/// While a node's blocks have this many bytes, it keeps none for later replays.
const KEPT_BYTES_MAX: usize = 16 << 20;
/// Limit on the number of the kept blocks.
const KEPT_BLOCKS_MAX: usize = 128;
/// While a node's blocks have this many bytes, it makes no further one.
const BYTES_MAX: usize = 32 << 20;

pub(crate) static X: std::sync::LazyLock<[usize; 3]> = std::sync::LazyLock::new(|| {
    ["X_BLOCK", "X_INLINE", "X_NOSHARE"].map(|name| {
        std::env::var(name)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    })
});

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

    fn read(&self, store: &BodyStore, wall_offset_ms: i64, encode: BlockEncoder) -> Option<Block> {
        let (mut position, owner) = (self.position, (self.group, self.stream));
        loop {
            let before = position;
            let payloads = cached_records(
                store,
                owner,
                self.run,
                &mut position,
                if X[0] > 0 { X[0] << 10 } else { BLOCK_BYTES } as u64,
            );
            let record_bytes = payloads.iter().map(Bytes::len).sum();
            let mut messages = BlockMessages {
                payloads,
                stream: self.stream,
                wanted: self.seq..self.run.end(),
                wall_offset_ms,
                visited_bytes: 0,
            };
            let mut chunks = Vec::new();
            let encoded = shared_body(store.gauge(), record_bytes, |out| {
                chunks = encode(&mut messages, out)
            });
            if !chunks.is_empty() {
                return Some(Block {
                    encoded,
                    chunks,
                    next: (messages.wanted.start, position),
                    message_bytes: messages.visited_bytes,
                    record_bytes,
                });
            }
            if position == before || position.0 - self.position.0 > SEARCH_BYTES_MAX {
                return None;
            }
        }
    }
}

/// The read of one block.
#[derive(Debug)]
pub(crate) struct BlockRead {
    start: BlockStart,
    /// It has `None` if the block's first message could not be read.
    pub result: OnceLock<Option<Block>>,
    /// The connections that the result wakes.
    waiting: Mutex<Vec<Arc<Outbox>>>,
    node_bytes: Arc<AtomicUsize>,
}

impl BlockRead {
    /// Its part of `node_bytes`.
    fn bytes(&self) -> usize {
        self.block().map_or(BLOCK_BYTES, |block| {
            block.record_bytes.max(block.encoded.encoded_len()) + size_of_val(&block.chunks[..])
        })
    }

    pub fn block(&self) -> Option<&Block> {
        self.result.get()?.as_ref()
    }

    fn complete(&self, block: Option<Block>) {
        self.result.get_or_init(|| block);
        self.node_bytes.fetch_add(self.bytes(), Ordering::Relaxed);
        self.node_bytes.fetch_sub(BLOCK_BYTES, Ordering::Relaxed);
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.iter().for_each(|outbox| outbox.wake());
    }

    /// Whether the read is in flight. Its end then wakes the connection of `outbox`.
    pub fn is_pending(&self, outbox: &Arc<Outbox>) -> bool {
        let mut waiting = self.waiting.lock();
        let is_pending = self.result.get().is_none();
        if is_pending && !waiting.iter().any(|known| Arc::ptr_eq(known, outbox)) {
            waiting.push(Arc::clone(outbox));
        }
        is_pending
    }
}

impl Drop for BlockRead {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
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
    kept: VecDeque<Arc<BlockRead>>,
}

impl ReplayBlocks {
    pub fn add_replay(&self, stream: QueueId) {
        *self.state.lock().replays.entry(stream).or_default() += 1;
    }

    pub fn remove_replay(&self, stream: QueueId) {
        let mut state = self.state.lock();
        match state.replays.remove(&stream) {
            Some(count @ 2..) => _ = state.replays.insert(stream, count - 1),
            _ => state.kept.retain(|read| read.start.stream != stream),
        }
    }

    /// Finds or starts the read of a block. Returns `None` if the node has no memory for it.
    pub fn read(
        &self,
        base: &Base,
        start: BlockStart,
        encode: BlockEncoder,
    ) -> Option<Arc<BlockRead>> {
        let mut state = self.state.lock();
        if base.bodies().memory_budget().is_exceeded() {
            state.kept.clear();
            return None;
        }
        state
            .kept
            .retain(|read| !matches!(read.result.get(), Some(None)));
        if let Some(read) = state
            .kept
            .iter()
            .rfind(|read| read.start.key() == start.key())
        {
            return Some(Arc::clone(read));
        }
        let bytes = || self.bytes.load(Ordering::Relaxed);
        while (bytes() >= KEPT_BYTES_MAX || state.kept.len() >= KEPT_BLOCKS_MAX)
            && state.kept.pop_front().is_some()
        {}
        if bytes() >= BYTES_MAX {
            return None;
        }
        self.bytes.fetch_add(BLOCK_BYTES, Ordering::Relaxed);
        let read = Arc::new(BlockRead {
            start,
            result: OnceLock::new(),
            waiting: Mutex::default(),
            node_bytes: Arc::clone(&self.bytes),
        });
        if X[2] == 0
            && state
                .replays
                .get(&start.stream)
                .is_some_and(|count| *count > 1)
        {
            state.kept.push_back(Arc::clone(&read));
        }
        drop(state);
        let (store, pending) = (Arc::downgrade(base.bodies()), Arc::downgrade(&read));
        let wall_offset_ms = base.queue_time().wall_offset_ms();
        let job = move || {
            if let (Some(store), Some(read)) = (store.upgrade(), pending.upgrade()) {
                read.complete(start.read(&store, wall_offset_ms, encode));
            }
        };
        if X[1] > 0 {
            job();
            return Some(read);
        }
        spawn_cached_read(base.bodies(), Box::new(job));
        Some(read)
    }
}
