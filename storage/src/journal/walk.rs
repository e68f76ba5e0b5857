//! Iterates over records in order: first those in files, then those in the in-memory tail.

use std::collections::VecDeque;

use leveret_bytes::Location;

use super::Journal;
use super::reader::{Access, SegmentReader, Unread};
use super::segment::SEGMENT_HEADER_BYTES;
use super::tail::Pending;
use crate::DamagedRange;
use crate::error::ReadError;
use crate::record::{Record, RecordHeader, RecordKind};

/// The most records that are copied from the tail under one lock.
const TAIL_BATCH: usize = 64;

/// The parts of a record that a walk verifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verify {
    /// Header and payload.
    All,
    /// The header only.
    Headers,
}

/// An iterator over records; see [`Journal::walk`]. It ends after the first error. It is not fused:
/// after `None`, it yields the records that were appended since.
pub struct Walk<'a> {
    journal: &'a Journal,
    position: Location,
    /// The last segment that is walked.
    last_segment: u32,
    verify: Verify,
    access: Access,
    reader: Option<SegmentReader>,
    tail: VecDeque<Pending>,
    failed: bool,
    /// The damage that was skipped, or `None` if damage ends the walk.
    skipped: Option<Vec<DamagedRange>>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        journal: &'a Journal,
        from: Location,
        last_segment: u32,
        verify: Verify,
    ) -> Walk<'a> {
        Walk {
            journal,
            position: from,
            last_segment,
            verify,
            access: Access::default(),
            reader: None,
            skipped: None,
            tail: VecDeque::new(),
            failed: false,
        }
    }

    /// Continues at the next intact record after damage, instead of returning an error. The damage
    /// is still reported to [`Journal::damage`].
    #[must_use]
    pub fn skipping_damage(mut self) -> Self {
        self.skipped = Some(Vec::new());
        self
    }

    /// Turns off the kernel's read-ahead, so that the disk reads only what the walk does.
    #[must_use]
    pub fn exact(mut self) -> Self {
        self.access.is_exact = true;
        self
    }

    /// Never waits for the disk. Bytes that are not in the page cache end the walk with a
    /// [`ReadError::Io`] of kind `WouldBlock`.
    #[must_use]
    pub fn cached_only(mut self) -> Self {
        self.access.is_cached_only = true;
        self
    }

    /// The damage that the walk has skipped so far.
    pub fn skipped(&self) -> &[DamagedRange] {
        self.skipped.as_deref().unwrap_or_default()
    }

    /// The location at which the walk continues.
    pub fn position(&self) -> Location {
        self.position
    }

    #[cold]
    fn fail(&mut self, error: ReadError) -> Option<Result<Record, ReadError>> {
        self.failed = true;
        Some(Err(error))
    }

    /// Reads the next record of the open segment; `Ok(None)` at the end of its readable bytes.
    #[inline]
    fn next_in_file(
        &mut self,
        is_read: &impl Fn(&RecordHeader) -> bool,
    ) -> Result<Option<Record>, ReadError> {
        while let Some(reader) = &mut self.reader {
            let location = self.position;
            let (id, offset) = (reader.segment.id, location.offset() as usize);
            if location.segment() != id || offset >= reader.limit {
                break;
            }
            let (parsed, payload) = match reader.record_if(offset, self.verify, is_read) {
                Ok(record) => record,
                Err(unread) => {
                    self.skip(unread)?;
                    continue;
                }
            };
            self.position = Location::new(id, parsed.next as u32);
            match parsed.header.kind {
                RecordKind::Seal => self.leave_segment(),
                RecordKind::Mark => {}
                _ => {
                    return Ok(Some(Record {
                        header: parsed.header,
                        location,
                        payload,
                    }));
                }
            }
        }
        Ok(None)
    }

    fn leave_segment(&mut self) {
        let next = self.position.segment().saturating_add(1);
        self.position = Location::new(next, SEGMENT_HEADER_BYTES);
    }

    /// Reports damage at the current position, and moves past it if the walk skips damage.
    #[cold]
    fn skip(&mut self, unread: Unread) -> Result<(), ReadError> {
        let id = self.position.segment();
        let mut range = match unread {
            Unread::Damaged(range) if self.journal.has_segment(id) => range,
            Unread::Damaged(_) => return self.skip_missing(),
            Unread::Transient(error) => return Err(error),
        };
        self.journal.damage().report(range.clone());
        let Some(skipped) = &mut self.skipped else {
            return Err(ReadError::Damaged(range.damage));
        };
        // Without a reader the file is gone, and with it everything that is written so far.
        let mut limit = self.journal.written();
        if let Some(reader) = &mut self.reader {
            reader.find_end(&mut range)?;
            let is_sealed = id < limit.segment() && reader.limit >= self.journal.limit_of(id);
            if !is_sealed {
                limit = Location::new(id, reader.limit as u32);
            }
        }
        let end = Location::new(id, range.end).min(limit);
        skipped.push(range);
        match end.offset() {
            DamagedRange::TO_END => self.leave_segment(),
            _ => self.position = end,
        }
        Ok(())
    }

    /// Like `skip`, for a segment that the journal does not have.
    #[cold]
    fn skip_missing(&mut self) -> Result<(), ReadError> {
        let range = self.journal.report_missing(self.position);
        let skipped = self.skipped.as_mut();
        skipped
            .ok_or(ReadError::NoSegment(self.position))?
            .push(range);
        self.leave_segment();
        Ok(())
    }

    /// Opens the next file or copies records from the tail. Returns `false` at the end of the walk.
    fn refill(&mut self) -> Result<bool, ReadError> {
        self.reader = None;
        loop {
            if self.position.segment() > self.last_segment {
                return Ok(false);
            }
            let written = self.journal.written();
            if self.position < written {
                return self.open(written).map(|()| true);
            }
            let mut records = Vec::new();
            let tail = self.journal.shared.tail.lock();
            tail.records_from(self.position, TAIL_BATCH, &mut records);
            let passed = self.journal.written() > self.position;
            drop(tail);
            if !passed {
                records.retain(|record| record.location.segment() <= self.last_segment);
                self.tail.extend(records);
                return Ok(!self.tail.is_empty());
            }
        }
    }

    fn open(&mut self, written: Location) -> Result<(), ReadError> {
        let from = self.position;
        if from == Location::ZERO {
            let first = self.journal.shared.segments.read().keys().next().copied();
            self.position = Location::new(first.unwrap_or(1), SEGMENT_HEADER_BYTES);
        } else if from.offset() < SEGMENT_HEADER_BYTES {
            self.position = Location::new(from.segment(), SEGMENT_HEADER_BYTES);
        }
        if self.position >= written {
            return Ok(());
        }
        let Some(segment) = self.journal.shared.segment(self.position.segment()) else {
            return self.skip_missing();
        };
        let limit = self.journal.readable_end(&segment);
        let offset = self.position.offset() as usize;
        if offset >= limit {
            if segment.sealed_end().is_none() {
                let reason = "the file is shorter than its records".into();
                return self.skip(Unread::Damaged(segment.damaged_from(offset, reason)));
            }
            // The position is an earlier end of the journal, just after the seal.
            self.leave_segment();
            return Ok(());
        }
        match SegmentReader::open(&*self.journal.shared.disk, segment, offset, limit) {
            Ok(reader) => self.reader = Some(reader.with_access(self.access)),
            Err(unread) => self.skip(unread)?,
        }
        Ok(())
    }
}

impl Journal {
    /// The end of the readable bytes of a segment, or 0 if it was removed.
    fn limit_of(&self, id: u32) -> usize {
        let segment = self.shared.segment(id);
        segment.map_or(0, |segment| self.readable_end(&segment))
    }
}

impl Iterator for Walk<'_> {
    type Item = Result<Record, ReadError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.next_reading(|_| true)
    }
}

impl Walk<'_> {
    /// Returns the next record. Its payload is read and verified only if `is_read` accepts its
    /// header, and may be empty otherwise.
    #[inline]
    pub fn next_reading(
        &mut self,
        is_read: impl Fn(&RecordHeader) -> bool,
    ) -> Option<Result<Record, ReadError>> {
        while !self.failed {
            match self.next_in_file(&is_read) {
                Ok(Some(record)) => {
                    self.journal.report_placeholder(&record);
                    return Some(Ok(record));
                }
                Ok(None) => {}
                Err(error) => return self.fail(error),
            }
            if let Some(pending) = self.tail.pop_front() {
                let end = pending.location.offset() + pending.stored() as u32;
                self.position = Location::new(pending.location.segment(), end);
                return Some(Ok(pending.into_record()));
            }
            match self.refill() {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => return self.fail(error),
            }
        }
        None
    }
}
