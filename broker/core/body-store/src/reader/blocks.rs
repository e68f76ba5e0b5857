//! Reads *blocks* for the replay of a stream: its messages in a stretch of the journal, with each
//! stored chunk as one message.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_queue::{Message, Run, Seq, read_chunks};
use leveret_storage::{Journal, RecordHeader};
use parking_lot::Mutex;

use super::piece::{SHORT_RECORD_BYTES, Wanted};
use crate::BodyStore;

/// A read from the page cache gives up after this many bytes without the first message.
const CACHED_SEARCH_BYTES: u64 = 1 << 20;
/// The kernel ignores the excess of a request that is larger than its own read-ahead.
const PREFETCH_STEP_BYTES: u64 = 128 << 10;

/// The block that a replay needs next.
#[derive(Clone, Copy, Debug)]
pub struct BlockRequest {
    /// The stream's group.
    pub group: GroupId,
    /// The stream.
    pub stream: QueueId,
    /// The number of the first message.
    pub seq: Seq,
    /// The run that has that message.
    pub run: Run,
    /// The record of that message, or an earlier one of the run.
    pub position: Location,
    /// The block ends with the record that brings it to this many bytes of the journal.
    pub bytes: u64,
}

/// Consecutive messages of a stream, from verified records. It has at least one.
#[derive(Debug)]
pub struct Block {
    /// Each has the number of its last message.
    pub messages: Vec<(Seq, Message)>,
    /// From the record of the first message to the record after the last one.
    pub records: std::ops::Range<Location>,
    /// The size of the records that were read, which can also have messages of other queues.
    pub record_bytes: usize,
}

/// The latest blocks, for as long as a replay has them. Readers at one position of a stream share
/// the work of reading and verifying them.
#[derive(Debug, Default)]
pub(crate) struct SharedBlocks(Mutex<VecDeque<(BlockKey, Weak<Block>)>>);

/// The stream, the start of the run, the first message and the size of a request.
type BlockKey = (QueueId, Location, Seq, u64);

impl SharedBlocks {
    const BLOCKS_MAX: usize = 32;

    fn get(
        &self,
        request: &BlockRequest,
        journal: &Journal,
        may_block: bool,
    ) -> Option<Arc<Block>> {
        let key = (
            request.stream,
            request.run.location,
            request.seq,
            request.bytes,
        );
        let is_wanted = |(known, _): &&(BlockKey, Weak<Block>)| *known == key;
        let shared = self
            .0
            .lock()
            .iter()
            .rfind(is_wanted)
            .and_then(|(_, block)| block.upgrade());
        if shared.is_some() {
            leveret_host::reached("two replays share a block");
            return shared;
        }
        let block = Arc::new(request.read(journal, may_block)?);
        let mut blocks = self.0.lock();
        if blocks.len() == Self::BLOCKS_MAX {
            blocks.pop_front();
        }
        blocks.push_back((key, Arc::downgrade(&block)));
        Some(block)
    }
}

impl BlockRequest {
    /// A block ends before a damaged record. The stream's own read of that reports the error.
    fn read(&self, journal: &Journal, may_block: bool) -> Option<Block> {
        let wanted = Wanted::of(self.group, self.stream, self.run);
        let mut walk = journal.walk_segment(self.position);
        if !may_block {
            walk = walk.exact().cached_only();
        }
        let is_read = |header: &RecordHeader| {
            wanted.may_be_in(header) && (may_block || header.len <= SHORT_RECORD_BYTES)
        };
        let mut seqs = self.seq..self.run.end();
        let mut block = Block {
            messages: Vec::new(),
            records: self.position..self.position,
            record_bytes: 0,
        };
        while !seqs.is_empty()
            && block.records.end.0 - block.records.start.0 < self.bytes
            && (may_block || block.records.start.0 - self.position.0 < CACHED_SEARCH_BYTES)
            && let Some(Ok(record)) = walk.next_reading(is_read)
            && self.run.covers(record.location)
        {
            if is_read(&record.header) {
                read_chunks(&record.payload, self.stream, &mut seqs, &mut block.messages).ok()?;
                block.record_bytes += record.payload.len();
            } else if wanted.may_be_in(&record.header) {
                break;
            }
            block.records.end = walk.position();
            if block.messages.is_empty() {
                (block.records.start, block.record_bytes) = (block.records.end, 0);
            }
        }
        (!block.messages.is_empty()).then_some(block)
    }
}

impl BodyStore {
    /// Reads a block from the page cache. Returns `None` if that needs [`BodyStore::load_block`].
    pub fn cached_block(&self, request: &BlockRequest) -> Option<Arc<Block>> {
        self.blocks.get(request, self.journal(), false)
    }

    /// Like [`BodyStore::cached_block`], but on a reader thread. The thread sets `is_claimed`. If
    /// that is already set, it reads nothing and does not call `done`.
    pub fn load_cached_block(
        &self,
        request: BlockRequest,
        is_claimed: Arc<AtomicBool>,
        done: impl FnOnce(Option<Arc<Block>>) + Send + 'static,
    ) {
        let journal = Arc::clone(self.journal());
        let blocks = Arc::clone(&self.blocks);
        let read = move || {
            if !is_claimed.swap(true, Ordering::AcqRel) {
                done(blocks.get(&request, &journal, false));
            }
        };
        self.reader.spawn_read(Box::new(read));
    }

    /// Reads a block on a reader thread. `done` gets `None` if the first message is unreadable.
    pub fn load_block(
        &self,
        request: BlockRequest,
        done: impl FnOnce(Option<Arc<Block>>) + Send + 'static,
    ) {
        let journal = Arc::clone(self.journal());
        let blocks = Arc::clone(&self.blocks);
        let read = move || done(blocks.get(&request, &journal, true));
        self.reader.spawn_read(Box::new(read));
    }

    /// Makes a reader thread bring `bytes` of the journal into the page cache. They continue in the
    /// following segments.
    pub fn prefetch(&self, from: Location, skipped_bytes: u64, bytes: u64) {
        let journal = Arc::clone(self.journal());
        self.reader.spawn_read(Box::new(move || {
            let (size, start) = (
                u64::from(journal.segment_size_bytes()),
                u64::from(from.offset()),
            );
            let offsets = start + skipped_bytes..start + skipped_bytes + bytes;
            for offset in offsets.step_by(PREFETCH_STEP_BYTES as usize) {
                let segment = from.segment().saturating_add((offset / size) as u32);
                let at = Location::new(segment, (offset % size) as u32);
                journal.prefetch(at, PREFETCH_STEP_BYTES as usize);
            }
        }));
    }
}
