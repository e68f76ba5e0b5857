//! Reads the records of one segment with `pread`.
//!
//! A record is copied into memory before it is verified. Later damage to the file therefore cannot
//! change bytes that a caller holds, and an I/O error is an error instead of a signal.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::Location;
use rustix::io::Errno;

use super::buffers::ReadBuffer;
use super::segment::Segment;
use super::walk::Verify;
use crate::DamagedRange;
use crate::disk::{Disk, DiskFile};
use crate::error::ReadError;
use crate::record::{self, ALIGN_BYTES, HEADER_BYTES, Parsed, RecordHeader};

/// The size of the first read. Each further read is twice as large.
const CHUNK_BYTES_MIN: usize = 4 << 10;
/// The largest read, unless one record is larger.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The unit in which a disk fails.
const BLOCK_BYTES: usize = 4096;

/// Why no record was read.
pub(crate) enum Unread {
    /// The process lacks a resource or a permission. The data may be intact.
    Transient(ReadError),
    /// The stored bytes are wrong or gone.
    Damaged(DamagedRange),
}

impl From<Unread> for ReadError {
    fn from(unread: Unread) -> ReadError {
        match unread {
            Unread::Transient(error) => error,
            Unread::Damaged(range) => ReadError::Damaged(range.damage),
        }
    }
}

/// Whether an error says that stored bytes are gone. The last two are the checksum and corruption
/// errors of ext4 and XFS.
pub(super) fn means_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{NotFound, UnexpectedEof};
    let lost = [
        Errno::IO,
        Errno::NODATA,
        Errno::BADMSG,
        crate::disk::CORRUPT_FILE_SYSTEM,
    ];
    matches!(error.kind(), NotFound | UnexpectedEof)
        || Errno::from_io_error(error).is_some_and(|errno| lost.contains(&errno))
}

/// How a reader uses the page cache.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Access {
    /// The kernel does not read ahead.
    pub is_exact: bool,
    /// A read fails with `WouldBlock` instead of waiting for the disk.
    pub is_cached_only: bool,
}

/// An open segment and a window of its bytes.
pub(crate) struct SegmentReader {
    pub segment: Arc<Segment>,
    /// The end of the bytes that may be read.
    pub limit: usize,
    file: Arc<dyn DiskFile>,
    window: Bytes,
    window_start: usize,
    chunk_bytes: usize,
    is_cached_only: bool,
}

impl SegmentReader {
    /// Opens a segment. A failure is reported as damage from `offset` on.
    pub(crate) fn open(
        disk: &dyn Disk,
        segment: Arc<Segment>,
        offset: usize,
        limit: usize,
    ) -> Result<SegmentReader, Unread> {
        let file = disk.open(&segment.path);
        let file = file.map_err(|error| failed(&segment, offset, error))?;
        Ok(SegmentReader {
            segment,
            limit,
            file,
            window: Bytes::new(),
            window_start: 0,
            chunk_bytes: CHUNK_BYTES_MIN,
            is_cached_only: false,
        })
    }

    /// Applies `access` to all further reads.
    pub(crate) fn with_access(mut self, access: Access) -> SegmentReader {
        if access.is_exact {
            self.file.disable_read_ahead();
        }
        self.is_cached_only = access.is_cached_only;
        self
    }

    fn read(&self, buffer: &mut [u8], offset: usize) -> io::Result<()> {
        if self.is_cached_only {
            self.file.read_cached_at(buffer, offset as u64)
        } else {
            self.file.read_exact_at(buffer, offset as u64)
        }
    }

    /// Moves the window over `len` bytes at `offset`, and returns their position in it.
    #[inline]
    fn reach(&mut self, offset: usize, len: usize) -> io::Result<usize> {
        match offset.checked_sub(self.window_start) {
            Some(at) if at + len <= self.window.len() => Ok(at),
            _ => self.load(offset, len).map(|()| 0),
        }
    }

    fn load(&mut self, offset: usize, len: usize) -> io::Result<()> {
        // One more header saves a small read after each large record.
        let ahead = self.chunk_bytes.max(len + HEADER_BYTES);
        let mut buffer = ReadBuffer::new(ahead.min(self.limit.saturating_sub(offset)).max(len));
        self.chunk_bytes = (self.chunk_bytes * 2).min(CHUNK_BYTES_MAX);
        if self.read(buffer.bytes_mut(), offset).is_err() {
            // The fault may lie in the bytes that were only read ahead.
            self.chunk_bytes = CHUNK_BYTES_MIN;
            buffer.truncate(len);
            self.read(buffer.bytes_mut(), offset)?;
        }
        (self.window, self.window_start) = (buffer.freeze(), offset);
        Ok(())
    }

    fn parse_header(&self, at: usize) -> Result<Parsed, record::Fault> {
        let (id, seed) = (self.segment.id, self.segment.seed);
        let header = self.window[at..].first_chunk();
        let header = header.ok_or(record::Fault::Empty)?;
        record::parse_header_at(header, id, self.window_start + at, seed, self.limit)
    }

    /// Whether an intact header at `offset` announces more bytes than may be read.
    pub(crate) fn is_too_long(&mut self, offset: usize) -> bool {
        let at = self.reach(offset, HEADER_BYTES);
        at.is_ok_and(|at| matches!(self.parse_header(at), Err(record::Fault::Length)))
    }

