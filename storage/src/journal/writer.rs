//! The writer implements group commit: it writes the pending records, syncs them on request, and
//! publishes the watermarks.
//!
//! A cycle is one `pwritev`, one `fdatasync` and an update of the watermark file. Records that
//! arrive during the sync form the next batch. The same code runs on the writer thread or, without
//! one, inline ([`super::Journal::step`]). A caller also writes a small batch inline while the
//! thread sleeps ([`super::Journal::write_soon`]), but leaves syncs and new segments to the thread.
//! If callers wait for writes, or the host has many cores, a long sync runs
//! [in the background](super::background_sync).
//!
//! Ordering guarantees:
//! - Headers, and the checksums that callers have left out, are computed just before the write.
//! - `written` advances after the write, and `durable` after the sync.
//! - A segment is sealed and synced before any record is written to the next.
//!
//! The first error poisons the journal, unless the [reserve](crate::reserve) has the missing space.

#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use leveret_bytes::Location;
use leveret_host::sync::WaitMutex;
use leveret_host::{Age, invariant};

use super::segment::{SEGMENT_HEADER_BYTES, Segment};
use super::tail::{Pending, Work};
use super::watermark::Watermark;
use super::{Progress, Shared, SyncPolicy};
use crate::disk::DiskFile;
use crate::error::Failure;
use crate::record::{ALIGN_BYTES, FLAG_MORE, HEADER_BYTES, RawHeader, RecordKind, payload_crc};

/// Payloads up to this size are copied into the encode buffer. Larger ones are written without a
/// copy.
const COPY_BYTES_MAX: usize = 2048;
/// The encoded size at which a write call is issued.
const WRITE_BYTES_MAX: usize = 2 << 20;
/// The capacity that the encode buffer keeps between cycles.
const BUFFER_KEPT_BYTES: usize = 1 << 20;
/// The time after which a pager writes records that no caller waits for.
const PAGER_INTERVAL: Duration = Duration::from_millis(100);
/// The longest sleep of a writer's thread, so that an idle one calls [`BEFORE_SLEEP`] too.
const SLEEP_MAX: Duration = Duration::from_secs(5);
/// On a fast disk, a sync of fewer bytes is too short to be worth the two wakeups of a background
/// sync. Small segments lower it in proportion.
const BACKGROUND_BYTES_MIN: u32 = 128 << 10;
/// A sync that takes this long is slow, whatever its size. The two wakeups add little to it.
const SLOW_SYNC: Duration = Duration::from_millis(5);
/// The same for a sync beside which a caller has waited for a write.
const SLOW_CONTENDED_SYNC: Duration = Duration::from_micros(500);
/// The disk counts as slow until this many syncs in a row were fast.
const FAST_SYNCS_MIN: u32 = 64;
/// The unsynced bytes at which a background sync starts although none is due. This shortens the
/// next sync that a confirm or a new segment waits for.
const EARLY_SYNC_BYTES: u32 = 1 << 20;
/// The unsynced bytes at which the writer waits for the background sync.
const UNSYNCED_BYTES_MAX: u32 = 16 << 20;

static BEFORE_SLEEP: OnceLock<fn()> = OnceLock::new();

/// Makes the writer threads of this process call `hook` before each sleep, and every few seconds
/// while they are idle. Only the first call has an effect.
pub fn set_writer_sleep_hook(hook: fn()) {
    BEFORE_SLEEP.get_or_init(|| hook);
}

/// One buffer of a vectored write.
enum Piece {
    /// The encode buffer from the previous piece up to this offset.
    Encoded(usize),
    /// The payload of the record at this index in the batch.
    Payload(usize),
}

/// The writer's private state.
pub(super) struct Writer {
    segment: Arc<Segment>,
    file: Arc<dyn DiskFile>,
    /// The writer's copies of the watermarks, published later. The next write goes to `written`.
    written: Location,
    durable: Location,
    /// The end of the last complete unit that was encoded, and of the last durable one. Recovery
    /// cuts an incomplete unit even if its first records are durable.
    units_end: Location,
    durable_units_end: Location,
    /// The values of `written` and `units_end` that the background sync in flight covers.
    syncing: Option<(Location, Location)>,
    /// Whether long syncs run in the background.
    overlaps: bool,
    /// The syncs since the last slow one.
    fast_syncs: u32,
    watermark: Option<Watermark>,
    buffer: Vec<u8>,
    pieces: Vec<Piece>,
    pieces_bytes: usize,
    /// The end of the previous run's clean-shutdown mark, if it left one.
    marked: Option<Location>,
    threaded: bool,
    /// The previous batch's vector, kept for reuse.
    emptied: Vec<Pending>,
}

