//! Scans the records of one segment during recovery.
//!
//! The scan reads through the mapping in large steps. Each step is populated first, so that a disk
//! failure is an error with an offset. Pages are released once parsed, so that none stay resident.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::reader::{SegmentReader, Unread, means_damage};
use super::segment::{SEGMENT_HEADER_BYTES, Segment};
use super::walk::Verify;
use crate::disk::{Advice, Disk};
use crate::error::{JournalError, ReadError};
use crate::record::{self, Fault, Parsed, RecordKind};

/// The bytes that are loaded in one step, ahead of the parser.
const READ_AHEAD_BYTES: usize = 4 << 20;

/// The granularity of loading and releasing memory.
const PAGE_BYTES: usize = 4096;

/// Where the records of a segment end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    /// At the segment's seal.
    Sealed,
    /// At bytes that are not a valid record.
    Bad(Fault),
}

/// The result of scanning a segment.
#[derive(Debug)]
pub(super) struct Scan {
    pub stop: Stop,
    /// The end of the last valid record, which may be the seal. Any invalid bytes start here.
    pub end: usize,
    /// The highest durable offset in the segment's record headers.
    pub proven: usize,
    /// Whether the last record is a clean-shutdown mark.
    pub marked: bool,
    /// Whether the segment has any record.
    pub used: bool,
    /// The whole file.
    pub bytes: Bytes,
}

/// Passes each record and its offset to `visit`, up to the seal or the first invalid record.
///
/// Checkpoints cover the records below the offset `covered`. Damage among them is skipped, provided
/// that the journal provably reaches that offset.
pub(super) fn scan(
    segment: &Arc<Segment>,
    disk: &dyn Disk,
    covered: usize,
    mut visit: impl FnMut(usize, &Parsed, &Bytes) -> Result<(), JournalError>,
) -> Result<Scan, JournalError> {
    let start = SEGMENT_HEADER_BYTES as usize;
    let mut scan = Scan {
        stop: Stop::Sealed,
        end: start,
        proven: start,
        marked: false,
        used: false,
        bytes: whole(segment, disk)?,
    };
    let read = scan_on(segment, disk, &mut scan, &mut visit);
    let is_damaged = matches!(read, Err(JournalError::Unreadable { .. }))
        || matches!(scan.stop, Stop::Bad(Fault::Empty | Fault::Header))
        || matches!(scan.stop, Stop::Bad(Fault::Payload | Fault::Padding));
    if is_damaged
        && scan.end < covered
        && let Some(is_sealed) = skip_covered(segment, disk, scan.end, covered)
    {
        (scan.stop, scan.end, scan.proven) = (Stop::Sealed, covered, covered);
        (scan.used, scan.marked) = (true, false);
        if !is_sealed {
            scan_on(segment, disk, &mut scan, &mut visit)?;
        }
        return Ok(scan);
    }
    read.map(|()| scan)
}

/// Follows the intact headers from `offset` to `covered`, and returns whether the last record is
/// the seal. Returns `None` if no intact record ends or starts at `covered`.
fn skip_covered(
    segment: &Arc<Segment>,
    disk: &dyn Disk,
    mut offset: usize,
    covered: usize,
) -> Option<bool> {
    let limit = segment.file_bytes as usize;
    let mut reader = SegmentReader::open(disk, Arc::clone(segment), offset, limit).ok()?;
    let mut is_sealed = false;
    while offset < covered && !is_sealed {
        match reader.record(offset, Verify::All) {
            Ok((parsed, _)) => {
                (offset, is_sealed) = (parsed.next, parsed.header.kind == RecordKind::Seal);
            }
            Err(Unread::Damaged(mut range)) => {
                reader.find_end(&mut range).ok()?;
                offset = range.end as usize;
                segment.skipped_damage.get_or_init(|| range);
            }
            Err(Unread::Transient(_)) => return None,
        }
    }
    (offset == covered).then_some(is_sealed)
}

/// Continues a scan at `scan.end`.
fn scan_on(
    segment: &Segment,
    disk: &dyn Disk,
    scan: &mut Scan,
    visit: &mut impl FnMut(usize, &Parsed, &Bytes) -> Result<(), JournalError>,
) -> Result<(), JournalError> {
    let bytes = scan.bytes.clone();
    let mut window = Window {
        segment,
        disk,
        start: 0,
        end: scan.end,
    };
    loop {
        window.reach(scan.end + record::HEADER_BYTES, scan.end)?;
        let judged = record::parse_header(&bytes, segment.id, scan.end, segment.seed);
        if let Ok(parsed) = &judged {
            window.reach(parsed.next, scan.end)?;
        }
        let judged = judged.and_then(|parsed| {
            record::check_payload(&bytes, scan.end, &parsed, segment.seed)?;
            Ok(parsed)
        });
        let parsed = match judged {
            Ok(parsed) => parsed,
            Err(fault) => {
                scan.stop = Stop::Bad(fault);
                return Ok(());
            }
        };
        visit(scan.end, &parsed, &bytes)?;
        scan.used = true;
        scan.end = parsed.next;
        scan.proven = scan.proven.max(parsed.header.durable.offset() as usize);
        scan.marked = parsed.header.kind == RecordKind::Mark;
        if parsed.header.kind == RecordKind::Seal {
            return Ok(());
        }
    }
}

