//! The on-disk record format and its validation (`FORMAT.md` section 3).
//!
//! ```text
//!  0        4        8        12   13     14     16       20       24              32              40
//!  | head   | data   | len    |kind|flags | zero | group  | durable| index         | term          | payload, zeros to 8
//!  | CRC u32| CRC u32| u32    | u8 | u8   | u16  | u32    | u32    | u64           | u64           |
//! ```
//!
//! All integers are little-endian. Both checksums are CRC-32C, seeded with the journal's uuid and
//! the segment number. The header's seed also includes the record's offset. A record is therefore
//! invalid in another segment, at another offset, or as stale data in a recycled file. The header
//! has its own checksum, so that a walk can skip payloads and recovery can trust a header whose
//! payload is torn.
//!
//! Parsing has no side effects and never panics: any input yields a record or a [`Fault`].

use std::ops::Range;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};

/// The size of a record header.
pub const HEADER_BYTES: usize = 40;

/// Records start at multiples of this.
pub(crate) const ALIGN_BYTES: usize = 8;

/// The largest payload: 256 MiB.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 20;

const _: () = assert!(HEADER_BYTES.is_multiple_of(ALIGN_BYTES));
const _: () = assert!(PAYLOAD_BYTES_MAX + 2 * HEADER_BYTES + (1 << 16) < u32::MAX as usize);

/// Flag of a record: the next record belongs to the same unit (`Journal::append_unit`).
pub const FLAG_MORE: u8 = 1;
/// Flag of a record: it belongs to the same unit as the record before it.
pub const FLAG_CONTINUES: u8 = 2;
/// The flags that only the journal sets; the others are the caller's.
pub(crate) const FLAGS_RESERVED: u8 = FLAG_MORE | FLAG_CONTINUES;

/// The type of a record. An unknown kind in a file of a supported version is an error.
#[repr(u8)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RecordKind {
    /// Commands of a group.
    Entry = 1,
    /// A Raft vote.
    Vote = 2,
    /// Discards the group's entries after `index`.
    Truncate = 3,
    /// Entries of the group up to `index` are not needed any more.
    Purge = 4,
    /// A hint: entries of the group up to `index` are committed.
    Commit = 5,
    /// Live messages moved here from an older segment.
    Relocated = 6,
    /// A checkpoint of the group was made.
    Checkpoint = 7,
    /// The group was created.
    GroupCreated = 8,
    /// The group was deleted.
    GroupDropped = 9,
    /// Last record of a segment; written by the journal only.
    Seal = 14,
    /// The clean-shutdown mark, which carries only the durable watermark. Written by the journal
    /// only.
    Mark = 15,
}

impl RecordKind {
    /// The kind with this number, if there is one.
    pub const fn from_u8(value: u8) -> Option<RecordKind> {
        Some(match value {
            1 => RecordKind::Entry,
            2 => RecordKind::Vote,
            3 => RecordKind::Truncate,
            4 => RecordKind::Purge,
            5 => RecordKind::Commit,
            6 => RecordKind::Relocated,
            7 => RecordKind::Checkpoint,
            8 => RecordKind::GroupCreated,
            9 => RecordKind::GroupDropped,
            14 => RecordKind::Seal,
            15 => RecordKind::Mark,
            _ => return None,
        })
    }

    /// Whether only the journal writes this kind. Replay and walks skip such records.
    pub const fn is_internal(self) -> bool {
        matches!(self, RecordKind::Seal | RecordKind::Mark)
    }
}

/// A decoded record header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordHeader {
    /// The record's type.
    pub kind: RecordKind,
    /// Caller-defined flags, except for `FLAGS_RESERVED`.
    pub flags: u8,
    /// The group that owns the record.
    pub group: GroupId,
    /// The group's log index, or another value that the kind defines.
    pub index: u64,
    /// The group's term.
    pub term: u64,
    /// The payload's length in bytes.
    pub len: u32,
    /// The durable watermark when the record was written, or [`Location::ZERO`] until then.
    pub durable: Location,
}

/// A record with its location and payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The decoded header.
    pub header: RecordHeader,
    /// The start of the record.
    pub location: Location,
    /// A slice of a read buffer, or of the mapped segment during replay. An unwritten record shares
    /// the appender's bytes.
    pub payload: Bytes,
}

/// Why bytes are not a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The header is forty zero bytes or does not fit: nothing was written here.
    #[error("nothing is written here")]
    Empty,
    /// The header's checksum does not match.
    #[error("the header's checksum does not match")]
    Header,
    /// The header's checksum is valid, but format version 1 has no such kind.
    #[error("unknown record kind {0}")]
    Kind(u8),
    /// The header's checksum is valid, but a field is out of range or contradicts the location.
    #[error("the header does not match its location")]
    Fields,
    /// The payload would end after the segment does.
    #[error("the payload would end after the segment")]
    Length,
    /// The payload's checksum does not match.
    #[error("the payload's checksum does not match")]
    Payload,
    /// The padding to a multiple of 8 bytes is not zero.
    #[error("the padding is not zero")]
    Padding,
}

