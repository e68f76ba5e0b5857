//! Stored chunks: published entries as readers get them, and a *descriptor* with all else that the
//! broker keeps. Numbers are big-endian, as in the entries.
//!
//! ```text
//! descriptor := records u16, entries u16, CRC-32 of the entries u32, unpacked bytes u32,
//!               values u8, values × filter value, entries × u8 if there are several values
//! ```
//!
//! A filter value is a string of the protocol, or null. Each `u8` is the index of an entry's value.
//! The messages of an uncompressed batch are stored as simple entries, which every client can read.

use crate::batch::{BatchError, Compression};
use crate::entry::{Entry, Published};
use crate::field::{Field, Reader, put_fields, put_raw_string};

/// A chunk with several entries has at most this many bytes of them and their filter values.
pub const CHUNK_BYTES_MAX: usize = 120 << 10;
/// Limits on a chunk with several entries, which bound the work of unpacking it.
const UNPACKED_BYTES_MAX: usize = 1 << 20;
const RECORDS_MAX: usize = 4096;
/// Limit on a chunk's distinct filter values, which are searched linearly.
const VALUES_MAX: usize = 64;
/// The position of the CRC in a descriptor, and the size of its fields before the values.
const CRC_AT: usize = 4;
const FIXED_BYTES: usize = 13;

impl Entry<'_> {
    /// The number of its messages.
    #[inline]
    pub fn records(&self) -> u16 {
        match self {
            Entry::Message(_) => 1,
            Entry::Batch(batch) => batch.records,
        }
    }

    /// The average size of its unpacked messages.
    #[inline]
    pub fn message_bytes(&self) -> usize {
        match self {
            Entry::Message(message) => message.len(),
            Entry::Batch(batch) => (batch.unpacked_bytes as usize
                / usize::from(batch.records.max(1)))
            .saturating_sub(4),
        }
    }

    /// The bytes of an uncompressed batch, which are simple entries.
    #[inline]
    fn simple_entries(&self) -> Option<&[u8]> {
        match self {
            Entry::Batch(batch) if batch.compression == Compression::NONE => Some(batch.data),
            _ => None,
        }
    }

    #[inline]
    fn encoded_bytes(&self) -> usize {
        match self {
            Entry::Message(message) => 4 + message.len(),
            Entry::Batch(batch) => 11 + batch.data.len(),
        }
    }
}

impl Published<'_> {
    /// The size of its unpacked messages, each with its length and its filter value.
    #[inline]
    pub fn unpacked_bytes(&self) -> usize {
        let filter_bytes = self.filter.map_or(0, <[u8]>::len);
        match self.entry {
            Entry::Message(message) => 4 + message.len() + filter_bytes,
            Entry::Batch(batch) => {
                batch.unpacked_bytes as usize + usize::from(batch.records) * filter_bytes
            }
        }
    }
}

/// The entries of a Publish frame that are stored together. The caller has checked each batch.
#[derive(Debug, Default)]
pub struct NewChunk<'a> {
    entries: Vec<Published<'a>>,
    values: Vec<Option<&'a [u8]>>,
    /// One for each stored entry.
    value_indexes: Vec<u8>,
    records: usize,
    /// The size of the entries and the filter values.
    bytes: usize,
    unpacked_bytes: usize,
}

impl<'a> NewChunk<'a> {
    pub fn entries(&self) -> &[Published<'a>] {
        &self.entries
    }

    /// The number of messages.
    pub fn records(&self) -> u16 {
        self.records as u16
    }

    /// An upper bound on the size of the descriptor and the entries.
    pub fn stored_bytes(&self) -> usize {
        FIXED_BYTES + 2 * self.values.len() + self.value_indexes.len() + self.bytes
    }

    /// Whether there is space for `next`. An empty chunk takes any entry.
    #[inline]
    pub fn takes(&self, next: &Published<'_>) -> bool {
        self.entries.is_empty()
            || self.bytes + next.entry.encoded_bytes() <= CHUNK_BYTES_MAX
                && self.unpacked_bytes + next.unpacked_bytes() <= UNPACKED_BYTES_MAX
                && self.records + usize::from(next.entry.records()) <= RECORDS_MAX
                && self.values.len() < VALUES_MAX
    }

    /// Adds an entry that the chunk [takes](NewChunk::takes).
    #[inline]
    pub fn push(&mut self, next: Published<'a>) {
        let known = self.values.iter().position(|value| *value == next.filter);
        let index = known.unwrap_or_else(|| {
            self.bytes += next.filter.map_or(0, <[u8]>::len);
            self.values.push(next.filter);
            self.values.len() - 1
        });
        let simple_entries = next.entry.simple_entries().map(|_| next.entry.records());
        let indexes = std::iter::repeat_n(index as u8, simple_entries.unwrap_or(1).into());
        self.value_indexes.extend(indexes);
        self.records += usize::from(next.entry.records());
        self.bytes += next.entry.encoded_bytes();
        self.unpacked_bytes += next.unpacked_bytes();
        self.entries.push(next);
    }