    /// Reads the record at `offset`. The range of a damaged record has an end only if its header is
    /// intact; [`SegmentReader::find_end`] finds the others'.
    #[inline]
    pub(crate) fn record(
        &mut self,
        offset: usize,
        verify: Verify,
    ) -> Result<(Parsed, Bytes), Unread> {
        self.record_if(offset, verify, &|_| true)
    }

    /// Like [`SegmentReader::record`], but with an empty payload unless `is_read` accepts the header.
    #[inline]
    pub(crate) fn record_if(
        &mut self,
        offset: usize,
        verify: Verify,
        is_read: &impl Fn(&RecordHeader) -> bool,
    ) -> Result<(Parsed, Bytes), Unread> {
        let at = self.reach(offset, HEADER_BYTES);
        let at = at.map_err(|error| failed(&self.segment, offset, error))?;
        let parsed = self.parse_header(at);
        let parsed = parsed.map_err(|fault| damaged(&self.segment, offset, fault.to_string()))?;
        if !is_read(&parsed.header) {
            if parsed.next - offset > CHUNK_BYTES_MIN {
                // The next record may be as large and be skipped too.
                self.chunk_bytes = CHUNK_BYTES_MIN;
            }
            return Ok((parsed, Bytes::new()));
        }
        self.payload(offset, &parsed, verify)
            .map(|payload| (parsed, payload))
            .map_err(|unread| match unread {
                Unread::Damaged(range) => Unread::Damaged(DamagedRange {
                    end: parsed.next as u32,
                    group: Some(parsed.header.group),
                    ..range
                }),
                transient => transient,
            })
    }

    #[inline]
    fn payload(&mut self, offset: usize, parsed: &Parsed, verify: Verify) -> Result<Bytes, Unread> {
        let at = self.reach(offset, parsed.next - offset);
        let at = at.map_err(|error| failed(&self.segment, offset, error))?;
        let in_window = Parsed {
            header: parsed.header,
            payload_start: at + HEADER_BYTES,
            next: at + parsed.next - offset,
        };
        if verify == Verify::All {
            record::check_payload(&self.window, at, &in_window, self.segment.seed)
                .map_err(|fault| damaged(&self.segment, offset, fault.to_string()))?;
        }
        let start = in_window.payload_start;
        Ok(self.window.slice(start..start + parsed.header.len as usize))
    }

    /// Ends a range without an end at the next intact header, if there is one. A header's checksum
    /// covers its offset, so a header inside a payload is not mistaken for one.
    pub(crate) fn find_end(&mut self, range: &mut DamagedRange) -> Result<(), ReadError> {
        if range.end != DamagedRange::TO_END {
            return Ok(());
        }
        let mut offset = range.start.offset() as usize + HEADER_BYTES;
        while offset + HEADER_BYTES <= self.limit {
            match self.reach(offset, HEADER_BYTES) {
                Ok(at) => {
                    let starts = (at..=self.window.len() - HEADER_BYTES).step_by(ALIGN_BYTES);
                    let window: &[u8] = &self.window;
                    for at in starts {
                        if record::may_be_header(window, at) && self.parse_header(at).is_ok() {
                            range.end = offset as u32;
                            return Ok(());
                        }
                        offset += ALIGN_BYTES;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(error) if means_damage(&error) => {
                    offset = (offset + 1).next_multiple_of(BLOCK_BYTES);
                }
                Err(error) => return Err(failed(&self.segment, offset, error).into()),
            }
        }
        Ok(())
    }

    /// Verifies the segment's header block.
    pub(crate) fn check_header(&self) -> Option<DamagedRange> {
        let segment = &self.segment;
        let reason = match super::segment::read_header(&*self.file, &segment.path, segment.id) {
            Ok(found) if record::segment_seed(&found.uuid, segment.id) == segment.seed => {
                return None;
            }
            Ok(_) => "the segment belongs to another journal".to_owned(),
            Err(crate::JournalError::Damaged(damage)) => damage.reason,
            Err(error) => error.to_string(),
        };
        Some(DamagedRange {
            end: super::segment::SEGMENT_HEADER_BYTES,
            ..segment.damaged_from(0, reason)
        })
    }
}

#[cold]
fn damaged(segment: &Segment, offset: usize, reason: String) -> Unread {
    Unread::Damaged(segment.damaged_from(offset, reason))
}

#[cold]
fn failed(segment: &Segment, offset: usize, source: io::Error) -> Unread {
    let reason = match source.kind() {
        io::ErrorKind::NotFound => "the file is missing".to_owned(),
        io::ErrorKind::UnexpectedEof => "the file is shorter than its records".to_owned(),
        _ if means_damage(&source) => {
            return Unread::Damaged(DamagedRange {
                is_io_error: true,
                ..segment.damaged_from(offset, format!("the disk cannot read it: {source}"))
            });
        }
        _ => {
            let path = segment.path.clone();
            return Unread::Transient(ReadError::Io { path, source });
        }
    };
    damaged(segment, offset, reason)
}

impl Segment {
    /// A range from `offset` to the end of the segment.
    pub(crate) fn damaged_from(&self, offset: usize, reason: String) -> DamagedRange {
        DamagedRange {
            start: Location::new(self.id, offset as u32),
            end: DamagedRange::TO_END,
            group: None,
            is_io_error: false,
            damage: self.damage(offset as u64, reason),
        }
    }
}
