//! Writes chunk ops: for a publish, a restore and a relocation.

use std::ops::Range;

use leveret_amqp10_codec::store_verbatim;
use leveret_bytes::QueueId;
use leveret_stream_codec::{NewChunk, StoredChunk};

use super::{set_window, window};
use crate::Seq;
use crate::entry::{
    BodyBuffer, EntryBuilder, FLAG_AGAIN, FLAG_PERSISTENT, HEADER, KIND_CHUNK,
    KIND_RELOCATED_CHUNK, MESSAGE_HEADER, Message, RESTORES, pad8,
};
use crate::overhead::FIXED_OVERHEAD_BYTES;

/// A chunk outside an entry, as a backup has it.
#[derive(Clone, Debug)]
pub struct SavedChunk<'a> {
    /// The routing key of its messages.
    pub routing_key: &'a [u8],
    /// See [`StoredChunk`].
    pub descriptor: &'a [u8],
    /// The entries.
    pub data: &'a [u8],
    /// The records that are messages of the stream.
    pub window: Range<u16>,
    /// When it was published.
    pub time_ms: u64,
}

impl SavedChunk<'_> {
    /// Whether its parts fit together, and its entries have their checksum.
    pub fn is_valid(&self) -> bool {
        StoredChunk::parse(self.descriptor, self.data).is_some_and(|chunk| {
            !self.window.is_empty() && self.window.end <= chunk.records && chunk.crc_matches()
        })
    }

    /// The greater of `known` and the size of the largest body among its records.
    pub fn body_bytes_max(&self, mut known: u64) -> u64 {
        let chunk = StoredChunk::parse(self.descriptor, self.data);
        if let Some(chunk) = chunk.filter(|chunk| u64::from(chunk.unpacked_bytes) > known) {
            let mut properties = Vec::new();
            // The records before an invalid entry are the only ones with a body.
            let _ = chunk.for_each_message(|message, _| {
                if message.len() as u64 > known {
                    known = known.max(store_verbatim(message, None, &mut properties).len() as u64);
                }
            });
        }
        known
    }

    /// Its messages.
    pub fn views(&self) -> impl Iterator<Item = Message> + use<> {
        let mut entry = EntryBuilder::default();
        entry.put_chunk(QueueId(0), None, self);
        Message::new(entry.finish(None), HEADER as u32).views()
    }
}

/// The last op of an entry, if it is a relocated chunk that has further messages.
#[derive(Clone, Copy, Debug)]
pub(in crate::entry) struct OpenChunk {
    at: usize,
    /// The place of the next message.
    next: (QueueId, Seq),
}

impl EntryBuilder {
    /// Adds the messages of `chunk` for a stream, and returns the op's number.
    pub fn enqueue_chunk(
        &mut self,
        stream: QueueId,
        routing_key: &[u8],
        chunk: &NewChunk<'_>,
        time_ms: u64,
    ) -> u32 {
        let head = SavedChunk {
            routing_key,
            descriptor: &[],
            data: &[],
            window: 0..chunk.records(),
            time_ms,
        };
        let at = self.begin_chunk(stream, None, &head, chunk.stored_bytes());
        let descriptor_at = self.buf.len();
        let descriptor_bytes = chunk.encode(&mut self.buf);
        self.end_chunk(at, descriptor_at, descriptor_bytes);
        self.ops() - 1
    }

    /// Like [`EntryBuilder::restore`], for a valid chunk whose first message has this position.
    #[must_use]
    pub fn restore_chunk(
        &mut self,
        place: (QueueId, Seq),
        chunk: &SavedChunk<'_>,
        redelivered: bool,
    ) -> bool {
        if !self.accept_positions(&[place]) {
            return false;
        }
        let at = self.put_chunk(place.0, None, chunk);
        self.buf[1] |= RESTORES;
        self.buf[at + 1] |= u8::from(redelivered) * FLAG_AGAIN;
        true
    }

    /// The size that a caller limits. Compressed messages can be far smaller than the work of
    /// applying or reading them, so each message of a chunk adds a fixed amount.
    #[inline]
    pub fn weight(&self) -> usize {
        self.len() + self.chunk_messages * FIXED_OVERHEAD_BYTES as usize
    }

