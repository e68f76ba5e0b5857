//! The register of damage that reads have found, and the journal's operations for a scrubber.

use std::collections::BTreeMap;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};
use parking_lot::Mutex;

use super::Journal;
use super::reader::SegmentReader;
use super::segment::segment_path;
use crate::disk::{Advice, Disk};
use crate::record::{FLAG_CONTINUES, HEADER_BYTES};
use crate::{AppendError, Damage, Record, RecordKind};

/// The kind of a filler record, which only takes up space. Replay ignores it.
pub(crate) const FILLER_KIND: RecordKind = RecordKind::Checkpoint;
/// The group of a filler record. No group has this id.
pub(crate) const FILLER_GROUP: GroupId = GroupId::MAX;
/// The index of a filler that is a placeholder for messages without a good copy.
const PLACEHOLDER_INDEX: u64 = 1;
/// Limit on the payload of one filler record.
pub(crate) const FILLER_BYTES_MAX: usize = 16 << 20;
/// Limit on the ranges that the register keeps for one segment.
const RANGES_MAX: usize = 256;

/// Bytes of one segment that hold no readable record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRange {
    /// The first record that cannot be read, or offset 0 for the segment's header.
    pub start: Location,
    /// The offset of the next intact record, or [`DamagedRange::TO_END`].
    pub end: u32,
    /// The group of the record, if the range is one record with an intact header.
    pub group: Option<GroupId>,
    /// The disk returned an error. Unlike wrong bytes, that may be temporary.
    pub is_io_error: bool,
    /// The file, the offset and the reason.
    pub damage: Damage,
}

impl DamagedRange {
    /// The end of a range after which no intact record is known.
    pub const TO_END: u32 = u32::MAX;

    /// Whether the range is only the segment's header block, which holds no record.
    pub fn is_segment_header(&self) -> bool {
        self.end == super::segment::SEGMENT_HEADER_BYTES
    }

    /// Returns up to `bytes_max` stored bytes of the range, if the disk still has them.
    pub fn raw_bytes(&self, disk: &dyn Disk, bytes_max: usize) -> Option<Vec<u8>> {
        let file = disk.open(&self.damage.path).ok()?;
        let start = u64::from(self.start.offset());
        let len = file.len().ok()?.min(self.end.into()).checked_sub(start)?;
        let mut bytes = vec![0; bytes_max.min(len as usize)];
        file.read_exact_at(&mut bytes, start).ok()?;
        Some(bytes)
    }
}

/// The damage that reads of one journal have found, until its segment is removed.
#[derive(Debug, Default)]
pub struct DamageRegister(Mutex<BTreeMap<u32, SegmentDamage>>);

#[derive(Debug, Default)]
struct SegmentDamage {
    starts: Vec<u32>,
    /// The first range that was reported since the last [`DamageRegister::take_new`].
    new: Option<DamagedRange>,
}

impl DamageRegister {
    /// Records damage. Reporting the same range again has no effect.
    pub fn report(&self, range: DamagedRange) {
        let mut segments = self.0.lock();
        let known = segments.entry(range.start.segment()).or_default();
        if known.starts.len() < RANGES_MAX && !known.starts.contains(&range.start.offset()) {
            known.starts.push(range.start.offset());
            known.new.get_or_insert(range);
        }
    }

    /// Returns one range for each segment that has new damage since the last call.
    pub fn take_new(&self) -> Vec<DamagedRange> {
        let mut segments = self.0.lock();
        let new = segments.values_mut().filter_map(|known| known.new.take());
        new.collect()
    }

    /// Keeps the damage that is known in a segment out of [`DamageRegister::take_new`].
    pub fn mark_handled(&self, segment: u32) {
        if let Some(known) = self.0.lock().get_mut(&segment) {
            known.new = None;
        }
    }

    /// Whether a segment has reported damage.
    pub(super) fn has(&self, segment: u32) -> bool {
        self.0.lock().contains_key(&segment)
    }

    /// The segments with reported damage.
    pub fn segments(&self) -> Vec<u32> {
        self.0.lock().keys().copied().collect()
    }

    /// Forgets the damage of a segment, and returns whether it had any.
    pub fn forget(&self, segment: u32) -> bool {
        self.0.lock().remove(&segment).is_some()
    }
}