/// Runs the writer thread until the journal closes or fails. `writer` is unlocked while it sleeps.
pub(super) fn run(writer: &WaitMutex<Writer>, shared: &Shared) {
    loop {
        let mut writer = writer.lock();
        if let Err(Failed(action, error)) = writer.collect_sync(shared, false) {
            shared.fail(action, &writer.segment.path, &error);
        }
        let work = writer.next_work(shared, Some(leveret_host::now()), false);
        match work {
            // The journal was poisoned outside this thread's cycles, such as by an inline write.
            Work::Over => return,
            Work::Sleep(time) => {
                let due_in = writer.watermark.as_ref().and_then(Watermark::sync_due_in);
                if due_in == Some(Duration::ZERO) {
                    let file = writer.watermark.as_mut().and_then(Watermark::take_unsynced);
                    // Callers do their small writes themselves meanwhile.
                    drop(writer);
                    sync_watermark(shared, file);
                    continue;
                }
                let time = time.into_iter().chain(due_in).min();
                drop(writer);
                if let Some(hook) = BEFORE_SLEEP.get() {
                    hook();
                }
                leveret_host::thread::park_timeout(time.unwrap_or(SLEEP_MAX));
            }
            Work::Cycle {
                batch,
                sync_below,
                closing,
            } => {
                if !writer.cycle(shared, batch, sync_below, closing) || closing {
                    return;
                }
            }
        }
    }
}

/// Makes the watermark file durable. A failure poisons the journal.
fn sync_watermark(shared: &Shared, file: Option<Arc<dyn DiskFile>>) {
    if let Some(Err(error)) = file.map(|file| file.sync_data()) {
        shared.fail("sync the watermark file in", &shared.config.dir, &error);
    }
}

