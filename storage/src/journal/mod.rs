//! The journal: an append-only log in one directory of segments, with a single writer.
//!
//! The journal owns its segments and the threads that write and preallocate them. The group runtime
//! appends under its own group lock, receives the watermarks through a callback on the writing
//! thread, and reads by location.
//!
//! Invariants:
//! - `durable <= written <= end`.
//! - [`Journal::append`] never returns the same location twice.
//! - Records below `written` are in a file and do not change.
//! - Records below `durable` survive a power cut.
//! - No watermark moves after a failure.
//!
//! The caller decides what records mean and which segments are still needed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};
use leveret_host::sync::{Condvar, WaitMutex};
use leveret_host::thread::{self, JoinHandle, Thread};
use parking_lot::{Mutex, RwLock};

use crate::disk::{Advice, DirLock, Disk, Space};
use crate::error::{AppendError, Failure, JournalError, ReadError, ReplayError};
use crate::record::{self, PAYLOAD_BYTES_MAX, Record, RecordHeader, RecordKind};
use append::Wait;
use background_sync::BackgroundSync;
use config::{JournalConfig, SyncPolicy};
use damage::DamageRegister;
use reader::{SegmentReader, Unread};
use recovery::RecoveryReport;
use segment::{Identity, Segment, SegmentInfo};
use stats::{Counters, JournalStats};
use supply::{Retired, Supply};
use tail::{Pending, Tail};
use walk::{Verify, Walk};
use writer::Writer;

pub(crate) mod append;
mod background_sync;
pub(crate) mod buffers;
mod checksum;
pub(crate) mod config;
pub(crate) mod damage;
mod files;
mod headroom;
pub mod offline;
mod reader;
pub(crate) mod recovery;
mod scan;
pub(crate) mod segment;
mod shrink;
pub(crate) mod stats;
mod supply;
mod tail;
pub(crate) mod walk;
mod watermark;
pub(crate) mod writer;

/// The watermarks after a write or sync. They are reported on the writer thread, or inline by
/// [`Journal::write_soon`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Records below this location are in a file.
    pub written: Location,
    /// Records below this location survive a power cut.
    pub durable: Location,
    /// Set once, in the last report: the journal is poisoned and the node must stop.
    pub failed: Option<Failure>,
}

/// The writer's callback after each write and sync. It must not block, and must not call
/// [`Journal::wait_durable`] or [`Journal::close`].
pub type Events = Box<dyn Fn(Progress) + Send + Sync>;

/// The callback that receives each replayed record at start-up.
pub type Replay<'a> = &'a mut dyn FnMut(Record) -> Result<(), ReplayError>;

/// The state shared by the journal, its writer and its readers.
pub(crate) struct Shared {
    config: JournalConfig,
    disk: Arc<dyn Disk>,
    identity: Identity,
    tail: Mutex<Tail>,
    /// See [`Journal::checksum_in_callers`].
    callers_checksum: AtomicBool,
    /// Notified when the tail has free space again. Used with the `tail` lock.
    room: Condvar,
    written: AtomicU64,
    durable: AtomicU64,
    segments: RwLock<BTreeMap<u32, Arc<Segment>>>,
    damage: DamageRegister,
    supply: Supply,
    background_sync: BackgroundSync,
    counters: Counters,
    events: Events,
    waiters: Mutex<usize>,
    waiters_changed: Condvar,
}

impl Shared {
    fn written(&self) -> Location {
        Location(self.written.load(Ordering::Acquire))
    }

    fn durable(&self) -> Location {
        Location(self.durable.load(Ordering::Acquire))
    }

    fn segment(&self, id: u32) -> Option<Arc<Segment>> {
        self.segments.read().get(&id).cloned()
    }

    fn add_segment(&self, id: u32, file_bytes: u64) -> Arc<Segment> {
        let segment = Arc::new(Segment::new(
            &self.config.dir,
            id,
            file_bytes,
            &self.identity.uuid,
        ));
        self.segments.write().insert(id, Arc::clone(&segment));
        segment
    }

    fn wake_waiters(&self) {
        if *self.waiters.lock() > 0 {
            self.waiters_changed.notify_all();
        }
    }
}

