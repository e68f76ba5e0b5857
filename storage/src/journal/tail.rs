//! The tail: records that are appended but not yet written. Appenders share no other state.
//!
//! An append holds the lock for a few instructions, and the writer takes it twice per cycle. The
//! tail assigns locations in append order. The writer follows them exactly, including the switch to
//! a new segment.
//!
//! Invariants:
//! - `inflight` followed by `pending` is in location order, without gaps.
//! - `end` is the end of the last of these records.
//! - `bytes` is the stored size of both, until they are written.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};

use super::append::Wait;
use super::config::JournalConfig;
use super::segment::SEGMENT_HEADER_BYTES;
use crate::error::{AppendError, Failure};
use crate::record::{HEADER_BYTES, PAYLOAD_BYTES_MAX, RecordKind, stored_bytes};

/// The pending bytes that trigger a write even if no caller waits. Capped at half the tail's limit.
const WRITE_BEHIND_BYTES: u64 = 256 << 10;

/// The largest batch that a caller writes inline, with one write to the page cache.
const IN_LINE_BYTES_MAX: u64 = 16 << 10;

/// The longest sync interval for which the writer lingers after a sync.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// The largest batch whose vector is kept.
const RECYCLED_RECORDS_MAX: usize = 4 << 10;

/// An appended record that is not written yet.
#[derive(Clone)]
pub(crate) struct Pending {
    pub payload: Bytes,
    pub checksum: Option<super::checksum::Checksum>,
    pub location: Location,
    pub index: u64,
    pub term: u64,
    pub group: GroupId,
    pub kind: RecordKind,
    pub flags: u8,
}

impl Pending {
    /// A record that only the journal writes.
    pub(crate) fn own_record(kind: RecordKind, location: Location) -> Pending {
        Pending {
            payload: Bytes::new(),
            checksum: None,
            location,
            index: 0,
            term: 0,
            group: GroupId(0),
            kind,
            flags: 0,
        }
    }

    pub(crate) fn stored(&self) -> usize {
        stored_bytes(self.payload.len())
    }
}

/// The writer's state, from which an appender decides whether to wake it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriterState {
    /// The writer will check the tail again before it sleeps.
    Running,
    /// The writer sleeps until the sync interval of the unsynced records expires.
    Lingering,
    /// The writer sleeps until it is woken.
    Idle,
}

/// The writer's next task.
pub(crate) enum Work {
    /// Write `batch`, and make all records below `sync_below` durable.
    Cycle {
        batch: Arc<Vec<Pending>>,
        sync_below: Location,
        closing: bool,
    },
    /// Sleep for this long, or with `None` until woken.
    Sleep(Option<Duration>),
    /// Stop, because the journal is poisoned.
    Over,
}

pub(crate) struct Tail {
    pending: Vec<Pending>,
    inflight: Option<Arc<Vec<Pending>>>,
    /// Emptied vector of an earlier batch.
    recycled: Vec<Pending>,
    pub(super) end: Location,
    /// The size of the segment that contains `end`.
    capacity: u32,
    segment_size_bytes: u32,
    write_behind_bytes: u64,
    pub bytes: u64,
    /// Whether an append is blocked until `bytes` drops.
    pub waiting_for_room: bool,
    /// A caller waits for the records below this location to be durable.
    sync_wanted: Location,
    /// A caller waits for the records below this location to be written.
    write_wanted: Location,
    /// Such a caller has had to wait for the writer's thread since the last sync ended.
    pub has_write_waited: bool,
    /// When the writer first saw the current unsynced records.
    oldest: Option<Instant>,
    /// When the writer found all records synced, if that was within the sync interval. It lingers
    /// for that interval, so that a record which no caller waits for need not wake it.
    synced_at: Option<Instant>,
    /// The durable watermark at the last call of `next_work`.
    durable_seen: Location,
    writer: WriterState,
    failed: Option<Failure>,
    closing: bool,
    /// Whether to omit the clean-shutdown mark, so that the next start assumes a crash.
    unmarked: bool,
    appends: u64,
    append_bytes: u64,
}

impl Tail {
    pub(crate) fn new(end: Location, capacity: u32, config: &JournalConfig) -> Tail {
        Tail {
            pending: Vec::new(),
            inflight: None,
            recycled: Vec::new(),
            end,
            capacity,
            segment_size_bytes: config.segment_size_bytes,
            write_behind_bytes: WRITE_BEHIND_BYTES.min(config.tail_bytes_max / 2),
            bytes: 0,
            waiting_for_room: false,
            sync_wanted: Location::ZERO,
            write_wanted: Location::ZERO,
            has_write_waited: false,
            oldest: None,
            synced_at: None,
            durable_seen: Location::ZERO,
            writer: WriterState::Running,
            failed: None,
            closing: false,
            unmarked: false,
            appends: 0,
            append_bytes: 0,
        }
    }