/// Bytes that a record with `payload_len` bytes of payload takes in a segment.
pub const fn stored_bytes(payload_len: usize) -> usize {
    (HEADER_BYTES + payload_len).next_multiple_of(ALIGN_BYTES)
}

/// The checksum seed of a segment.
pub(crate) fn segment_seed(journal: &[u8; 16], segment: u32) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(journal), &segment.to_le_bytes())
}

/// A header's on-disk fields, without the checksums.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RawHeader {
    pub kind: RecordKind,
    pub flags: u8,
    pub group: GroupId,
    pub index: u64,
    pub term: u64,
    pub len: u32,
    /// Offset in this segment up to which the journal was durable.
    pub durable_offset: u32,
}

impl RawHeader {
    /// Encodes the header for a record at `offset` whose payload has the checksum `payload_crc`.
    pub(crate) fn encode(&self, seed: u32, offset: u32, payload_crc: u32) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[4..8].copy_from_slice(&payload_crc.to_le_bytes());
        out[8..12].copy_from_slice(&self.len.to_le_bytes());
        out[12] = self.kind as u8;
        out[13] = self.flags;
        out[16..20].copy_from_slice(&self.group.to_le_bytes());
        out[20..24].copy_from_slice(&self.durable_offset.to_le_bytes());
        out[24..32].copy_from_slice(&self.index.to_le_bytes());
        out[32..40].copy_from_slice(&self.term.to_le_bytes());
        let crc = header_crc(&out, seed, offset);
        out[0..4].copy_from_slice(&crc.to_le_bytes());
        out
    }
}

/// Checksum of a payload in the segment with this seed.
#[inline]
pub(crate) fn payload_crc(payload: &[u8], seed: u32) -> u32 {
    if payload.is_empty() {
        seed
    } else {
        crc32c::crc32c_append(seed, payload)
    }
}

#[inline]
fn header_crc(header: &[u8; HEADER_BYTES], seed: u32, offset: u32) -> u32 {
    crc32c::crc32c_append(seed ^ offset, &header[4..])
}

/// A parsed header and the offsets that follow from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parsed {
    /// The decoded header.
    pub header: RecordHeader,
    /// Offset of the payload in the segment.
    pub payload_start: usize,
    /// Offset of the next record in the segment.
    pub next: usize,
}

/// Reads little-endian integers out of a header of fixed size.
macro_rules! field {
    ($header:expr, $at:expr, $kind:ty) => {{
        let mut bytes = [0; size_of::<$kind>()];
        bytes.copy_from_slice(&$header[$at..$at + size_of::<$kind>()]);
        <$kind>::from_le_bytes(bytes)
    }};
}

/// Parses and verifies the header at `offset`, without reading the payload. `bytes` must start at
/// the beginning of the segment file.
///
/// # Errors
/// [`Fault`] says why no record starts there.
#[inline]
pub(crate) fn parse_header(
    bytes: &[u8],
    segment: u32,
    offset: usize,
    seed: u32,
) -> Result<Parsed, Fault> {
    let header: &[u8; HEADER_BYTES] = bytes
        .get(offset..)
        .and_then(|rest| rest.first_chunk())
        .ok_or(Fault::Empty)?;
    parse_header_at(header, segment, offset, seed, bytes.len())
}

/// Parses and verifies a header that was read from `offset`. The record must end by `limit`.
#[inline]
pub(crate) fn parse_header_at(
    header: &[u8; HEADER_BYTES],
    segment: u32,
    offset: usize,
    seed: u32,
    limit: usize,
) -> Result<Parsed, Fault> {
    let place = u32::try_from(offset).map_err(|_| Fault::Empty)?;
    if field!(header, 0, u32) != header_crc(header, seed, place) {
        let empty = header.iter().all(|byte| *byte == 0);
        return Err(if empty { Fault::Empty } else { Fault::Header });
    }
    let kind = RecordKind::from_u8(header[12]).ok_or(Fault::Kind(header[12]))?;
    let len = field!(header, 8, u32);
    let durable = field!(header, 20, u32);
    if field!(header, 14, u16) != 0 || durable > place || len as usize > PAYLOAD_BYTES_MAX {
        return Err(Fault::Fields);
    }
    let next = offset + stored_bytes(len as usize);
    if next > limit {
        return Err(Fault::Length);
    }
    let header = RecordHeader {
        kind,
        flags: header[13],
        group: GroupId(field!(header, 16, u32)),
        index: field!(header, 24, u64),
        term: field!(header, 32, u64),
        len,
        durable: Location::new(segment, durable),
    };
    Ok(Parsed {
        header,
        payload_start: offset + HEADER_BYTES,
        next,
    })
}