/// The journal of a node, or its pager.
pub struct Journal {
    shared: Arc<Shared>,
    /// The handle for waking the writer thread, or `None` if [`Journal::step`] drives the journal.
    writer_thread: Option<Thread>,
    /// Locked for a whole cycle, by the writer thread or by a caller that writes inline.
    writer: Arc<WaitMutex<Writer>>,
    threads: Mutex<Vec<JoinHandle>>,
    closed: AtomicBool,
    _lock: Box<dyn DirLock>,
}

impl Journal {
    /// Opens or creates the journal in `config.dir`, and replays every record at or after `from`.
    /// `from` is [`Location::ZERO`] or the location of a durable checkpoint.
    ///
    /// # Errors
    /// Damage, a missing segment, an unsupported format, a locked directory, an I/O error, or the
    /// first error of `replay`. Recovery changes no segment until all replayed records are read and
    /// verified.
    pub fn open(
        config: JournalConfig,
        disk: Arc<dyn Disk>,
        events: Events,
        from: Location,
        replay: Replay<'_>,
    ) -> Result<(Arc<Journal>, RecoveryReport), JournalError> {
        Journal::open_with(config, disk, events, from, replay, true)
    }

    /// Like [`Journal::open`], but without threads or a clock, for deterministic tests. Nothing is
    /// written until [`Journal::step`] is called.
    ///
    /// # Errors
    /// As for [`Journal::open`].
    pub fn open_manual(
        config: JournalConfig,
        disk: Arc<dyn Disk>,
        events: Events,
        from: Location,
        replay: Replay<'_>,
    ) -> Result<(Arc<Journal>, RecoveryReport), JournalError> {
        Journal::open_with(config, disk, events, from, replay, false)
    }

    fn open_with(
        config: JournalConfig,
        disk: Arc<dyn Disk>,
        events: Events,
        from: Location,
        replay: Replay<'_>,
        threaded: bool,
    ) -> Result<(Arc<Journal>, RecoveryReport), JournalError> {
        config.check()?;
        let recovered = recovery::recover(&config, &disk, from, replay)?;
        let end = recovered.report.end;
        let active = recovered.active;
        let capacity = u32::try_from(active.file_bytes).unwrap_or(u32::MAX);
        recovered.supply.defer_if_small(end, active.file_bytes);
        recovered.supply.note_active(&*recovered.active_file);
        let damage = DamageRegister::default();
        let skipped = recovered.segments.values();
        let skipped = skipped.filter_map(|segment| segment.skipped_damage.get());
        skipped.for_each(|range| damage.report(range.clone()));
        let shared = Arc::new(Shared {
            damage,
            callers_checksum: AtomicBool::new(false),
            tail: Mutex::new(Tail::new(end, capacity, &config)),
            room: Condvar::default(),
            written: AtomicU64::new(end.0),
            durable: AtomicU64::new(end.0),
            segments: RwLock::new(recovered.segments),
            supply: recovered.supply,
            background_sync: BackgroundSync::default(),
            counters: Counters::default(),
            events,
            waiters: Mutex::new(0),
            waiters_changed: Condvar::default(),
            identity: recovered.identity,
            disk,
            config,
        });
        let writer = Writer::new(
            active,
            recovered.active_file,
            end,
            recovered.report.clean,
            threaded,
        );
        let mut journal = Journal {
            shared,
            writer_thread: None,
            writer: Arc::new(WaitMutex::new(writer)),
            threads: Mutex::new(Vec::new()),
            closed: AtomicBool::new(false),
            _lock: recovered.lock,
        };
        if journal.shared.config.syncs() {
            journal.reserve_if_space_is_low();
        }
        if threaded {
            journal.start()?;
        }
        Ok((Arc::new(journal), recovered.report))
    }

