//! Entries, which are the contents of Publish frames and of chunks.

use crate::batch::{Compression, SubEntryBatch};
use crate::field::{Field, Malformed, Reader, put_fields, put_raw_string};
use crate::frame::{Header, end_frame};
use crate::numbers::Key;

/// Marks a sub-entry batch in the first byte of an entry.
const BATCH_BIT: u8 = 0x80;

/// One opaque message, or a sub-entry batch of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry<'a> {
    Message(&'a [u8]),
    Batch(SubEntryBatch<'a>),
}

impl<'a> Field<'a> for Entry<'a> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        if reader.0.first().is_none_or(|first| first & BATCH_BIT == 0) {
            return reader.read().map(Entry::Message);
        }
        Ok(Entry::Batch(SubEntryBatch {
            compression: Compression((reader.read::<u8>()? & !BATCH_BIT) >> 4),
            records: reader.read()?,
            unpacked_bytes: reader.read()?,
            data: reader.read()?,
        }))
    }

    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Entry::Message(message) => message.put(out),
            Entry::Batch(batch) => {
                let first = BATCH_BIT | (batch.compression.0 << 4);
                put_fields!(out, first, batch.records, batch.unpacked_bytes, batch.data);
            }
        }
    }
}

/// An entry with its publishing id and filter value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published<'a> {
    pub id: u64,
    pub filter: Option<&'a [u8]>,
    pub entry: Entry<'a>,
}

impl<'a> Published<'a> {
    /// A single message without a filter value.
    #[inline]
    pub fn message(id: u64, message: &'a [u8]) -> Self {
        Published {
            id,
            filter: None,
            entry: Entry::Message(message),
        }
    }

    #[inline]
    fn read(has_filters: bool, reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok(Published {
            id: reader.read()?,
            filter: if has_filters {
                reader.raw_string()?
            } else {
                None
            },
            entry: reader.read()?,
        })
    }
}

/// A Publish frame. Its lengths have been checked, so a broker stores nothing of a malformed frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Publish<'a> {
    pub publisher: u8,
    /// Whether the frame has version 2.
    pub(crate) has_filters: bool,
    entries: Reader<'a>,
}

impl<'a> Publish<'a> {
    pub(crate) fn read(has_filters: bool, reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        // RabbitMQ also ignores the count, and reads entries up to the end of the frame.
        let (publisher, _count) = reader.read::<(u8, u32)>()?;
        let entries = *reader;
        while !reader.0.is_empty() {
            Published::read(has_filters, reader)?;
        }
        Ok(Publish {
            publisher,
            has_filters,
            entries,
        })
    }

    /// Continues a parsed `frame` at [`Self::unread_bytes`], without checking its entries again.
    pub fn resume(frame: &'a [u8], unread_bytes: usize) -> Result<Self, Malformed> {
        let mut reader = Reader(frame);
        let has_filters = matches!(Header::read(&mut reader)?, Header::Command(_, 2));
        let publisher = reader.read()?;
        reader.take(reader.0.len().saturating_sub(unread_bytes))?;
        Ok(Publish {
            publisher,
            has_filters,
            entries: reader,
        })
    }

    /// The length of the remaining entries.
    pub fn unread_bytes(&self) -> usize {
        self.entries.0.len()
    }

    /// The first entry, and the frame without it.
    #[inline]
    pub fn split_first(mut self) -> Option<(Published<'a>, Self)> {
        Some((
            Published::read(self.has_filters, &mut self.entries).ok()?,
            self,
        ))
    }

    #[inline]
    pub fn entries(mut self) -> impl Iterator<Item = Published<'a>> {
        std::iter::from_fn(move || Published::read(self.has_filters, &mut self.entries).ok())
    }
}

/// Appends a Publish frame. It has version 2 and the filter values if `has_filters` is set.
pub fn put_publish<'a>(
    out: &mut Vec<u8>,
    publisher: u8,
    has_filters: bool,
    entries: impl IntoIterator<Item = Published<'a>>,
) {
    let start = Header::Command(Key::PUBLISH, 1 + u16::from(has_filters)).begin(out);
    let mut count = 0u32;
    put_fields!(out, publisher, count);
    let count_field = out.len() - size_of::<u32>()..out.len();
    for published in entries {
        published.id.put(out);
        if has_filters {
            put_raw_string(out, published.filter);
        }
        published.entry.put(out);
        count += 1;
    }
    out[count_field].copy_from_slice(&count.to_be_bytes());
    end_frame(out, start);
}
