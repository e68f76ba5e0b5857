//! Continues a damaged journal in a new segment, and reads single records of a journal that is not
//! open. A cluster member uses both to move the start of replay past the damage.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_bytes::Location;

use super::{SPARE_BYTES, Survey};
use crate::disk::Disk;
use crate::journal::reader::SegmentReader;
use crate::journal::segment::{
    Identity, SEGMENT_HEADER_BYTES, Segment, encode_header, segment_path, spare_path,
};
use crate::{DamagedRange, JournalError, Record, RecordHeader, RecordKind, Verify};

impl Survey<'_> {
    /// The header of the record that `range` consists of, if only its payload is damaged.
    pub fn header_of(&self, range: &DamagedRange) -> Option<RecordHeader> {
        range.group?;
        let (segment, offset) = (self.segment(range.start.segment()), range.start.offset());
        let limit = segment.file_bytes as usize;
        let mut reader = SegmentReader::open(self.disk, segment, 0, limit).ok()?;
        let (parsed, _) = reader.record(offset as usize, Verify::Headers).ok()?;
        Some(parsed.header)
    }

    /// The end of the journal's records, also if its last segment is sealed.
    pub fn records_end(&self) -> Location {
        self.end.min(self.next_segment())
    }

    fn next_segment(&self) -> Location {
        let newest = self.segments.last().copied().unwrap_or(0);
        let id = newest.max(self.covered.end.segment()).saturating_add(1);
        Location::new(id, SEGMENT_HEADER_BYTES)
    }

    /// Seals the journal at its end and creates an empty segment after all others, so that no
    /// location of a lost record is used again. Returns the location at which the journal opens.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn resume(&self, segment_bytes: u32) -> Result<Location, JournalError> {
        leveret_host::reached("a journal continues after damage");
        for &id in self.segments.range(self.end.segment()..) {
            let offset = if id == self.end.segment() {
                self.end.offset()
            } else {
                SEGMENT_HEADER_BYTES
            };
            let path = segment_path(&self.dir, id);
            let sealed = self.disk.open(&path).and_then(|file| {
                self.write(&*file, id, offset as usize, RecordKind::Seal, 0)?;
                file.sync_data()
            });
            sealed.map_err(JournalError::io("seal", &path))?;
        }
        let start = self.next_segment();
        let created = self.create(start.segment(), SPARE_BYTES.min(segment_bytes.into()));
        created.map_err(JournalError::io("make a segment in", &self.dir))?;
        Ok(start)
    }

    fn create(&self, id: u32, file_bytes: u64) -> io::Result<()> {
        let spare = spare_path(&self.dir, 0);
        match self.disk.remove(&spare) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let identity = Identity {
            uuid: self.uuid,
            unsynced: false,
        };
        let mut bytes = encode_header(&identity, id);
        bytes.resize(file_bytes as usize, 0);
        let file = self.disk.create(&spare)?;
        file.write_all_at(&mut [IoSlice::new(&bytes)], 0)?;
        file.sync_data()?;
        self.disk.rename(&spare, &segment_path(&self.dir, id))?;
        self.disk.sync_dir(&self.dir)
    }
}

/// Reads records by location from the files of a journal, open or not.
pub struct Records {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    uuid: [u8; 16],
    open: Option<SegmentReader>,
}

impl Records {
    /// Creates a reader for the journal with this uuid in `dir`.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, uuid: [u8; 16]) -> Records {
        Records {
            disk,
            dir: dir.to_path_buf(),
            uuid,
            open: None,
        }
    }

    /// The record at `location`, if it is there and intact.
    pub fn read(&mut self, location: Location) -> Option<Record> {
        let id = location.segment();
        if self.open.as_ref().is_none_or(|open| open.segment.id != id) {
            let file = self.disk.open(&segment_path(&self.dir, id)).ok()?;
            let len = file.len().ok()?;
            let segment = Arc::new(Segment::new(&self.dir, id, len, &self.uuid));
            self.open = SegmentReader::open(&*self.disk, segment, 0, len as usize).ok();
        }
        let reader = self.open.as_mut()?;
        let (parsed, payload) = reader
            .record(location.offset() as usize, Verify::All)
            .ok()?;
        Some(Record {
            header: parsed.header,
            location,
            payload,
        })
    }
}