    pub(crate) fn end(&self) -> Location {
        self.end
    }

    /// Returns the end of the journal and the size of the segment that contains it.
    pub(crate) fn place(&self) -> (Location, u32) {
        (self.end, self.capacity)
    }

    /// Records and payload bytes appended so far.
    pub(crate) fn appended(&self) -> (u64, u64) {
        (self.appends, self.append_bytes)
    }

    pub(crate) fn check(&self) -> Result<(), AppendError> {
        match &self.failed {
            Some(failure) => Err(AppendError::Poisoned(failure.clone())),
            None if self.closing => Err(AppendError::Closed),
            None => Ok(()),
        }
    }

    /// Assigns a location to a record of `stored` bytes. Every segment keeps space for its seal.
    fn reserve(&mut self, stored: usize) -> Result<Location, AppendError> {
        let stored = stored as u32; // at most PAYLOAD_BYTES_MAX and a header, checked by the caller
        let fits = u64::from(self.end.offset()) + u64::from(stored) + HEADER_BYTES as u64
            <= u64::from(self.capacity);
        if !fits {
            let next = self
                .end
                .segment()
                .checked_add(1)
                .ok_or(AppendError::OutOfLocations)?;
            self.end = Location::new(next, SEGMENT_HEADER_BYTES);
            let needed = SEGMENT_HEADER_BYTES + stored + HEADER_BYTES as u32;
            self.capacity = self.segment_size_bytes.max(needed.next_multiple_of(4096));
        }
        let location = self.end;
        self.end = Location::new(location.segment(), location.offset() + stored);
        Ok(location)
    }

    /// Appends a record. Returns its location and whether the writer must be woken.
    pub(crate) fn append(
        &mut self,
        mut record: Pending,
        wait: Wait,
    ) -> Result<(Location, bool), AppendError> {
        self.check()?;
        if record.payload.len() > PAYLOAD_BYTES_MAX {
            return Err(AppendError::TooLarge(record.payload.len()));
        }
        let stored = record.stored();
        let location = self.reserve(stored)?;
        record.location = location;
        self.appends += 1;
        self.append_bytes += record.payload.len() as u64;
        self.pending.push(record);
        self.bytes += stored as u64;
        match wait {
            Wait::Durable => self.sync_wanted = self.end,
            Wait::Written => {
                self.write_wanted = self.end;
                self.has_write_waited = true;
            }
            Wait::Nobody => {}
        }
        let wake = match self.writer {
            WriterState::Running => false,
            WriterState::Idle => true,
            WriterState::Lingering => wait != Wait::Nobody || self.bytes >= self.write_behind_bytes,
        };
        if wake {
            self.writer = WriterState::Running;
        }
        Ok((location, wake))
    }

    /// Appends a record as the first of a new segment of `capacity` bytes. The caller must wake the
    /// writer.
    pub(crate) fn append_in_new_segment(
        &mut self,
        record: Pending,
        capacity: u32,
    ) -> Result<Location, AppendError> {
        let before = std::mem::take(&mut self.capacity);
        let appended = self.append(record, Wait::Durable);
        self.capacity = if appended.is_ok() { capacity } else { before };
        appended.map(|(location, _)| location)
    }

    /// Requests a sync of the records below `location`. Returns whether the writer must be woken.
    pub(crate) fn want_sync(&mut self, location: Location) -> bool {
        self.sync_wanted = self.sync_wanted.max(location.min(self.end));
        self.wake()
    }

    /// Requests a write of all appended records. Returns whether the writer must be woken.
    pub(crate) fn want_write(&mut self) -> bool {
        self.write_wanted = self.end;
        self.has_write_waited = true;
        !self.pending.is_empty() && self.wake()
    }

    /// Whether any caller has waited for a write without a sync, as non-durable Raft groups do.
    pub(crate) fn has_awaited_writes(&self) -> bool {
        self.write_wanted != Location::ZERO
    }

    /// Takes the pending batch for an inline write, if it is small, lies within `segment`, and no
    /// sync is requested.
    pub(crate) fn take_small(
        &mut self,
        segment: u32,
        durable: Location,
    ) -> Option<Arc<Vec<Pending>>> {
        let (first, last) = (self.pending.first()?, self.pending.last()?);
        let fits = (first.location.segment(), last.location.segment()) == (segment, segment);
        let syncs = self.sync_wanted > durable;
        if !fits || syncs || self.bytes > IN_LINE_BYTES_MAX || self.closing || self.failed.is_some()
        {
            return None;
        }
        self.write_wanted = self.end;
        Some(self.take_pending())
    }

