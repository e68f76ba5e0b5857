//! Examines and patches a journal that is not open. The caller must hold the directory's lock.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_bytes::Location;

use super::damage::{FILLER_BYTES_MAX, FILLER_GROUP, FILLER_KIND};
use super::reader::{SegmentReader, Unread};
use super::segment::{
    Identity, SEGMENT_HEADER_BYTES, Segment, encode_header, parse_segment_name, read_header,
    segment_path,
};
use crate::disk::{Disk, DiskFile};
use crate::record::{self, FLAG_CONTINUES, HEADER_BYTES, RawHeader};
use crate::{DamagedRange, JournalError, ReadError, Record, RecordKind, Verify};

mod resume;

pub use super::watermark::read_watermark;
pub use resume::Records;

/// The free space that a patched segment has after its last record, at least.
const SPARE_BYTES: u64 = 1 << 20;

/// A journal's state according to the checkpoints.
#[derive(Debug, Clone, Copy, Default)]
pub struct Covered {
    /// The journal's uuid, if there is a checkpoint.
    pub uuid: Option<[u8; 16]>,
    /// Replay starts here.
    pub from: Location,
    /// The highest location that a checkpoint covers. Everything below it was durable.
    pub end: Location,
}

/// The result of reading a whole journal.
pub struct Survey<'a> {
    /// The damaged ranges in order. A torn tail is not damage.
    pub damage: Vec<DamagedRange>,
    /// The segments that have a file.
    pub segments: BTreeSet<u32>,
    /// The bytes of all intact records.
    pub bytes: u64,
    /// The end of the journal, where a torn tail starts.
    pub end: Location,
    disk: &'a dyn Disk,
    dir: PathBuf,
    uuid: [u8; 16],
    covered: Covered,
    /// The last segment that has, or must have had, a record.
    last_used: u32,
}

/// Reads and verifies every segment in `dir`. Changes nothing.
///
/// # Errors
/// The directory cannot be listed, a segment has a newer format, or the process lacks a permission
/// or a resource.
pub fn survey<'a>(
    disk: &'a dyn Disk,
    dir: &Path,
    covered: Covered,
) -> Result<Survey<'a>, JournalError> {
    survey_from(disk, dir, covered, 0)
}

/// Like [`survey`], but reads only the segments that replay needs.
///
/// # Errors
/// As for [`survey`].
pub fn survey_replay<'a>(
    disk: &'a dyn Disk,
    dir: &Path,
    covered: Covered,
) -> Result<Survey<'a>, JournalError> {
    survey_from(disk, dir, covered, covered.from.segment())
}

fn survey_from<'a>(
    disk: &'a dyn Disk,
    dir: &Path,
    mut covered: Covered,
    first: u32,
) -> Result<Survey<'a>, JournalError> {
    let names = disk.list(dir).map_err(JournalError::io("list", dir))?;
    let segments: BTreeSet<u32> = names.iter().filter_map(|n| parse_segment_name(n)).collect();
    let (mut uuid, mut unsupported) = (None, None);
    for &id in &segments {
        let path = segment_path(dir, id);
        let file = disk.open(&path).map_err(JournalError::io("open", &path))?;
        match read_header(&*file, &path, id) {
            Ok(found) => uuid = uuid.or(Some(found.uuid)),
            Err(error @ JournalError::UnsupportedVersion { .. }) => unsupported = Some(error),
            Err(_) => {}
        }
    }
    if let (None, Some(error)) = (uuid, unsupported) {
        return Err(error);
    }
    let uuid = covered.uuid.or(uuid).unwrap_or_default();
    // The watermark file proves records durable, as a checkpoint does.
    let watermark = read_watermark(disk, dir, &uuid);
    covered.end = covered.end.max(watermark.unwrap_or_default());
    let newest = segments.last().copied().unwrap_or(0);
    let needed = covered.from.segment().max(1)..=newest.max(covered.end.segment());
    let ids: BTreeSet<u32> = segments.iter().copied().chain(needed).collect();
    let mut survey = Survey {
        damage: Vec::new(),
        segments,
        bytes: 0,
        end: Location::NONE,
        disk,
        dir: dir.to_path_buf(),
        uuid,
        covered,
        last_used: 0,
    };
    let (mut proven, mut bytes, mut ranges) = (covered.end, 0, Vec::new());
    for &id in ids.range(first..) {
        ranges.extend(survey.read(id, &mut |record| {
            proven = proven.max(record.header.durable);
            bytes += record::stored_bytes(record.payload.len()) as u64;
        })?);
    }
    (survey.bytes, survey.last_used) = (bytes, proven.segment());
    for (range, is_cut_off) in ranges {
        let is_header = range.start.offset() == 0;
        let is_tail = range.start >= proven && !is_header && !range.is_io_error;
        if is_tail && !is_cut_off {
            survey.end = survey.end.min(range.start);
        } else if is_header || range.start < survey.end {
            survey.damage.push(range);
        }
    }
    Ok(survey)
}