    fn start(&mut self) -> Result<(), JournalError> {
        let failed = JournalError::io("start the threads of", &self.shared.config.dir);
        let spawn = || {
            let shared = Arc::clone(&self.shared);
            let supply = thread::spawn("journal-supply", move || {
                let action = "write and sync a new segment in";
                shared.supply.run(|dir, e| shared.fail(action, dir, e));
            })?;
            let shared = Arc::clone(&self.shared);
            let writer = Arc::clone(&self.writer);
            let writer = thread::spawn("journal-writer", move || {
                let guard = PanicGuard(&shared);
                writer::run(&writer, &shared);
                shared.background_sync.close();
                std::mem::forget(guard);
            });
            if writer.is_err() {
                self.shared.supply.close();
            }
            Ok((writer?, supply))
        };
        let (writer, supply) = spawn().map_err(failed)?;
        let (shared, writer_thread) = (Arc::clone(&self.shared), writer.thread().clone());
        self.writer_thread = Some(writer_thread.clone());
        *self.threads.get_mut() = vec![writer, supply];
        if shared.config.syncs() {
            // The writer ends this thread, and waits for its last sync unless the journal fails.
            let run = move || shared.background_sync.run(&writer_thread);
            let failed = JournalError::io("start the threads of", &self.shared.config.dir);
            thread::spawn("journal-sync", run).map_err(failed)?;
        }
        Ok(())
    }

