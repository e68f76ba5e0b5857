//! Chunk ops: the entries of a stream client's Publish frame in one op, as readers get them.
//!
//! A chunk op has the layout of an Enqueue or Relocated op for one stream. Its body has the entries,
//! and its properties are their [descriptor](StoredChunk). Its *window* says which of the chunk's
//! records are messages of the stream: admission cuts off duplicates, and a relocation the records
//! that retention has removed. Each record has an equal part of the op's stored size.
//!
//! [`EntryReader::ops`](super::EntryReader::ops) yields a chunk op once for each message, so most
//! code needs no case for chunks. Such a message is a [view](view).

mod build;
pub(super) mod view;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::QueueId;
use leveret_stream_codec::StoredChunk;

pub(super) use self::build::OpenChunk;
pub use self::build::SavedChunk;
pub use self::view::LastChunk;
use super::batch::entries;
use super::{
    EntryError, EntryReader, KIND_CHUNK, KIND_ENQUEUE, KIND_RELOCATED_CHUNK, Message, u16_at,
};
use crate::Seq;

/// The position in a chunk op of the window's first record, which its length follows.
const WINDOW_AT: usize = 20;

#[inline(always)]
pub(crate) fn is_chunk(kind: u8) -> bool {
    kind == KIND_CHUNK || kind == KIND_RELOCATED_CHUNK
}

/// Whether an op of this kind adds messages to its queues.
#[inline(always)]
pub(crate) fn enqueues(kind: u8) -> bool {
    kind == KIND_ENQUEUE || kind == KIND_CHUNK
}

/// The records of a chunk op that are messages of its stream.
#[inline]
pub(super) fn window(op: &[u8]) -> Range<u16> {
    let first = u16_at(op, WINDOW_AT).unwrap_or(0);
    first..first.saturating_add(u16_at(op, WINDOW_AT + 2).unwrap_or(0))
}

pub(super) fn set_window(op: &mut [u8], window: Range<u16>) {
    op[WINDOW_AT..][..2].copy_from_slice(&window.start.to_le_bytes());
    op[WINDOW_AT + 2..][..2].copy_from_slice(&(window.end - window.start).to_le_bytes());
}

/// The part of `bytes` that belongs to the record at `index` of a chunk's `records`.
#[inline(always)]
pub(super) fn share(bytes: u32, index: u16, records: u16) -> u32 {
    let records = u32::from(records);
    bytes / records + u32::from(u32::from(index) < bytes % records)
}

/// The chunk in an op, if that is a well-formed chunk op.
pub(super) fn parse(op: &[u8]) -> Option<StoredChunk<'_>> {
    // A stream client publishes to no exchange, and a relocation would not copy its name.
    let ([], _, descriptor, data) = Message::content_of(op).filter(|_| is_chunk(op[0]))? else {
        return None;
    };
    let (chunk, window) = (StoredChunk::parse(descriptor, data)?, window(op));
    (!window.is_empty() && window.end <= chunk.records).then_some(chunk)
}

/// Methods for a message that is a chunk op. Only a stream's consumers without acks get one.
impl Message {
    /// The number of the stream's messages that it stands for.
    #[inline]
    pub fn message_count(&self) -> u64 {
        self.chunk_op().map_or(1, |op| window(op).len() as u64)
    }

    /// Whether it is a chunk op.
    #[inline]
    pub fn is_chunk(&self) -> bool {
        self.chunk_op().is_some()
    }

    /// The chunk, if it is a chunk op whose records are all messages of the stream.
    #[inline]
    pub fn as_chunk(&self) -> Option<StoredChunk<'_>> {
        let op = self.chunk_op()?;
        parse(op).filter(|chunk| window(op) == (0..chunk.records))
    }

    /// The records of its chunk op that are messages of the stream.
    pub(crate) fn chunk_window(&self) -> Range<u16> {
        window(self.head())
    }

    #[inline]
    fn chunk_op(&self) -> Option<&[u8]> {
        let op = self.head();
        (is_chunk(*op.first()?) && self.view().is_none()).then_some(op)
    }
}

/// Appends the record's messages of `stream` that continue `wanted`, and removes their numbers from
/// it. A chunk op stands for all its messages, and has the number of the last. A relocated message
/// that precedes its predecessor is not found.
pub fn read_chunks(
    payload: &Bytes,
    stream: QueueId,
    wanted: &mut Range<Seq>,
    out: &mut Vec<(Seq, Message)>,
) -> Result<(), EntryError> {
    for entry in entries(payload)? {
        let reader = EntryReader::new(&entry)?;
        let Some((slot, mut next)) = reader.slot_of(stream) else {
            continue;
        };
        for op in reader.stored_ops() {
            let op = op?;
            let Some(first) = op.seq_in(slot, &mut next) else {
                continue;
            };
            let end = first.saturating_add(op.messages().into());
            if !(first..end).contains(&wanted.start) || wanted.is_empty() {
                continue;
            }
            let message = Message::new(Arc::clone(&entry), op.at);
            if first == wanted.start && end <= wanted.end {
                out.push((end - 1, message));
            } else {
                let views = (first..end).zip(message.views());
                out.extend(views.filter(|(seq, _)| wanted.contains(seq)));
            }
            wanted.start = end.min(wanted.end);
        }
    }
    Ok(())
}