impl Survey<'_> {
    /// The journal's uuid.
    pub fn uuid(&self) -> [u8; 16] {
        self.uuid
    }

    fn segment(&self, id: u32) -> Arc<Segment> {
        let file = self.disk.open(&segment_path(&self.dir, id));
        let len = file.and_then(|file| file.len()).unwrap_or(0);
        Arc::new(Segment::new(&self.dir, id, len, &self.uuid))
    }

    /// Passes every intact record of a segment to `visit`, and returns the ranges between them.
    /// Each comes with whether the file was truncated at or within its first record.
    fn read(
        &self,
        id: u32,
        visit: &mut dyn FnMut(Record),
    ) -> Result<Vec<(DamagedRange, bool)>, JournalError> {
        let segment = self.segment(id);
        let failed = |error: ReadError| JournalError::Io {
            action: "read",
            path: segment.path.clone(),
            source: io::Error::other(error),
        };
        let limit = segment.file_bytes as usize;
        let mut reader = match SegmentReader::open(self.disk, Arc::clone(&segment), 0, limit) {
            Ok(reader) => reader,
            Err(Unread::Damaged(range)) => return Ok(vec![(range, false)]),
            Err(Unread::Transient(error)) => return Err(failed(error)),
        };
        let mut ranges = Vec::from_iter(reader.check_header().map(|range| (range, false)));
        let mut offset = SEGMENT_HEADER_BYTES;
        while offset != DamagedRange::TO_END {
            match reader.record(offset as usize, Verify::All) {
                Ok((parsed, payload)) => {
                    visit(Record {
                        header: parsed.header,
                        location: Location::new(id, offset),
                        payload,
                    });
                    if parsed.header.kind == RecordKind::Seal {
                        break;
                    }
                    offset = parsed.next as u32;
                }
                Err(Unread::Damaged(mut range)) => {
                    let start = offset as usize;
                    let is_cut_off = segment.is_cut_off(start, reader.is_too_long(start));
                    reader.find_end(&mut range).map_err(failed)?;
                    offset = range.end;
                    ranges.push((range, is_cut_off));
                }
                Err(Unread::Transient(error)) => return Err(failed(error)),
            }
        }
        Ok(ranges)
    }

    /// Passes the intact records of a segment to `visit`, in order.
    ///
    /// # Errors
    /// The process lacks a permission or a resource.
    pub fn records(&self, id: u32, visit: &mut dyn FnMut(Record)) -> Result<(), JournalError> {
        let mut visit = |record: Record| {
            if record.location < self.end && !record.header.kind.is_internal() {
                visit(record);
            }
        };
        self.read(id, &mut visit).map(drop)
    }

    /// Whether a range has records that replay needs, or keeps replay from reaching them.
    pub fn blocks_replay(&self, range: &DamagedRange) -> bool {
        let from = self.covered.from;
        let is_header = range.start.offset() == 0;
        Location::new(range.start.segment(), range.end) > from
            || is_header && range.start.segment() == from.segment()
    }

    /// Overwrites the ranges that block replay with filler records, so that the journal opens. The
    /// records that were there are lost. Running it again after a crash completes it.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn patch(&self) -> Result<(), JournalError> {
        let ranges = || self.damage.iter().filter(|r| self.blocks_replay(r));
        let filled = ranges().filter(|range| self.removes_end(range));
        let last = filled.fold(self.last_used, |id, range| id.max(range.start.segment()));
        for range in ranges() {
            let patched = self.patch_range(range, last);
            patched.map_err(JournalError::io("patch", &range.damage.path))?;
        }
        let synced = self.disk.sync_dir(&self.dir);
        synced.map_err(JournalError::io("sync", &self.dir))
    }

    /// Whether a range is the rest of a segment that may have had records.
    fn removes_end(&self, range: &DamagedRange) -> bool {
        range.end == DamagedRange::TO_END && range.start < self.end
    }

    /// `last` is the last segment that has a record after the patch. Earlier ones need a seal.
    fn patch_range(&self, range: &DamagedRange, last: u32) -> io::Result<()> {
        let (id, path) = (range.start.segment(), &range.damage.path);
        let file = match self.disk.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.disk.create(path)?,
            file => file?,
        };
        if range.start.offset() == 0 {
            let identity = Identity {
                uuid: self.uuid,
                unsynced: false,
            };
            file.write_all_at(&mut [IoSlice::new(&encode_header(&identity, id))], 0)?;
        }
        let start = range.start.offset().max(SEGMENT_HEADER_BYTES);
        let is_open_ended = range.end == DamagedRange::TO_END;
        let covered = [self.covered.from, self.covered.end].into_iter();
        let covered = covered.filter(|at| at.segment() == id && at.offset() < range.end);
        // A record must end where replay starts, and the journal must not end below a checkpoint.
        let mut stops: Vec<u32> = covered.map(Location::offset).collect();
        stops.extend((!is_open_ended).then_some(range.end));
        let mut offset = start as usize;
        for stop in stops.into_iter().map(|stop| stop as usize) {
            while offset + HEADER_BYTES <= stop {
                let len = match stop - offset - HEADER_BYTES {
                    rest if rest > 2 * FILLER_BYTES_MAX => FILLER_BYTES_MAX,
                    rest => rest,
                };
                self.write(&*file, id, offset, FILLER_KIND, len)?;
                offset += HEADER_BYTES + len;
            }
        }
        if is_open_ended {
            // Without a filler, replay would skip the intact records of a unit that ends here.
            if offset == start as usize && self.removes_end(range) {
                self.write(&*file, id, offset, FILLER_KIND, 0)?;
                offset += HEADER_BYTES;
            }
            let block = u64::from(SEGMENT_HEADER_BYTES);
            let len = (offset as u64 + SPARE_BYTES).max(file.len()?);
            file.set_len(len.next_multiple_of(block))?;
            if id < last {
                self.write(&*file, id, offset, RecordKind::Seal, 0)?;
            } else {
                file.write_all_at(&mut [IoSlice::new(&[0; 4096])], offset as u64)?;
            }
        }
        file.sync_data()
    }

    /// Writes a record whose payload is `len` zeros.
    fn write(
        &self,
        file: &dyn DiskFile,
        id: u32,
        offset: usize,
        kind: RecordKind,
        len: usize,
    ) -> io::Result<()> {
        let header = RawHeader {
            kind,
            // A filler completes a unit that precedes it, so replay keeps the unit's other records.
            flags: FLAG_CONTINUES * u8::from(kind == FILLER_KIND),
            group: FILLER_GROUP,
            index: 0,
            term: 0,
            len: len as u32,
            durable_offset: SEGMENT_HEADER_BYTES,
        };
        let (seed, payload) = (record::segment_seed(&self.uuid, id), vec![0; len]);
        let header = header.encode(seed, offset as u32, record::payload_crc(&payload, seed));
        let mut parts = [IoSlice::new(&header), IoSlice::new(&payload)];
        file.write_all_at(&mut parts, offset as u64)
    }
}
