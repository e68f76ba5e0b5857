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
use crate::stored::StoredChunk;

pub const CHUNK_HEADER_BYTES: usize = 48;
const MAGIC: u8 = 0x50;
/// The type of a chunk with messages. RabbitMQ's other types hold stored offsets.
const USER_CHUNK: u8 = 0;
/// Hashing fewer bytes costs less than combining their known checksum.
const COMBINED_BYTES_MIN: usize = 4 << 10;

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

/// Builds a Deliver frame in place, at the end of a buffer. Nothing else may change the buffer
/// between `begin` and `finish`.
#[derive(Debug)]
pub struct ChunkWriter {
    frame_start: usize,
    data_start: usize,
    last_entry_start: usize,
    first_offset: u64,
    entries: u16,
    records: u32,
    /// The checksum of the entries up to the position `hashed_end` of the buffer.
    crc: crc32fast::Hasher,
    hashed_end: usize,
    /// The bytes of entries that the caller sends between those of the buffer.
    outside_bytes: usize,
}

impl ChunkWriter {
    /// Starts the frame. It has version 2 if `committed` is given.
    pub fn begin(
        out: &mut Vec<u8>,
        subscription: u8,
        committed: Option<u64>,
        first_offset: u64,
    ) -> ChunkWriter {
        let version = 1 + u16::from(committed.is_some());
        let frame_start = Header::Command(Key::DELIVER, version).begin(out);
        out.put_u8(subscription);
        if let Some(committed) = committed {
            out.put_u64(committed);
        }
        out.put_bytes(0, CHUNK_HEADER_BYTES);
        ChunkWriter {
            frame_start,
            data_start: out.len(),
            last_entry_start: out.len(),
            first_offset,
            entries: 0,
            records: 0,
            crc: crc32fast::Hasher::new(),
            hashed_end: out.len(),
            outside_bytes: 0,
        }
    }

    /// The size of the frame so far.
    #[inline]
    pub fn bytes(&self, out: &[u8]) -> usize {
        out.len() - self.frame_start + self.outside_bytes
    }

    /// Whether this many entries, whose first message is at `offset`, can be the next ones.
    #[inline]
    pub fn continues_at(&self, offset: u64, entries: u16) -> bool {
        entries <= u16::MAX - self.entries && offset == self.first_offset + u64::from(self.records)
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
        self.entries += 1;
        self.records += 1;
    }

    /// Adds the entries of a stored chunk. Unless they are `is_copied` to the buffer, the caller
    /// sends them at its current end.
    pub fn push_stored(&mut self, out: &mut Vec<u8>, chunk: &StoredChunk<'_>, is_copied: bool) {
        let (start, bytes) = (out.len(), chunk.data.len());
        if is_copied {
            out.extend_from_slice(chunk.data);
        } else {
            self.outside_bytes += bytes;
        }
        let known = crc32fast::Hasher::new_with_initial_len(chunk.crc, bytes as u64);
        if self.entries == 0 {
            (self.crc, self.hashed_end) = (known, out.len());
        } else if !is_copied || bytes >= COMBINED_BYTES_MIN {
            self.crc.update(&out[self.hashed_end..start]);
            self.crc.combine(&known);
            self.hashed_end = out.len();
        }
        self.entries += chunk.entries;
        self.records += u32::from(chunk.records);
    }

    /// Fills in the chunk's header and the frame's size.
    pub fn finish(self, out: &mut [u8], timestamp_ms: i64) {
        self.finish_before(out, timestamp_ms, &[]);
    }

    /// Like [`Self::finish`], if the caller sends `tail` after the buffer as the end of the message
    /// that it has pushed last. A large body is then not copied.
    pub fn finish_before(mut self, out: &mut [u8], timestamp_ms: i64, tail: &[&[u8]]) {
        let end = out.len() + tail.iter().map(|part| part.len()).sum::<usize>();
        set_size(out, self.frame_start, end + self.outside_bytes);
        if end > out.len() {
            set_size(out, self.last_entry_start, end);
        }
        self.crc.update(&out[self.hashed_end..]);
        tail.iter().for_each(|part| self.crc.update(part));
        let chunk = Chunk {
            kind: USER_CHUNK,
            entries: self.entries,
            records: self.records,
            timestamp_ms,
            // An epoch orders the copies of a chunk that RabbitMQ may truncate. Leveret never
            // replaces a committed message, so a stream stays in its first epoch.
            epoch: 1,
            first_offset: self.first_offset,
            crc: self.crc.finalize(),
            data: &[],
        };
        let header = chunk.header(end + self.outside_bytes - self.data_start);
        out[self.data_start - CHUNK_HEADER_BYTES..self.data_start].copy_from_slice(&header);
    }
}