    /// Removes all entries, and keeps the buffers.
    pub fn clear(&mut self) {
        self.entries.clear();
        self.values.clear();
        self.value_indexes.clear();
        (self.records, self.bytes, self.unpacked_bytes) = (0, 0, 0);
    }

    /// Appends the descriptor and the entries, and returns the size of the descriptor.
    pub fn encode(&self, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        let unpacked_bytes = u32::try_from(self.unpacked_bytes).unwrap_or(u32::MAX);
        put_fields!(out, self.records(), self.value_indexes.len() as u16, 0u32);
        put_fields!(out, unpacked_bytes, self.values.len() as u8);
        for value in &self.values {
            put_raw_string(out, *value);
        }
        if self.values.len() > 1 {
            out.extend_from_slice(&self.value_indexes);
        }
        let data_start = out.len();
        for published in &self.entries {
            match published.entry.simple_entries() {
                Some(entries) => out.extend_from_slice(entries),
                None => published.entry.put(out),
            }
        }
        let crc = crc32fast::hash(&out[data_start..]);
        out[start + CRC_AT..][..4].copy_from_slice(&crc.to_be_bytes());
        data_start - start
    }
}

/// A stored chunk whose descriptor is well-formed.
#[derive(Debug, Clone, Copy)]
pub struct StoredChunk<'a> {
    /// The number of messages, including those in batches.
    pub records: u16,
    pub entries: u16,
    pub crc: u32,
    /// The sum of [`Published::unpacked_bytes`].
    pub unpacked_bytes: u32,
    /// The entries.
    pub data: &'a [u8],
    values: Reader<'a>,
    value_indexes: &'a [u8],
}

impl<'a> StoredChunk<'a> {
    #[inline]
    pub fn parse(descriptor: &'a [u8], data: &'a [u8]) -> Option<StoredChunk<'a>> {
        let mut reader = Reader(descriptor);
        let (records, entries) = reader.read::<(u16, u16)>().ok()?;
        let (crc, unpacked_bytes) = reader.read::<(u32, u32)>().ok()?;
        let value_count: u8 = reader.read().ok()?;
        let values = reader.0;
        for _ in 0..value_count {
            reader.raw_string().ok()?;
        }
        let index_count = if value_count > 1 { entries } else { 0 };
        let is_valid = value_count > 0
            && (1..=records).contains(&entries)
            && reader.0.len() == usize::from(index_count);
        is_valid.then(|| StoredChunk {
            records,
            entries,
            crc,
            unpacked_bytes,
            data,
            values: Reader(&values[..values.len() - reader.0.len()]),
            value_indexes: reader.0,
        })
    }

    pub fn crc_matches(&self) -> bool {
        crc32fast::hash(self.data) == self.crc
    }

    /// Whether an entry is a compressed batch.
    #[inline]
    pub fn has_batch(&self) -> bool {
        let mut reader = Reader(self.data);
        // A batch of one message does not show in the counts.
        self.entries != self.records
            || (0..self.entries).any(|_| matches!(reader.read(), Ok(Entry::Batch(_))))
    }

    /// The distinct filter values of the entries.
    #[inline]
    pub fn filter_values(&self) -> impl Iterator<Item = Option<&'a [u8]>> + use<'a> {
        let mut values = self.values;
        std::iter::from_fn(move || values.raw_string().ok())
    }

    /// Calls `visit` with each message and its filter value. It stops at the numbers of messages and
    /// of unpacked bytes that the descriptor states.
    pub fn for_each_message(
        &self,
        mut visit: impl FnMut(&[u8], Option<&[u8]>),
    ) -> Result<(), BatchError> {
        let values = Vec::from_iter(self.filter_values());
        let (mut reader, mut buffer) = (Reader(self.data), Vec::new());
        let (mut records_left, mut bytes_left) = (self.records, self.unpacked_bytes as usize);
        for index in 0..usize::from(self.entries) {
            let value_index = self.value_indexes.get(index).copied().unwrap_or(0);
            let (Ok(entry), Some(&filter)) = (reader.read(), values.get(usize::from(value_index)))
            else {
                return Err(BatchError::WrongContents);
            };
            let published = Published {
                id: 0,
                filter,
                entry,
            };
            let limit = bytes_left;
            (records_left, bytes_left) = records_left
                .checked_sub(entry.records())
                .zip(bytes_left.checked_sub(published.unpacked_bytes()))
                .ok_or(BatchError::WrongContents)?;
            match entry {
                Entry::Message(message) => visit(message, filter),
                Entry::Batch(batch) => batch
                    .unpack(limit, &mut buffer)?
                    .for_each(|message| visit(message, filter)),
            }
        }
        if records_left > 0 || !reader.0.is_empty() {
            return Err(BatchError::WrongContents);
        }
        Ok(())
    }
}
