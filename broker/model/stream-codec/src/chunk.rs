//! Chunks: the messages of one Deliver frame, which have consecutive offsets.
//!
//! ```text
//! 0x50, type u8, entries u16, records u32, timestamp i64, epoch u64, first offset u64,
//! CRC-32 of the entries u32, data length u32, trailer length u32, Bloom size u8, 3 reserved
//! ```
//!
//! RabbitMQ sends the lengths of its trailer and Bloom filter, but not their bytes.

use bytes::BufMut;

use crate::batch::BatchError;
use crate::entry::Entry;
use crate::field::{Field, Malformed, Reader};
use crate::frame::{Header, end_frame, set_size};
use crate::numbers::Key;

pub const CHUNK_HEADER_BYTES: usize = 48;
const MAGIC: u8 = 0x50;
/// The type of a chunk with messages. RabbitMQ's other types hold stored offsets.
const USER_CHUNK: u8 = 0;

/// A chunk as it is on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk<'a> {
    pub kind: u8,
    pub entries: u16,
    /// The number of messages, including those in batches.
    pub records: u32,
    pub timestamp_ms: i64,
    pub epoch: u64,
    pub first_offset: u64,
    pub crc: u32,
    pub data: &'a [u8],
}

impl Chunk<'_> {
    pub fn crc_matches(&self) -> bool {
        crc32fast::hash(self.data) == self.crc
    }

    /// Calls `visit` with each message and its offset. A batch may unpack to `batch_limit` bytes.
    pub fn for_each_message(
        &self,
        batch_limit: usize,
        mut visit: impl FnMut(u64, &[u8]),
    ) -> Result<(), BatchError> {
        if self.kind != USER_CHUNK {
            return Ok(());
        }
        let (mut reader, mut buffer) = (Reader(self.data), Vec::new());
        let mut offset = self.first_offset;
        let mut visit_next = |message: &[u8]| {
            visit(offset, message);
            offset = offset.wrapping_add(1);
        };
        for _ in 0..self.entries {
            match reader.read().map_err(|_| BatchError::WrongContents)? {
                Entry::Message(message) => visit_next(message),
                Entry::Batch(batch) => batch
                    .unpack(batch_limit, &mut buffer)?
                    .for_each(&mut visit_next),
            }
        }
        Ok(())
    }

    fn header(&self, data_bytes: usize) -> [u8; CHUNK_HEADER_BYTES] {
        let mut header = [0; CHUNK_HEADER_BYTES];
        let mut out = &mut header[..];
        out.put_slice(&[MAGIC, self.kind]);
        out.put_u16(self.entries);
        out.put_u32(self.records);
        out.put_i64(self.timestamp_ms);
        out.put_u64(self.epoch);
        out.put_u64(self.first_offset);
        out.put_u32(self.crc);
        out.put_u32(data_bytes as u32);
        header
    }
}

impl<'a> Field<'a> for Chunk<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let mut header = Reader(reader.take(CHUNK_HEADER_BYTES)?);
        if header.read::<u8>()? != MAGIC {
            return Err(Malformed("a chunk has an unknown format"));
        }
        Ok(Chunk {
            kind: header.read()?,
            entries: header.read()?,
            records: header.read()?,
            timestamp_ms: header.read()?,
            epoch: header.read()?,
            first_offset: header.read()?,
            crc: header.read()?,
            data: reader.take(header.read::<u32>()? as usize)?,
        })
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.header(self.data.len()));
        out.extend_from_slice(self.data);
    }
}

/// Appends a Deliver frame up to its chunk, and returns the frame's start.
fn begin_deliver(out: &mut Vec<u8>, subscription: u8, committed: Option<u64>) -> usize {
    let version = 1 + u16::from(committed.is_some());
    let frame_start = Header::Command(Key::DELIVER, version).begin(out);
    out.put_u8(subscription);
    if let Some(committed) = committed {
        out.put_u64(committed);
    }
    frame_start
}

/// Appends the start of a Deliver frame whose chunk of `chunk_bytes` is already encoded.
pub fn put_deliver_head(
    out: &mut Vec<u8>,
    subscription: u8,
    committed: Option<u64>,
    chunk_bytes: usize,
) {
    let frame_start = begin_deliver(out, subscription, committed);
    let end = out.len() + chunk_bytes;
    set_size(out, frame_start, end);
}

/// Builds a Deliver frame in place, at the end of a buffer. Nothing else may change the buffer
/// between `begin` and `finish`.
#[derive(Debug)]
pub struct ChunkWriter {
    frame_start: usize,
    data_start: usize,
    last_entry_start: usize,
    first_offset: u64,
    messages: u16,
}

impl ChunkWriter {
    /// Starts the frame. It has version 2 if `committed` is given.
    pub fn begin(
        out: &mut Vec<u8>,
        subscription: u8,
        committed: Option<u64>,
        first_offset: u64,
    ) -> ChunkWriter {
        let frame_start = begin_deliver(out, subscription, committed);
        out.put_bytes(0, CHUNK_HEADER_BYTES);
        ChunkWriter {
            frame_start,
            data_start: out.len(),
            last_entry_start: out.len(),
            first_offset,
            messages: 0,
        }
    }

    /// The position of the chunk's header in the buffer.
    pub fn chunk_start(&self) -> usize {
        self.data_start - CHUNK_HEADER_BYTES
    }

    /// The offsets of the messages so far.
    pub fn offsets(&self) -> std::ops::Range<u64> {
        self.first_offset..self.first_offset + u64::from(self.messages)
    }

    /// Whether the message at `offset` can be the chunk's next one.
    #[inline]
    pub fn continues_at(&self, offset: u64) -> bool {
        self.messages < u16::MAX && offset == self.first_offset + u64::from(self.messages)
    }

    /// Adds the message that `write` appends to the buffer.
    #[inline]
    pub fn push(&mut self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let start = out.len();
        out.extend_from_slice(&[0; 4]);
        write(out);
        // An entry's length has the same form as a frame's size.
        end_frame(out, start);
        self.last_entry_start = start;
        self.messages += 1;
    }

    /// Fills in the chunk's header and the frame's size.
    pub fn finish(self, out: &mut [u8], timestamp_ms: i64) {
        self.finish_before(out, timestamp_ms, &[]);
    }

    /// Like [`Self::finish`], if the caller sends `tail` after the buffer as the end of the last
    /// message. A large body is then not copied.
    pub fn finish_before(self, out: &mut [u8], timestamp_ms: i64, tail: &[&[u8]]) {
        let end = out.len() + tail.iter().map(|part| part.len()).sum::<usize>();
        set_size(out, self.frame_start, end);
        if self.messages > 0 {
            set_size(out, self.last_entry_start, end);
        }
        let data = &out[self.data_start..];
        let mut crc = crc32fast::Hasher::new();
        crc.update(data);
        tail.iter().for_each(|part| crc.update(part));
        let chunk = Chunk {
            kind: USER_CHUNK,
            entries: self.messages,
            records: self.messages.into(),
            timestamp_ms,
            // An epoch orders the copies of a chunk that RabbitMQ may truncate. Leveret never
            // replaces a committed message, so a stream stays in its first epoch.
            epoch: 1,
            first_offset: self.first_offset,
            crc: crc.finalize(),
            data,
        };
        let header = chunk.header(end - self.data_start);
        out[self.data_start - CHUNK_HEADER_BYTES..self.data_start].copy_from_slice(&header);
    }
}