    /// Makes the pending records the in-flight batch.
    fn take_pending(&mut self) -> Arc<Vec<Pending>> {
        debug_assert!(
            self.inflight.as_ref().is_none_or(|batch| batch.is_empty()),
            "the writer takes the records up to {} before it has written the previous batch",
            self.end
        );
        let recycled = std::mem::take(&mut self.recycled);
        let batch = Arc::new(std::mem::replace(&mut self.pending, recycled));
        self.inflight = Some(Arc::clone(&batch));
        batch
    }

    pub(crate) fn close(&mut self) -> bool {
        self.closing = true;
        self.wake()
    }

    pub(crate) fn leave_unmarked(&mut self) {
        self.unmarked = true;
    }

    fn wake(&mut self) -> bool {
        let asleep = self.writer != WriterState::Running;
        self.writer = WriterState::Running;
        asleep
    }

    pub(crate) fn fail(&mut self, failure: Failure) {
        self.failed.get_or_insert(failure);
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failed.clone()
    }

    /// Returns the writer's next task. In a journal without a clock, `now` is `None` and `force`
    /// means that the sync interval has expired.
    pub(crate) fn next_work(
        &mut self,
        durable: Location,
        interval: Duration,
        now: Option<Instant>,
        force: bool,
    ) -> Work {
        let unsynced = self.end > durable;
        if !unsynced && self.durable_seen < durable && interval <= LINGER_MAX {
            self.synced_at = now;
        }
        if !unsynced || self.durable_seen < durable {
            self.oldest = None;
            self.durable_seen = durable;
        }
        if unsynced {
            self.oldest = self.oldest.or(self.synced_at.take()).or(now);
        }
        let waited = self.sync_wanted > durable;
        let age = self
            .oldest
            .or(self.synced_at)
            .zip(now)
            .map(|(oldest, now)| now.saturating_duration_since(oldest));
        let due = force || self.closing || age.is_some_and(|age| age >= interval);
        let write_waited = self
            .pending
            .first()
            .is_some_and(|first| first.location < self.write_wanted);
        let write = !self.pending.is_empty()
            && (waited || write_waited || due || self.bytes >= self.write_behind_bytes);
        if write || (unsynced && (waited || due)) || self.closing {
            self.writer = WriterState::Running;
            let sync_below = if due { self.end } else { self.sync_wanted };
            return Work::Cycle {
                batch: self.take_pending(),
                sync_below,
                closing: self.closing,
            };
        }
        let age = age.filter(|age| *age < interval);
        self.synced_at.take_if(|_| age.is_none());
        self.writer = if unsynced || age.is_some() {
            WriterState::Lingering
        } else {
            WriterState::Idle
        };
        Work::Sleep(age.map(|age| interval - age))
    }

    /// Drops the in-flight batch once it is written.
    pub(crate) fn forget_inflight(&mut self) {
        self.inflight = None;
    }

    /// Keeps the emptied vector of a batch for reuse.
    pub(crate) fn recycle(&mut self, emptied: Vec<Pending>) {
        if emptied.capacity() > 0 && emptied.capacity() <= RECYCLED_RECORDS_MAX {
            self.recycled = emptied;
        }
    }

    /// Reserves the clean-shutdown mark for the writer. Returns `None` if the mark is to be omitted
    /// or does not fit in the segment.
    pub(crate) fn append_mark(&mut self) -> Option<Pending> {
        let location = self.end;
        let end = location.offset() + HEADER_BYTES as u32;
        if self.unmarked || end + HEADER_BYTES as u32 > self.capacity {
            return None;
        }
        self.end = Location::new(location.segment(), end);
        Some(Pending::own_record(RecordKind::Mark, location))
    }

    /// Copies up to `count` unwritten records at or after `location` to `out`.
    pub(crate) fn records_from(&self, location: Location, count: usize, out: &mut Vec<Pending>) {
        let inflight = self.inflight.as_deref().map_or(&[][..], Vec::as_slice);
        for part in [inflight, self.pending.as_slice()] {
            let start = part.partition_point(|record| record.location < location);
            let room = count - out.len();
            out.extend(
                part.get(start..)
                    .unwrap_or_default()
                    .iter()
                    .take(room)
                    .cloned(),
            );
        }
    }
}
