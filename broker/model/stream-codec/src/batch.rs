//! Sub-entry batches: several messages under one publishing id, usually compressed.
//!
//! A batch declares its unpacked length. Unpacking refuses a length over the limit before it
//! starts, and stops within one block of the declared length. Memory grows with the output, never
//! with a length or a window that the input claims.

use std::io::{self, Read, Write};

use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use ruzstd::encoding::CompressionLevel;

use crate::field::Reader;

/// The three compression bits of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compression(pub(crate) u8);

impl Compression {
    pub const NONE: Self = Self(0);
    pub(crate) const GZIP: Self = Self(1);
    /// Snappy's framing format.
    pub(crate) const SNAPPY: Self = Self(2);
    /// LZ4's frame format.
    pub const LZ4: Self = Self(3);
    pub(crate) const ZSTD: Self = Self(4);
    pub const ALL: [Self; 5] = [Self::NONE, Self::GZIP, Self::SNAPPY, Self::LZ4, Self::ZSTD];
}

/// Why a batch cannot be packed or unpacked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("the batch exceeds the size limit")]
    TooLarge,
    #[error("the batch has an unknown compression type")]
    UnknownCompression,
    #[error("the compressed data of the batch is damaged")]
    Damaged,
    #[error("the batch does not contain the messages that its header declares")]
    WrongContents,
}

impl From<io::Error> for BatchError {
    fn from(_: io::Error) -> Self {
        BatchError::Damaged
    }
}

/// A sub-entry batch as it is on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubEntryBatch<'a> {
    pub compression: Compression,
    pub records: u16,
    /// The length of the messages, with four bytes more for each.
    pub unpacked_bytes: u32,
    pub data: &'a [u8],
}

/// The messages of an unpacked batch, whose lengths have been checked.
#[derive(Debug, Clone)]
pub struct Records<'a>(Reader<'a>);

impl Records<'_> {
    /// The length of the remaining messages, with four bytes more for each.
    pub fn bytes(&self) -> usize {
        self.0.0.len()
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        let length: u32 = self.0.read().ok()?;
        self.0.take(length as usize).ok()
    }
}

impl<'a> SubEntryBatch<'a> {
    /// Packs messages. The batch's data replaces the contents of `buffer`.
    pub fn pack(
        compression: Compression,
        messages: impl IntoIterator<Item = impl AsRef<[u8]>>,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Self, BatchError> {
        let (mut plain, mut records) = (Vec::new(), 0u16);
        for message in messages {
            let message = message.as_ref();
            plain.extend_from_slice(&(message.len() as u32).to_be_bytes());
            plain.extend_from_slice(message);
            records = records.checked_add(1).ok_or(BatchError::TooLarge)?;
        }
        let unpacked_bytes = plain.len().try_into().map_err(|_| BatchError::TooLarge)?;
        *buffer = compress(compression, plain)?;
        Ok(SubEntryBatch {
            compression,
            records,
            unpacked_bytes,
            data: buffer,
        })
    }

    /// Unpacks at most `limit` bytes. Compressed messages replace the contents of `buffer`.
    pub fn unpack(self, limit: usize, buffer: &'a mut Vec<u8>) -> Result<Records<'a>, BatchError> {
        let declared = self.unpacked_bytes as usize;
        let plain = match self.compression {
            _ if declared > limit => return Err(BatchError::TooLarge),
            Compression::NONE if self.data.len() > limit => return Err(BatchError::TooLarge),
            Compression::NONE => self.data,
            compression => {
                buffer.clear();
                decompress(compression, self.data, declared, buffer)?;
                buffer.as_slice()
            }
        };
        let records = Records(Reader(plain));
        let mut rest = records.clone();
        let count = usize::from(self.records);
        if count == 0 || rest.by_ref().take(count).count() < count || rest.0.finish().is_err() {
            return Err(BatchError::WrongContents);
        }
        Ok(records)
    }
}

fn compress(compression: Compression, plain: Vec<u8>) -> Result<Vec<u8>, BatchError> {
    let mut packed = Vec::new();
    match compression {
        Compression::NONE => return Ok(plain),
        Compression::GZIP => {
            let level = flate2::Compression::fast();
            flate2::bufread::GzEncoder::new(&plain[..], level).read_to_end(&mut packed)?;
        }
        Compression::SNAPPY => {
            snap::read::FrameEncoder::new(&plain[..]).read_to_end(&mut packed)?;
        }
        Compression::LZ4 => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(&mut packed);
            encoder.write_all(&plain)?;
            encoder.finish().map_err(|_| BatchError::Damaged)?;
        }
        Compression::ZSTD => {
            ruzstd::encoding::compress(&plain[..], &mut packed, CompressionLevel::Fastest)
        }
        _ => return Err(BatchError::UnknownCompression),
    }
    Ok(packed)
}

fn decompress(
    compression: Compression,
    data: &[u8],
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<(), BatchError> {
    let mut read = |decoder: &mut dyn Read| decoder.take(limit as u64 + 1).read_to_end(out);
    let length = match compression {
        Compression::GZIP => read(&mut flate2::bufread::MultiGzDecoder::new(data))?,
        Compression::SNAPPY => read(&mut snap::read::FrameDecoder::new(data))?,
        Compression::LZ4 => {
            return crate::lz4::decompress(data, limit, out).ok_or(BatchError::Damaged);
        }
        Compression::ZSTD => decompress_zstd(data, limit, out)?,
        _ => return Err(BatchError::UnknownCompression),
    };
    if length > limit {
        return Err(BatchError::WrongContents);
    }
    Ok(())
}

/// Decodes zstd frames until the output exceeds `limit`, and returns its length. The library's
/// streaming reader is not used, because it fills a frame's whole window before it returns a byte.
fn decompress_zstd(mut data: &[u8], limit: usize, out: &mut Vec<u8>) -> Result<usize, BatchError> {
    while !data.is_empty() && out.len() <= limit {
        // A decoder that is used again allocates the claimed window at once. A new one does not.
        let mut decoder = FrameDecoder::new();
        decoder.init(&mut data).map_err(|_| BatchError::Damaged)?;
        let bound = BlockDecodingStrategy::UptoBytes(limit - out.len() + 1);
        let finished = decoder.decode_blocks(&mut data, bound);
        if !finished.map_err(|_| BatchError::Damaged)? {
            return Err(BatchError::WrongContents);
        }
        decoder.collect_to_writer(&mut *out)?;
        let checksum = decoder.get_checksum_from_data();
        if checksum.is_some() && checksum != decoder.get_calculated_checksum() {
            return Err(BatchError::Damaged);
        }
    }
    Ok(out.len())
}