/// Parses the record at `offset` and verifies both checksums.
///
/// # Errors
/// [`Fault`] says why no record starts there.
#[inline]
pub fn parse(bytes: &[u8], segment: u32, offset: usize, seed: u32) -> Result<Parsed, Fault> {
    let parsed = parse_header(bytes, segment, offset, seed)?;
    check_payload(bytes, offset, &parsed, seed)?;
    Ok(parsed)
}

/// Verifies the payload and padding of the record at `offset`, whose header is `parsed`.
#[inline]
pub(crate) fn check_payload(
    bytes: &[u8],
    offset: usize,
    parsed: &Parsed,
    seed: u32,
) -> Result<(), Fault> {
    let stored = bytes
        .get(parsed.payload_start..parsed.next)
        .ok_or(Fault::Length)?;
    let (payload, padding) = stored
        .split_at_checked(parsed.header.len as usize)
        .ok_or(Fault::Length)?;
    let crc = bytes
        .get(offset + 4..)
        .and_then(|rest| rest.first_chunk())
        .ok_or(Fault::Empty)?;
    if payload_crc(payload, seed) != u32::from_le_bytes(*crc) {
        return Err(Fault::Payload);
    }
    if padding.iter().any(|byte| *byte != 0) {
        return Err(Fault::Padding);
    }
    Ok(())
}

/// Finds the intact headers that start in `range`, by trying every aligned offset. Recovery uses
/// this to search past an invalid record. Payloads are not verified.
pub(crate) fn scan_headers(
    bytes: &[u8],
    segment: u32,
    range: Range<usize>,
    seed: u32,
) -> impl Iterator<Item = (usize, RecordHeader)> {
    let first = range.start.next_multiple_of(ALIGN_BYTES);
    (first..range.end)
        .step_by(ALIGN_BYTES)
        .filter_map(move |at| {
            if !may_be_header(bytes, at) {
                return None;
            }
            let parsed = parse_header(bytes, segment, at, seed).ok()?;
            Some((at, parsed.header))
        })
}

/// A cheap filter before the checksum. Most scanned bytes are zeros or stale data of a recycled
/// file.
#[inline]
pub(crate) fn may_be_header(bytes: &[u8], at: usize) -> bool {
    at + HEADER_BYTES <= bytes.len()
        && RecordKind::from_u8(bytes[at + 12]).is_some()
        && bytes[at + 14] == 0
        && bytes[at + 15] == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: u32 = 0x1234_5678;

    fn sample(payload: &[u8], offset: u32) -> Vec<u8> {
        let raw = RawHeader {
            kind: RecordKind::Entry,
            flags: 3,
            group: GroupId(7),
            index: 0x0102_0304_0506_0708,
            term: 9,
            len: payload.len() as u32,
            durable_offset: 8,
        };
        let mut bytes = vec![0; offset as usize];
        bytes.extend_from_slice(&raw.encode(SEED, offset, payload_crc(payload, SEED)));
        bytes.extend_from_slice(payload);
        bytes.resize(offset as usize + stored_bytes(payload.len()), 0);
        bytes
    }

    #[test]
    fn record_round_trips() {
        for len in [0, 1, 7, 8, 9, 100, 5000] {
            let payload: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let bytes = sample(&payload, 16);
            let parsed = parse(&bytes, 5, 16, SEED).unwrap();
            assert_eq!(parsed.header.index, 0x0102_0304_0506_0708);
            assert_eq!(parsed.header.durable, Location::new(5, 8));
            assert_eq!(&bytes[parsed.payload_start..][..len], payload);
            assert_eq!(parsed.next, bytes.len());
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let bytes = sample(b"the payload", 16);
        for bit in 16 * 8..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(parse(&damaged, 5, 16, SEED).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn record_is_invalid_in_another_segment_or_offset() {
        let bytes = sample(b"x", 16);
        assert_eq!(parse(&bytes, 5, 16, SEED + 1), Err(Fault::Header));
        let mut moved = vec![0; 8];
        moved.extend_from_slice(&bytes);
        assert_eq!(parse(&moved, 5, 24, SEED), Err(Fault::Header));
        assert_eq!(
            scan_headers(&bytes, 5, 0..bytes.len(), SEED)
                .map(|(at, _)| at)
                .collect::<Vec<_>>(),
            [16]
        );
        assert_eq!(scan_headers(&moved, 5, 0..moved.len(), SEED).count(), 0);
    }

    #[test]
    fn truncated_record_is_rejected() {
        let bytes = sample(b"a payload of some length", 16);
        for len in 0..bytes.len() {
            assert!(parse(&bytes[..len], 5, 16, SEED).is_err(), "cut at {len}");
        }
        assert_eq!(parse(&[0; 64], 5, 8, SEED), Err(Fault::Empty));
    }
}