#[inline]
fn is_placeholder(record: &Record) -> bool {
    record.header.group == FILLER_GROUP && record.header.index == PLACEHOLDER_INDEX
}

impl Journal {
    /// The register to which every failed read of this journal is reported.
    pub fn damage(&self) -> &DamageRegister {
        &self.shared.damage
    }

    /// Reports a read from a segment that the journal does not have.
    pub(super) fn report_missing(&self, at: Location) -> DamagedRange {
        let range = DamagedRange {
            start: Location::new(at.segment(), 0),
            end: DamagedRange::TO_END,
            group: None,
            is_io_error: false,
            damage: Damage {
                path: segment_path(&self.shared.config.dir, at.segment()),
                offset: 0,
                reason: "the file is missing".into(),
            },
        };
        self.damage().report(range.clone());
        range
    }

    /// Appends a record that is the location of messages without a good copy, whose bodies had at
    /// most `bytes_max` bytes. A walk that meets it reports damage.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn append_placeholder(&self, bytes_max: u32) -> Result<Location, AppendError> {
        let (index, term, payload) = (PLACEHOLDER_INDEX, bytes_max.into(), Bytes::new());
        self.append(FILLER_KIND, 0, FILLER_GROUP, index, term, payload, false)
    }

    /// The `bytes_max` of `record`, if it is a placeholder.
    pub fn placeholder_bytes(record: &Record) -> Option<u32> {
        is_placeholder(record).then(|| u32::try_from(record.header.term).unwrap_or(u32::MAX))
    }

    /// Reports `record` as damage if it is a placeholder.
    #[inline]
    pub(super) fn report_placeholder(&self, record: &Record) {
        if is_placeholder(record)
            && let Some(range) = self.patched_range(record)
        {
            self.damage().report(range);
        }
    }

    /// The range of `record`, if it is a placeholder, or a filler with which an offline repair has
    /// overwritten damage. A checkpoint can still have messages there.
    pub fn patched_range(&self, record: &Record) -> Option<DamagedRange> {
        let (header, start) = (&record.header, record.location);
        let reason = if is_placeholder(record) {
            "these messages were damaged on another node before this node received them"
        } else if header.group == FILLER_GROUP && header.flags & FLAG_CONTINUES != 0 {
            "a repair has given up these records"
        } else {
            return None;
        };
        Some(DamagedRange {
            start,
            end: start.offset() + (HEADER_BYTES + record.payload.len()) as u32,
            group: Some(FILLER_GROUP),
            is_io_error: false,
            damage: Damage {
                path: segment_path(&self.shared.config.dir, start.segment()),
                offset: start.offset().into(),
                reason: reason.into(),
            },
        })
    }

    /// Whether the segment exists and has not been removed.
    pub fn has_segment(&self, id: u32) -> bool {
        self.shared.segment(id).is_some()
    }

    /// Verifies the header block of a segment, and reports damage in it.
    pub fn check_header(&self, id: u32) -> Option<DamagedRange> {
        let reader = SegmentReader::open(&*self.shared.disk, self.shared.segment(id)?, 0, 0);
        let range = reader.ok()?.check_header()?;
        self.damage().report(range.clone());
        Some(range)
    }

    /// Fills the rest of segment `id` if it is still written to, so that later records go to a new
    /// file. Returns once the segment is sealed.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn abandon_segment(&self, id: u32) -> Result<(), AppendError> {
        loop {
            let (end, capacity) = self.shared.tail.lock().place();
            if end.segment() != id || self.is_starved() {
                return Ok(());
            }
            // The filler's header and the seal need space, too.
            let rest = capacity.saturating_sub(end.offset()) as usize;
            let len = rest.saturating_sub(2 * HEADER_BYTES).min(FILLER_BYTES_MAX);
            let filler = Bytes::from(vec![0; len]);
            self.append(FILLER_KIND, 0, FILLER_GROUP, 0, 0, filler, false)?;
            self.wait_durable(self.end())?;
        }
    }

    /// Passes a hint about bytes of a segment to the page cache.
    pub(super) fn advise(&self, id: u32, range: std::ops::Range<u64>, advice: Advice) {
        if let Some(segment) = self.shared.segment(id)
            && let Ok(file) = self.shared.disk.open(&segment.path)
        {
            file.advise(range.start..range.end.min(segment.file_bytes), advice);
        }
    }
}