/// A failed operation and its I/O error.
struct Failed(&'static str, io::Error);

impl Writer {
    pub(super) fn new(
        segment: Arc<Segment>,
        file: Arc<dyn DiskFile>,
        end: Location,
        clean: bool,
        threaded: bool,
    ) -> Writer {
        Writer {
            segment,
            file,
            written: end,
            durable: end,
            units_end: end,
            durable_units_end: end,
            syncing: None,
            overlaps: false,
            fast_syncs: 0,
            watermark: None,
            buffer: Vec::new(),
            pieces: Vec::new(),
            pieces_bytes: 0,
            marked: clean.then_some(end),
            threaded,
            emptied: Vec::new(),
        }
    }

    pub(super) fn durable_units_end(&self) -> Location {
        self.durable_units_end
    }

    /// Updates `watermark` now and after each sync.
    pub(super) fn keep_watermark(&mut self, mut watermark: Watermark) -> io::Result<()> {
        watermark.update(self.durable_units_end)?;
        self.watermark = Some(watermark);
        Ok(())
    }

    fn sync_watermark(&mut self, shared: &Shared) {
        let file = self.watermark.as_mut().and_then(Watermark::take_unsynced);
        sync_watermark(shared, file);
    }

    /// Writes a small pending batch on the calling thread, without waking the writer thread.
    /// Returns `false` if the batch is left to that thread. A failed write poisons the journal and
    /// returns `true`, because no work remains.
    pub(super) fn write_in_line(&mut self, shared: &Shared) -> bool {
        if self.syncing.is_some() {
            // A stalled sync can block writes to its file.
            return false;
        }
        let batch = {
            let mut tail = shared.tail.lock();
            tail.recycle(std::mem::take(&mut self.emptied));
            tail.take_small(self.segment.id, self.durable)
        };
        let Some(batch) = batch else {
            return false;
        };
        self.cycle(shared, batch, Location::ZERO, false);
        true
    }

    /// Runs one cycle without a thread. Writes the due records, or all if `force`, and syncs them.
    /// Returns whether any work was done.
    pub(super) fn step(&mut self, shared: &Shared, force: bool) -> bool {
        match self.next_work(shared, None, force) {
            Work::Sleep(_) if force => {
                self.sync_watermark(shared);
                false
            }
            Work::Sleep(_) | Work::Over => false,
            Work::Cycle {
                batch,
                sync_below,
                closing,
            } => self.cycle(shared, batch, sync_below, closing),
        }
    }

    fn next_work(&mut self, shared: &Shared, now: Option<Instant>, force: bool) -> Work {
        let interval = match shared.config.sync {
            SyncPolicy::Always { interval_ms } => Duration::from_millis(interval_ms),
            SyncPolicy::Never => PAGER_INTERVAL,
        };
        let mut tail = shared.tail.lock();
        if tail.failure().is_some() {
            return Work::Over;
        }
        tail.recycle(std::mem::take(&mut self.emptied));
        self.overlaps = self.threaded && tail.has_awaited_writes();
        // The next sync cannot start before the one in flight has ended, which wakes this thread.
        let settled = self.syncing.map_or(self.durable, |_| self.written);
        tail.next_work(settled, interval, now, force)
    }

    /// Writes a batch and syncs it if requested. On failure, poisons the journal and returns
    /// `false`.
    fn cycle(
        &mut self,
        shared: &Shared,
        batch: Arc<Vec<Pending>>,
        sync_below: Location,
        closing: bool,
    ) -> bool {
        match self.try_cycle(shared, &batch, sync_below, closing) {
            Ok(()) => {
                // This is the last reference: readers only copy records, under the tail's lock.
                self.emptied = Arc::into_inner(batch).unwrap_or_default();
                self.emptied.clear();
                true
            }
            Err(Failed(action, error)) => {
                shared.fail(action, &self.segment.path, &error);
                false
            }
        }
    }

    fn try_cycle(
        &mut self,
        shared: &Shared,
        batch: &[Pending],
        sync_below: Location,
        closing: bool,
    ) -> Result<(), Failed> {
        if !batch.is_empty() {
            shared.counters.batch_records.record(batch.len() as u64);
            self.write_batch(shared, batch)?;
            shared.wrote(batch, self.written);
        }
        if closing {
            self.write_mark(shared)?;
        }
        if !shared.config.syncs() {
            self.durable = self.written;
            shared.publish(self.written, self.durable);
            return Ok(());
        }
        if !batch.is_empty() {
            shared.publish(self.written, self.durable);
        }
        self.collect_sync(
            shared,
            closing || self.unsynced_bytes() >= UNSYNCED_BYTES_MAX,
        )?;
        if self.syncing.is_some() {
            return Ok(());
        }
        let is_due = self.durable < sync_below || closing;
        let background_bytes = if !is_due {
            EARLY_SYNC_BYTES
        } else if self.fast_syncs < FAST_SYNCS_MIN && self.durable < self.written {
            0
        } else {
            BACKGROUND_BYTES_MIN.min(shared.config.segment_size_bytes / 512)
        };
        // A sync of this size takes the processor about as long as the copies before it.
        let large_bytes = EARLY_SYNC_BYTES.min(shared.config.segment_size_bytes / 64);
        let is_bottleneck = self.threaded
            && is_due
            && shared.callers_checksum.load(Relaxed)
            && self.unsynced_bytes() >= large_bytes;
        if (self.overlaps || is_bottleneck) && !closing && self.unsynced_bytes() >= background_bytes
        {
            leveret_host::reached("the journal syncs in the background");
            self.syncing = Some((self.written, self.units_end));
            shared.background_sync.start(Arc::clone(&self.file));
        } else if is_due && self.durable < self.written {
            self.sync(shared)?;
            shared.publish(self.written, self.durable);
        }
        if closing {
            self.sync_watermark(shared);
        }
        Ok(())
    }

    fn sync(&mut self, shared: &Shared) -> Result<(), Failed> {
        let start = leveret_host::now();
        self.file.sync_data().map_err(|e| Failed("sync", e))?;
        self.count_sync(shared, start.age());
        // The kernel reports a failed write to only one of two concurrent syncs.
        self.collect_sync(shared, true)?;
        self.set_durable(self.written, self.units_end)
    }

    fn count_sync(&mut self, shared: &Shared, took: Duration) {
        shared.counters.synced(took);
        let slow = if std::mem::take(&mut shared.tail.lock().has_write_waited) {
            SLOW_CONTENDED_SYNC
        } else {
            SLOW_SYNC
        };
        self.fast_syncs = if took < slow {
            self.fast_syncs.saturating_add(1)
        } else {
            0
        };
    }

    /// Publishes the result of the background sync if it has ended, or with `blocks` once it ends.
    fn collect_sync(&mut self, shared: &Shared, blocks: bool) -> Result<(), Failed> {
        if let Some((end, units_end)) = self.syncing
            && let Some(result) = shared.background_sync.take_result(blocks)
        {
            self.syncing = None;
            self.count_sync(shared, result.map_err(|e| Failed("sync", e))?);
            if shared.tail.lock().failure().is_none() {
                self.set_durable(end, units_end)?;
                shared.publish(self.written, self.durable);
            }
        }
        Ok(())
    }

    fn set_durable(&mut self, end: Location, units_end: Location) -> Result<(), Failed> {
        debug_assert!(
            self.durable_units_end <= units_end && units_end <= end,
            "the watermark file goes from {} to {units_end}, with the journal durable up to {end}",
            self.durable_units_end
        );
        self.durable_units_end = units_end;
        if let Some(watermark) = &mut self.watermark {
            let updated = watermark.update(units_end);
            updated.map_err(|e| Failed("write the watermark file for", e))?;
        }
        self.durable = end;
        Ok(())
    }

    /// The offset up to which the current segment is durable. Earlier segments are synced.
    fn durable_offset(&self) -> u32 {
        if self.durable.segment() == self.segment.id {
            self.durable.offset()
        } else {
            SEGMENT_HEADER_BYTES
        }
    }

    fn unsynced_bytes(&self) -> u32 {
        self.written.offset() - self.durable_offset()
    }

    fn write_batch(&mut self, shared: &Shared, batch: &[Pending]) -> Result<(), Failed> {
        for (number, record) in batch.iter().enumerate() {
            if record.location.segment() != self.segment.id {
                self.flush(shared, batch)?;
                self.roll(shared, record)?;
            }
            self.encode(record, number);
            if record.flags & FLAG_MORE == 0 {
                let end = record.location.offset() + record.stored() as u32;
                self.units_end = Location::new(self.segment.id, end);
            }
            if self.pieces_bytes >= WRITE_BYTES_MAX {
                self.flush(shared, batch)?;
            }
        }
        self.flush(shared, batch)
    }

    /// Encodes a record for the next write.
    fn encode(&mut self, record: &Pending, number: usize) {
        debug_assert_eq!(
            record.location,
            Location::new(
                self.segment.id,
                self.written.offset() + self.pieces_bytes as u32
            ),
            "a record is written to another location than its append returned"
        );
        let header = RawHeader {
            kind: record.kind,
            flags: record.flags,
            group: record.group,
            index: record.index,
            term: record.term,
            len: record.payload.len() as u32,
            durable_offset: self.durable_offset(),
        };
        let crc = match record.checksum {
            Some(known) if known.seed == self.segment.seed => known.crc,
            _ => payload_crc(&record.payload, self.segment.seed),
        };
        self.buffer.extend_from_slice(&header.encode(
            self.segment.seed,
            record.location.offset(),
            crc,
        ));
        if record.payload.len() <= COPY_BYTES_MAX {
            self.buffer.extend_from_slice(&record.payload);
        } else {
            self.pieces.push(Piece::Encoded(self.buffer.len()));
            self.pieces.push(Piece::Payload(number));
        }
        let padding = record.stored() - HEADER_BYTES - record.payload.len();
        self.buffer.extend_from_slice(&[0; ALIGN_BYTES][..padding]);
        self.pieces_bytes += record.stored();
    }

    fn write_pieces(&self, batch: &[Pending]) -> io::Result<()> {
        let offset = u64::from(self.written.offset());
        if self.pieces.is_empty() {
            self.file
                .write_all_at(&mut [IoSlice::new(&self.buffer)], offset)
        } else {
            let mut slices = Vec::with_capacity(self.pieces.len() + 1);
            let mut start = 0;
            for piece in &self.pieces {
                match *piece {
                    Piece::Encoded(end) => {
                        slices.push(IoSlice::new(
                            self.buffer.get(start..end).unwrap_or_default(),
                        ));
                        start = end;
                    }
                    Piece::Payload(number) => {
                        let payload = batch.get(number).map(|record| record.payload.as_ref());
                        slices.push(IoSlice::new(payload.unwrap_or_default()));
                    }
                }
            }
            slices.push(IoSlice::new(self.buffer.get(start..).unwrap_or_default()));
            self.file.write_all_at(&mut slices, offset)
        }
    }

    /// Writes the encoded records.
    fn flush(&mut self, shared: &Shared, batch: &[Pending]) -> Result<(), Failed> {
        if self.pieces_bytes == 0 {
            return Ok(());
        }
        while let Err(error) = self.write_pieces(batch) {
            if !shared.supply.use_reserve(&error) {
                return Err(Failed("write", error));
            }
        }
        let bytes = self.pieces_bytes;
        shared.counters.writes.fetch_add(1, Relaxed);
        shared
            .counters
            .written_bytes
            .fetch_add(bytes as u64, Relaxed);
        shared.supply.wrote(bytes as u64);
        self.written = Location::new(self.segment.id, self.written.offset() + bytes as u32);
        self.pieces.clear();
        self.pieces_bytes = 0;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_KEPT_BYTES);
        Ok(())
    }

    /// Seals and syncs the current segment, and switches to the one that starts with `first`.
    fn roll(&mut self, shared: &Shared, first: &Pending) -> Result<(), Failed> {
        self.encode(&Pending::own_record(RecordKind::Seal, self.written), 0);
        self.flush(shared, &[])?;
        if shared.config.syncs() {
            self.sync(shared)?;
        } else {
            self.durable = self.written;
        }
        debug_assert!(
            self.durable == self.written && self.syncing.is_none(),
            "a segment is sealed at {}, but is durable up to {}, with the sync {:?} in flight",
            self.written,
            self.durable,
            self.syncing
        );
        self.segment.seal(self.written.offset());
        shared.publish(self.written, self.durable);

        let id = first.location.segment();
        debug_assert_eq!(id, self.segment.id + 1, "the journal skips a segment");
        let needed = SEGMENT_HEADER_BYTES as usize + first.stored() + HEADER_BYTES;
        let needed = needed.next_multiple_of(4096) as u64;
        let (ready, waited) = shared
            .supply
            .take(id, needed, self.threaded)
            .map_err(|e| Failed("make the segment after", e))?;
        let counters = &shared.counters;
        counters.segments_started.fetch_add(1, Relaxed);
        counters
            .segments_recycled
            .fetch_add(u64::from(ready.recycled), Relaxed);
        counters.segment_waits.fetch_add(u64::from(waited), Relaxed);
        self.segment = shared.add_segment(id, ready.file_bytes);
        shared.supply.note_active(&*ready.file);
        self.file = ready.file;
        self.written = Location::new(id, SEGMENT_HEADER_BYTES);
        if let Some(next) = id.checked_add(1) {
            shared.supply.want(next);
        }
        Ok(())
    }

    /// Writes the clean-shutdown mark, a last record that proves all earlier ones durable.
    fn write_mark(&mut self, shared: &Shared) -> Result<(), Failed> {
        if self.marked == Some(self.written) {
            return Ok(());
        }
        if shared.config.syncs() && self.durable < self.written {
            self.sync(shared)?;
        }
        let Some(mark) = shared.tail.lock().append_mark() else {
            return Ok(());
        };
        self.encode(&mark, 0);
        self.flush(shared, &[])
    }
}