    /// Queues a record for writing and returns its location. One caller's appends keep their order.
    /// `sync` requests an immediate sync. Otherwise the record is synced with the next awaited
    /// record, or when the sync interval expires.
    ///
    /// The call takes a short lock and wakes the writer at most once. It blocks only while the tail
    /// is full.
    ///
    /// # Errors
    /// The journal is poisoned or closed, the payload is too large, or the kind or a flag is
    /// reserved.
    #[allow(
        clippy::too_many_arguments,
        reason = "the fields of a record, all of them plain"
    )]
    pub fn append(
        &self,
        kind: RecordKind,
        flags: u8,
        group: GroupId,
        index: u64,
        term: u64,
        payload: Bytes,
        sync: bool,
    ) -> Result<Location, AppendError> {
        if kind.is_internal() {
            return Err(AppendError::ReservedKind(kind as u8));
        }
        if flags & record::FLAGS_RESERVED != 0 {
            return Err(AppendError::ReservedFlags(flags));
        }
        let location = Location::ZERO;
        let record = Pending {
            checksum: self.checksum(&payload),
            payload,
            location,
            index,
            term,
            group,
            kind,
            flags,
        };
        let shared = &*self.shared;
        let mut tail = shared.tail.lock();
        if tail.bytes >= shared.config.tail_bytes_max {
            self.wait_for_room(&mut tail);
        }
        let (location, wake) = tail.append(record, Wait::of(sync))?;
        drop(tail);
        if wake {
            self.wake_writer();
        }
        Ok(location)
    }

    /// Appends records as one atomic unit and returns their locations. Each tuple is (group, index,
    /// payload) and becomes an entry of term 0.
    ///
    /// The records are consecutive, and linked by [`record::FLAG_MORE`] and
    /// [`record::FLAG_CONTINUES`]. Recovery discards an incomplete unit, so a crash keeps all of
    /// them or none.
    ///
    /// # Errors
    /// As for [`Journal::append`]. None of the records is then in the journal.
    pub fn append_unit(
        &self,
        records: Vec<(GroupId, u64, Bytes)>,
        sync: bool,
    ) -> Result<Vec<Location>, AppendError> {
        let shared = &*self.shared;
        let count = records.len();
        let largest = records
            .iter()
            .map(|(_, _, payload)| payload.len())
            .max()
            .unwrap_or(0);
        if largest > PAYLOAD_BYTES_MAX {
            return Err(AppendError::TooLarge(largest));
        }
        let checksums: Vec<_> = records.iter().map(|it| self.checksum(&it.2)).collect();
        let mut locations = Vec::with_capacity(count);
        let mut wake = false;
        let mut tail = shared.tail.lock();
        if tail.bytes >= shared.config.tail_bytes_max {
            self.wait_for_room(&mut tail);
        }
        for (at, (group, index, payload)) in records.into_iter().enumerate() {
            let continues = if at > 0 { record::FLAG_CONTINUES } else { 0 };
            let more = if at + 1 < count { record::FLAG_MORE } else { 0 };
            let flags = continues | more;
            let (location, kind) = (Location::ZERO, RecordKind::Entry);
            let pending = Pending {
                checksum: checksums[at],
                payload,
                location,
                index,
                term: 0,
                group,
                kind,
                flags,
            };
            let (location, woken) = tail.append(pending, Wait::of(sync))?;
            locations.push(location);
            wake |= woken;
        }
        drop(tail);
        if wake {
            self.wake_writer();
        }
        Ok(locations)
    }

    #[cold]
    fn wait_for_room(&self, tail: &mut parking_lot::MutexGuard<'_, Tail>) {
        self.shared
            .counters
            .tail_waits
            .fetch_add(1, Ordering::Relaxed);
        while self.writer_thread.is_some()
            && tail.bytes >= self.shared.config.tail_bytes_max
            && tail.check().is_ok()
        {
            tail.waiting_for_room = true;
            self.shared.room.wait(tail);
        }
    }

    fn wake_writer(&self) {
        if let Some(thread) = &self.writer_thread {
            thread.unpark();
        }
    }

    /// Checks that the journal still takes records.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn check_open(&self) -> Result<(), AppendError> {
        self.shared.tail.lock().check()
    }

    /// The exclusive end of the appended records.
    pub fn end(&self) -> Location {
        self.shared.tail.lock().end()
    }

    /// The exclusive end of the records that are written to files.
    pub fn written(&self) -> Location {
        self.shared.written()
    }

    /// The exclusive end of the records that survive a power cut; in a pager, of the written ones.
    pub fn durable(&self) -> Location {
        self.shared.durable()
    }

    /// Requests an immediate sync of all appended records, without waiting for it.
    pub fn request_sync(&self) {
        let mut tail = self.shared.tail.lock();
        let end = tail.end();
        if end > self.durable() && tail.want_sync(end) {
            drop(tail);
            self.wake_writer();
        }
    }

    /// Requests a sync, and blocks until all records below `location` are durable. `location` is
    /// capped at the current end. Not for the hot path.
    ///
    /// # Errors
    /// The journal is poisoned or closed before the records are durable.
    pub fn wait_durable(&self, location: Location) -> Result<(), AppendError> {
        let location = location.min(self.end());
        if self.durable() >= location {
            return Ok(());
        }
        if self.writer_thread.is_none() {
            while self.durable() < location {
                self.shared.tail.lock().want_sync(location);
                if !self.step(false) {
                    self.shared.tail.lock().check()?;
                }
            }
            return Ok(());
        }
        let mut waiters = self.shared.waiters.lock();
        *waiters += 1;
        if self.shared.tail.lock().want_sync(location) {
            self.wake_writer();
        }
        let result = loop {
            if self.durable() >= location {
                break Ok(());
            }
            if let Some(failure) = self.shared.tail.lock().failure() {
                break Err(AppendError::Poisoned(failure));
            }
            if self.closed.load(Ordering::Acquire) {
                break Err(AppendError::Closed);
            }
            self.shared.waiters_changed.wait(&mut waiters);
        };
        *waiters -= 1;
        result
    }

    /// Requests an immediate write of all appended records.
    ///
    /// If the batch is small and the writer thread is asleep, the calling thread writes it and runs
    /// the event callback before it returns. That saves two context switches. Otherwise the writer
    /// thread writes the batch.
    ///
    /// Blocks at most for a write to the page cache, and never for a sync, a new segment or the
    /// writer.
    pub fn write_soon(&self) {
        if self.writer_thread.is_some()
            && let Some(mut writer) = self.writer.try_lock()
        {
            let guard = PanicGuard(&self.shared);
            let written = writer.write_in_line(&self.shared);
            std::mem::forget(guard);
            if written {
                return;
            }
        }
        if self.shared.tail.lock().want_write() {
            self.wake_writer();
        }
    }

    /// The bytes that the journal holds in memory because they are not written yet.
    pub fn pending_bytes(&self) -> u64 {
        self.shared.tail.lock().bytes
    }

    /// Runs one writer cycle in a journal from [`Journal::open_manual`], which writes and syncs the
    /// awaited records. `force` includes all records, as if the sync interval had expired.
    ///
    /// Returns whether any work was done. Does nothing if the journal has a writer thread.
    pub fn step(&self, force: bool) -> bool {
        if self.writer_thread.is_some() {
            return false;
        }
        let did = self.writer.lock().step(&self.shared, force);
        self.shared.supply.work();
        did
    }

    /// Reads the record at `location` and verifies its checksums.
    ///
    /// # Errors
    /// The record is damaged, its segment was removed, or no record starts at `location`.
    pub fn read(&self, location: Location) -> Result<Record, ReadError> {
        if location >= self.written()
            && let Some(record) = self.read_tail(location)?
        {
            return Ok(record);
        }
        let segment = self.shared.segment(location.segment());
        let segment = segment.ok_or(ReadError::NoSegment(location))?;
        let limit = self.readable_end(&segment);
        let offset = location.offset() as usize;
        if offset >= limit {
            return Err(ReadError::NotARecord(location));
        }
        let read = SegmentReader::open(&*self.shared.disk, segment, offset, limit)
            .and_then(|mut reader| reader.record(offset, Verify::All));
        match read {
            Ok((parsed, _)) if parsed.header.kind.is_internal() => {
                Err(ReadError::NotARecord(location))
            }
            Ok((parsed, payload)) => Ok(Record {
                header: parsed.header,
                location,
                payload,
            }),
            Err(Unread::Damaged(_)) if !self.has_segment(location.segment()) => {
                Err(ReadError::NoSegment(location))
            }
            Err(unread) => {
                if let Unread::Damaged(range) = &unread {
                    self.damage().report(range.clone());
                }
                Err(unread.into())
            }
        }
    }

    /// The record at `location` if it is in memory; `None` if it was written meanwhile.
    fn read_tail(&self, location: Location) -> Result<Option<Record>, ReadError> {
        let mut found = Vec::with_capacity(1);
        let tail = self.shared.tail.lock();
        tail.records_from(location, 1, &mut found);
        let written = self.written();
        let end = tail.end();
        drop(tail);
        match found.pop() {
            Some(record) if record.location == location => Ok(Some(record.into_record())),
            _ if location < written => Ok(None),
            _ if location >= end => Err(ReadError::PastEnd(location)),
            _ => Err(ReadError::NotARecord(location)),
        }
    }

    /// The end of a segment's immutable bytes.
    fn readable_end(&self, segment: &Segment) -> usize {
        let written = self.written();
        if let Some(end) = segment.sealed_end() {
            end as usize
        } else if written.segment() == segment.id {
            written.offset() as usize
        } else {
            segment.file_bytes as usize
        }
    }

    /// Iterates over the records from `from` to the end of the journal, including any that are
    /// appended meanwhile. `from` is a record's location, an earlier end of the journal, or
    /// [`Location::ZERO`] for the oldest record.
    pub fn walk(&self, from: Location) -> Walk<'_> {
        Walk::new(self, from, u32::MAX, Verify::All)
    }

    /// Like [`Journal::walk`], but stops at the end of the segment of `from`, so later segments
    /// need not exist.
    pub fn walk_segment(&self, from: Location) -> Walk<'_> {
        Walk::new(self, from, from.segment(), Verify::All)
    }

    /// Like [`Journal::walk`], but `verify` selects the checksums to verify.
    pub fn walk_with(&self, from: Location, verify: Verify) -> Walk<'_> {
        Walk::new(self, from, u32::MAX, verify)
    }

    /// Asks the kernel to load `bytes` bytes at `location`, at most to the end of the segment. Does
    /// not wait.
    pub fn prefetch(&self, location: Location, bytes: usize) {
        let start = u64::from(location.offset());
        let range = start..start.saturating_add(bytes as u64);
        self.advise(location.segment(), range, Advice::WillNeed);
    }

    /// Drops a segment from the page cache, so that the next read comes from the disk.
    pub fn release(&self, segment: u32) {
        self.advise(segment, 0..u64::MAX, Advice::DontNeed);
    }

    /// Lists the sealed segments and the active one, in order.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        let segments: Vec<_> = self.shared.segments.read().values().cloned().collect();
        let active = self.written().segment();
        let info = |segment: &Arc<Segment>| SegmentInfo {
            id: segment.id,
            bytes_used: self.readable_end(segment) as u64,
            file_bytes: segment.file_bytes,
            sealed: segment.id < active,
        };
        segments.iter().map(info).collect()
    }

    /// The size of a new segment.
    pub fn segment_size_bytes(&self) -> u32 {
        self.shared.config.segment_size_bytes
    }

    /// Removes a sealed segment. Bytes that readers hold stay valid, and the file is reused only if
    /// no reader refers to it. The removal is not immediately durable, so the segment may reappear
    /// after a crash.
    ///
    /// # Errors
    /// [`JournalError::NotSealed`] if the segment is active or does not exist.
    pub fn remove_segment(&self, id: u32) -> Result<(), JournalError> {
        if id >= self.written().segment() {
            return Err(JournalError::NotSealed(id));
        }
        let removed = self.shared.segments.write().remove(&id);
        let segment = removed.ok_or(JournalError::NotSealed(id))?;
        let path = segment.path.clone();
        let file_bytes = segment.file_bytes;
        let is_intact = !self.damage().forget(id);
        let reusable = is_intact && Arc::into_inner(segment).is_some_and(|s| !s.in_use());
        self.shared
            .counters
            .segments_removed
            .fetch_add(1, Ordering::Relaxed);
        self.shared.supply.retire(Retired {
            path,
            file_bytes,
            reusable,
        });
        Ok(())
    }

    /// Reads a sealed segment from one end to the other and verifies all of it.
    ///
    /// # Errors
    /// The first damage, with file and offset.
    pub fn verify(&self, id: u32) -> Result<(), JournalError> {
        let sealed = id < self.written().segment();
        let segment = self.shared.segment(id).filter(|_| sealed);
        let segment = segment.ok_or(JournalError::NotSealed(id))?;
        match self
            .walk_segment(Location::new(id, 0))
            .find_map(Result::err)
        {
            None => Ok(()),
            Some(ReadError::Damaged(damage)) => Err(JournalError::Damaged(damage)),
            Some(ReadError::Io { source, .. }) => {
                Err(JournalError::io("read", &segment.path)(source))
            }
            Some(_) => Err(JournalError::NotSealed(id)),
        }
    }

    /// The journal's counters since it was opened.
    pub fn stats(&self) -> JournalStats {
        let mut stats = self.shared.counters.read();
        (stats.appends, stats.append_bytes) = self.shared.tail.lock().appended();
        stats
    }

    /// Returns the size and free space of the journal's file system.
    ///
    /// # Errors
    /// An I/O error.
    pub fn space(&self) -> std::io::Result<Space> {
        self.shared.disk.space(&self.shared.config.dir)
    }

    /// Whether the last attempt to preallocate the next segment failed, usually for lack of space.
    /// If that persists until the current segment is full, the journal fails. A journal that
    /// writes into the space of the disk reserve is starved too.
    pub fn is_starved(&self) -> bool {
        self.shared.supply.is_starved()
    }

    /// The space that the writes to a segment need although its file is allocated.
    pub(crate) fn unreserved_segment_bytes(&self) -> u64 {
        if self.shared.supply.copies_on_write() {
            self.shared.config.segment_size_bytes.into()
        } else {
            0
        }
    }

    pub(crate) fn note_complete_reserve(&self) {
        self.shared.supply.note_complete_reserve();
    }

    /// Asks for the second segment of a new journal at once if free space is low, so that the
    /// journal has its reserve before the disk is full. The owner calls this periodically.
    ///
    /// Returns `true` if space is low and that segment is not allocated yet.
    pub fn reserve_if_space_is_low(&self) -> bool {
        let supply = &self.shared.supply;
        if !supply.is_unreserved() || !supply.is_space_low() {
            return false;
        }
        supply.end_deferral();
        supply.is_unreserved()
    }

    /// Whether there is space for `bytes` of nonessential appends. While the next segment cannot be
    /// allocated, the end of the current one is reserved for essential appends.
    pub fn has_room(&self, bytes: u64) -> bool {
        /// An eighth of the segment is reserved.
        const KEPT_SHARE: u64 = 8;
        if bytes > u64::from(self.shared.config.segment_size_bytes) {
            // An oversize record needs a larger file than the preallocated one.
            let has_space = || self.space().is_ok_and(|s| s.available_bytes > bytes);
            return !self.is_starved() && !self.reserve_if_space_is_low() && has_space();
        }
        self.leaves(KEPT_SHARE, bytes)
    }

    /// Like `has_room`, for a caller that does not wait for its earlier appends. Those may already
    /// need segments that are not allocated yet.
    pub fn has_room_in_burst(&self, bytes: u64) -> bool {
        let ahead = self
            .end()
            .segment()
            .saturating_sub(self.written().segment());
        let needed = (u64::from(ahead) + 1) * u64::from(self.shared.config.segment_size_bytes);
        self.has_room(bytes)
            && (ahead == 0
                || self
                    .space()
                    .is_ok_and(|space| space.available_bytes > needed))
    }

    /// Like `has_room`, for essential appends that can still be skipped as a last resort. The
    /// remaining space is reserved for the next start.
    pub fn has_last_room(&self, bytes: u64) -> bool {
        /// A start needs a few hundred bytes.
        const KEPT_SHARE: u64 = 64;
        self.leaves(KEPT_SHARE, bytes)
    }

    /// Whether another segment will be available, or 1/`share` of the current one stays free after
    /// `bytes` more.
    fn leaves(&self, share: u64, bytes: u64) -> bool {
        if !self.is_starved() && !self.shared.supply.is_unreserved() {
            return true;
        }
        if !self.shared.config.syncs() && self.shared.supply.is_on_reserve() {
            // A pager leaves the rest of the reserve to the journal.
            return false;
        }
        let (end, capacity) = self.shared.tail.lock().place();
        let taken = u64::from(end.offset()) + u64::from(capacity) / share;
        // The next preallocation can fail before the first write to a new segment has ended.
        let has_file = end.segment() == self.written().segment()
            || self.shared.supply.is_last_taken(end.segment());
        let fits = has_file && taken + bytes <= u64::from(capacity);
        fits || !(self.is_starved() || self.reserve_if_space_is_low())
    }

    /// Removes the spare files, unless the next segment may still need one.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove_spares(&self) -> std::io::Result<()> {
        self.shared.supply.remove_spares()
    }

    /// Calls `hook` after each attempt to preallocate a segment, successful or not. The hook runs
    /// on a journal thread and must not block for long. Only the first call has an effect.
    pub fn on_segment(&self, hook: impl Fn() + Send + Sync + 'static) {
        self.shared.supply.on_try(Box::new(hook));
    }

    /// The journal's identity, which all of its segments and checkpoints store.
    pub fn uuid(&self) -> [u8; 16] {
        self.shared.identity.uuid
    }

    /// Like [`Journal::close`], but omits the clean-shutdown mark, so the next start assumes a
    /// crash.
    pub fn close_unmarked(&self) {
        self.shared.tail.lock().leave_unmarked();
        self.close();
    }

    /// Writes and syncs all appended records, and stops the threads. Later appends fail, but reads
    /// still work.
    pub fn close(&self) {
        if self.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        self.shared.tail.lock().close();
        self.shared.room.notify_all();
        self.wake_writer();
        if self.writer_thread.is_none() {
            self.writer.lock().step(&self.shared, true);
        }
        // Join the writer first, because it may need one more segment.
        let mut threads = std::mem::take(&mut *self.threads.lock()).into_iter();
        join(threads.next());
        self.shared.supply.close();
        threads.for_each(|thread| join(Some(thread)));
        self.shared.waiters_changed.notify_all();
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // Dropping a journal without threads simulates a crash, so that tests control every write.
        if self.writer_thread.is_some() {
            // A drop without `close` is not a clean shutdown. With a mark, a failed start would
            // hide the crash that preceded it.
            self.close_unmarked();
        }
    }
}

/// Joins a thread, unless it is the current one. That happens if the event callback drops the last
/// handle of the journal.
fn join(thread: Option<JoinHandle>) {
    if let Some(thread) = thread.filter(|t| !t.thread().is_current()) {
        // The thread has already reported any panic as a failure.
        let _ = thread.join();
    }
}

/// Poisons the journal if the writer panics, so that no caller waits for it forever.
struct PanicGuard<'a>(&'a Shared);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        let error = std::io::Error::other("the journal's writer panicked");
        let failure_path = self.0.config.dir.clone();
        self.0.fail("write to", &failure_path, &error);
    }
}

impl Pending {
    fn header(&self) -> RecordHeader {
        RecordHeader {
            kind: self.kind,
            flags: self.flags,
            group: self.group,
            index: self.index,
            term: self.term,
            len: self.payload.len() as u32,
            durable: Location::ZERO,
        }
    }

    fn into_record(self) -> Record {
        Record {
            header: self.header(),
            location: self.location,
            payload: self.payload,
        }
    }
}