/// Returns the offset of the first intact header at or after `offset` whose durable offset exceeds
/// `durable_past`. With `None`, any intact header matches. An unreadable page proves nothing.
pub(super) fn find_proof(
    segment: &Segment,
    bytes: &Bytes,
    disk: &dyn Disk,
    offset: usize,
    durable_past: Option<usize>,
) -> Result<Option<usize>, JournalError> {
    for at in (offset..bytes.len()).step_by(READ_AHEAD_BYTES) {
        let end = bytes
            .len()
            .min(at + READ_AHEAD_BYTES + record::HEADER_BYTES);
        let mut headers = load(segment, disk, at..end)?.into_iter().flat_map(|part| {
            let starts = part.start..(part.end + 1).saturating_sub(record::HEADER_BYTES);
            record::scan_headers(bytes, segment.id, starts, segment.seed)
        });
        let proof = headers.find(|(_, header)| {
            durable_past.is_none_or(|past| header.durable.offset() as usize > past)
        });
        let _ = segment.advise(disk, 0..end, Advice::DontNeed);
        if let Some((place, _)) = proof {
            return Ok(Some(place));
        }
    }
    Ok(None)
}

/// Populates a range of the mapping, and returns its readable parts in order. An access to any other
/// part would raise SIGBUS.
pub(super) fn load(
    segment: &Segment,
    disk: &dyn Disk,
    range: Range<usize>,
) -> Result<Vec<Range<usize>>, JournalError> {
    let populate = |range: Range<usize>| segment.advise(disk, range, Advice::Populate);
    if populate(range.clone()).is_ok() {
        return Ok(vec![range]);
    }
    let file = disk
        .open(&segment.path)
        .map_err(JournalError::io("open", &segment.path))?;
    let (mut parts, mut buffer) = (Vec::<Range<usize>>::new(), [0; PAGE_BYTES]);
    for page in range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES) {
        let part = range.start.max(page * PAGE_BYTES)..range.end.min((page + 1) * PAGE_BYTES);
        match (populate(part.clone()), parts.last_mut()) {
            (Ok(()), Some(last)) if last.end == part.start => last.end = part.end,
            (Ok(()), _) => parts.push(part),
            (Err(source), _) => {
                // Only a read tells a bad sector from a lack of memory.
                let read = file.read_exact_at(&mut buffer[..part.len()], part.start as u64);
                if !read.is_err_and(|error| means_damage(&error)) {
                    return Err(unreadable(segment, part.start, source));
                }
            }
        }
    }
    Ok(parts)
}

fn unreadable(segment: &Segment, offset: usize, source: std::io::Error) -> JournalError {
    JournalError::Unreadable {
        path: segment.path.clone(),
        offset: offset as u64,
        source,
    }
}

/// Maps the whole file. Only for recovery, when there are no concurrent writes.
pub(super) fn whole(segment: &Segment, disk: &dyn Disk) -> Result<Bytes, JournalError> {
    segment
        .slice(disk, 0..segment.file_bytes as usize)
        .map_err(|error| match error {
            ReadError::Io { path, source } => JournalError::Io {
                action: "map",
                path,
                source,
            },
            ReadError::Damaged(damage) => JournalError::Damaged(damage),
            other => JournalError::Damaged(segment.damage(0, other.to_string())),
        })
}

/// The part of a segment that is in memory for a scan.
struct Window<'a> {
    segment: &'a Segment,
    disk: &'a dyn Disk,
    start: usize,
    end: usize,
}

impl Window<'_> {
    /// Loads the bytes below `offset`, and releases those below `keep`.
    #[inline]
    fn reach(&mut self, offset: usize, keep: usize) -> Result<(), JournalError> {
        if offset <= self.end {
            Ok(())
        } else {
            self.advance(offset, keep)
        }
    }

    fn advance(&mut self, offset: usize, keep: usize) -> Result<(), JournalError> {
        let file_bytes = self.segment.file_bytes as usize;
        let from = self.end;
        let mut to = offset.max(from + READ_AHEAD_BYTES).min(file_bytes);
        if from < to {
            // A bad page among those that are only read ahead may lie behind the last record.
            let parts = load(self.segment, self.disk, from..to)?;
            to = parts
                .first()
                .filter(|it| it.start == from)
                .map_or(from, |it| it.end);
            if to < offset.min(file_bytes) {
                return Err(unreadable(self.segment, to, rustix::io::Errno::IO.into()));
            }
        }
        self.release(keep / PAGE_BYTES * PAGE_BYTES);
        self.end = offset.max(to);
        Ok(())
    }

    fn release(&mut self, end: usize) {
        let _ = self
            .segment
            .advise(self.disk, self.start..end, Advice::DontNeed);
        self.start = end;
    }
}

impl Drop for Window<'_> {
    fn drop(&mut self) {
        self.release(self.end);
    }
}