    /// Whether the last relocated message is followed by another of its chunk. A caller must not
    /// finish a full entry then, because the next one would have to repeat the whole chunk.
    #[inline]
    pub fn is_inside_chunk(&self) -> bool {
        self.open_chunk.is_some()
    }

    /// Whether relocating `message` only widens the window of the last op.
    #[inline]
    pub fn continues_chunk(&self, places: &[(QueueId, Seq)], message: &Message) -> bool {
        let open = self.open_chunk.zip(message.chunk_of_view());
        open.is_some_and(|(open, (_, index))| {
            places == [open.next] && window(&self.buf[open.at..]).end == index
        })
    }

    /// Relocates the view of record `index` of the chunk `op`.
    pub(in crate::entry) fn relocated_view(
        &mut self,
        (stream, seq): (QueueId, Seq),
        view: &Message,
        (op, index): (&Message, u16),
    ) {
        let continues = self.continues_chunk(&[(stream, seq)], view);
        let at = if let Some(OpenChunk { at, .. }) = self.open_chunk.filter(|_| continues) {
            let first = window(&self.buf[at..]).start;
            set_window(&mut self.buf[at..], first..index + 1);
            self.chunk_messages += 1;
            at
        } else {
            let (_, routing_key, descriptor, data) = op.content();
            let chunk = SavedChunk {
                routing_key,
                descriptor,
                data,
                window: index..index + 1,
                time_ms: op.time_ms(),
            };
            let at = self.put_chunk(stream, Some(seq), &chunk);
            self.buf[at + 1] |= u8::from(op.may_be_again()) * FLAG_AGAIN;
            at
        };
        let next = (stream, seq.saturating_add(1));
        self.open_chunk = (index + 1 < window(op.head()).end).then_some(OpenChunk { at, next });
    }

    /// Appends an op, which is a relocated one if it has a `seq`. Returns its position.
    fn put_chunk(&mut self, stream: QueueId, seq: Option<Seq>, chunk: &SavedChunk<'_>) -> usize {
        let at = self.begin_chunk(
            stream,
            seq,
            chunk,
            chunk.descriptor.len() + chunk.data.len(),
        );
        let descriptor_at = self.buf.len();
        self.buf.extend_from_slice(chunk.descriptor);
        self.buf.extend_from_slice(chunk.data);
        self.end_chunk(at, descriptor_at, chunk.descriptor.len());
        at
    }

    /// Appends an op up to its descriptor, and makes space for `bytes` more.
    fn begin_chunk(
        &mut self,
        stream: QueueId,
        seq: Option<Seq>,
        chunk: &SavedChunk<'_>,
        bytes: usize,
    ) -> usize {
        let routing_key = &chunk.routing_key[..chunk.routing_key.len().min(255)];
        let op_bytes = MESSAGE_HEADER + 24 + routing_key.len() + bytes;
        if bytes < BodyBuffer::LARGE_BYTES {
            self.buf.reserve(op_bytes);
        } else {
            self.reserve_large(op_bytes, 1);
        }
        self.set_durable();
        self.chunk_messages += chunk.window.len();
        let slot = self.slot(stream);
        let kind = seq.map_or(KIND_CHUNK, |_| KIND_RELOCATED_CHUNK);
        let at = self.begin(kind, FLAG_PERSISTENT, 1);
        self.buf.resize(at + MESSAGE_HEADER, 0);
        self.buf[at + 17] = routing_key.len() as u8;
        set_window(&mut self.buf[at..], chunk.window.clone());
        self.buf[at + 24..].copy_from_slice(&chunk.time_ms.to_le_bytes());
        self.buf.extend_from_slice(&slot.to_le_bytes());
        if let Some(seq) = seq {
            self.buf.resize(pad8(self.buf.len()), 0);
            self.buf.extend_from_slice(&seq.to_le_bytes());
        } else {
            self.slots[usize::from(slot)].enqueues += chunk.window.len() as u32;
        }
        self.buf.extend_from_slice(routing_key);
        at
    }

    fn end_chunk(&mut self, at: usize, descriptor_at: usize, descriptor_bytes: usize) {
        let data_bytes = self.buf.len() - descriptor_at - descriptor_bytes;
        self.buf[at + 8..at + 12].copy_from_slice(&(data_bytes as u32).to_le_bytes());
        self.buf[at + 12..at + 16].copy_from_slice(&(descriptor_bytes as u32).to_le_bytes());
        self.end(at);
    }
}