impl Shared {
    /// Removes a written batch from the tail and wakes blocked appenders. The watermark advances
    /// first, so that a reader always finds a record in either the file or the tail.
    fn wrote(&self, batch: &[Pending], written: Location) {
        let bytes: usize = batch.iter().map(Pending::stored).sum();
        self.advance_written(written);
        let mut tail = self.tail.lock();
        invariant!(
            written <= tail.end,
            "the journal is written up to {written}, beyond its end at {}",
            tail.end
        );
        debug_assert!(
            tail.bytes >= bytes as u64,
            "the journal has written {bytes} bytes of a tail that counts {}",
            tail.bytes
        );
        tail.forget_inflight();
        tail.bytes = tail.bytes.saturating_sub(bytes as u64);
        if tail.waiting_for_room {
            tail.waiting_for_room = false;
            self.room.notify_all();
        }
    }

    fn advance_written(&self, written: Location) {
        let before = Location(self.written.swap(written.0, Release));
        invariant!(
            before <= written,
            "the journal's written location falls from {before} to {written}"
        );
    }

    fn publish(&self, written: Location, durable: Location) {
        invariant!(
            durable <= written,
            "the journal is durable up to {durable}, but written only up to {written}"
        );
        self.advance_written(written);
        let before = Location(self.durable.swap(durable.0, Release));
        invariant!(
            before <= durable,
            "the journal's durable location falls from {before} to {durable}"
        );
        if before != durable {
            self.wake_waiters();
        }
        (self.events)(Progress {
            written,
            durable,
            failed: None,
        });
    }

    /// Poisons the journal. Only the first failure is kept.
    pub(super) fn fail(&self, action: &'static str, path: &Path, error: &io::Error) {
        let failure = Failure {
            action,
            path: Arc::from(path),
            message: Arc::from(error.to_string()),
        };
        tracing::error!(
            "the journal accepts no more writes: {failure}; confirmed messages are already on \
             disk. Fix the disk, then restart the node"
        );
        self.tail.lock().fail(failure.clone());
        self.room.notify_all();
        self.wake_waiters();
        (self.events)(Progress {
            written: self.written(),
            durable: self.durable(),
            failed: Some(failure),
        });
    }
}
