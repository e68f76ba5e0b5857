//! Segment preallocation: prepares the next file before the writer needs it.
//!
//! A new file is allocated, zero-filled and synced, so that a later `fdatasync` has no metadata to
//! write. That halves the sync time of small batches. Filling stops if the writer keeps the disk
//! busy or waits for the file, because it would then cost more than it saves (see
//! docs/internals/journal.md). The file of a removed segment is reused without filling, because its
//! old checksums are invalid under the new segment number. In both cases the header is written and
//! synced under a spare name; then the file is renamed and the directory is synced.
//!
//! The writer takes files from the [`Supply`], the journal returns removed ones, and a background
//! thread prepares them. Without that thread the work runs inline. While the disk lacks the space,
//! the thread allocates nothing, and the writer fails only when an append needs the file.
//! The owner thus has the rest of
//! the current segment to block publishers. It learns of the state through [`Supply::is_starved`]
//! and a hook that runs after each attempt.
//!
//! Where every write needs new space, files are neither filled nor reused, and the
//! [reserve](crate::reserve) holds the space for the rest of the current segment.
//!
//! A new journal begins small: its first segment is short, and the second is *deferred*, that is,
//! not created until an eighth of the first is used or free space runs low. A journal that is
//! [shrunk](super::Journal::shrink) continues in the same way.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_bytes::Location;
use leveret_host::sync::Condvar;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::segment::{Identity, encode_header, segment_path, spare_path};
use crate::disk::{Disk, DiskFile};
use crate::reserve;

/// The zeros that are written and synced in one step. A step can delay a sync of records by one
/// millisecond on a disk that writes 500 MB/s.
const FILL_BYTES: usize = 512 << 10;
/// Filling stops if the writer writes more than this during one step.
const FILL_BESIDE_BYTES: u64 = FILL_BYTES as u64 / 4;
/// Free space is low below this many segments.
const LOW_SEGMENTS: u64 = 4;
/// Maximum size of the first segment of a durable journal, unless free space is low.
const FIRST_BYTES: u64 = 8 << 20;
/// The second segment is deferred until 1/`DEFER_SHARE` of the first is used. The rest of the first
/// takes the appends while the second is prepared, or until publishers are blocked if it cannot be.
const DEFER_SHARE: u64 = 8;
/// Maximum size of a pager's first segment, so that a node can start on a nearly full disk. Paging
/// waits until the next segment has space.
const PAGER_FIRST_BYTES: u64 = 64 << 10;
/// The fallback segment size if start-up finds no space for a full one. It is enough for consumers
/// to free some space.
const START_BYTES: u64 = 1 << 20;
/// A preallocation leaves 1/`LEFT_SHARE` of its size free, or [`LEFT_BYTES_MAX`] if that is less.
const LEFT_SHARE: u64 = 16;
const LEFT_BYTES_MAX: u64 = 4 << 20;
/// The delay before a failed preallocation is retried.
const RETRY: Duration = Duration::from_secs(1);

/// A segment's file that holds no record yet.
pub(crate) struct Ready {
    pub id: u32,
    pub file: Arc<dyn DiskFile>,
    pub file_bytes: u64,
    pub recycled: bool,
}

/// The file of a removed segment.
pub(crate) struct Retired {
    pub path: PathBuf,
    pub file_bytes: u64,
    /// Whether the file is intact and has no readers, so that it may be overwritten.
    pub reusable: bool,
}

#[derive(Default)]
struct State {
    ready: Option<Ready>,
    /// The segment that still has to be prepared.
    wanted: Option<u32>,
    /// The segment that becomes `wanted` when the deferral ends.
    deferred: Option<u32>,
    /// The segment whose file is cut when it is taken, and to how many bytes.
    short: Option<(u32, u64)>,
    retired: Vec<Retired>,
    spares: Vec<PathBuf>,
    failed: Option<io::Error>,
    /// The writer has begun to use the reserve, and the hook has not run since.
    is_hook_due: bool,
    closing: bool,
}

/// Called by the supply's thread, without locks.
pub(crate) type Hook = Box<dyn Fn() + Send + Sync>;

/// The next segment and the spare files.
pub(crate) struct Supply {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Identity,
    segment_size_bytes: u64,
    spares_max: usize,
    spare_number: AtomicU64,
    /// Whether the writer is waiting for the next segment.
    hurry: AtomicBool,
    /// The bytes that the writer has written since the journal was opened.
    written_bytes: AtomicU64,
    /// The value of `written_bytes` at which the deferral ends; `u64::MAX` without one.
    defer_until_bytes: AtomicU64,
    /// The second segment was deferred, and its space is not allocated yet.
    unreserved: AtomicBool,
    /// The last segment whose file the writer has taken, or 0.
    taken: AtomicU32,
    /// Whether the last preallocation failed.
    starved: AtomicBool,
    /// A write to a segment has used the reserve, which has not been complete since.
    is_on_reserve: AtomicBool,
    /// A write to the active segment needs space although the file is allocated.
    copies_on_write: AtomicBool,
    hook: OnceLock<Hook>,
    state: Mutex<State>,
    changed: Condvar,
}

impl Supply {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        identity: Identity,
        segment_size_bytes: u64,
        spares_max: usize,
    ) -> Supply {
        Supply {
            disk,
            dir,
            identity,
            segment_size_bytes,
            spares_max,
            spare_number: AtomicU64::new(0),
            hurry: AtomicBool::new(false),
            written_bytes: AtomicU64::new(0),
            defer_until_bytes: AtomicU64::new(u64::MAX),
            unreserved: AtomicBool::new(false),
            taken: AtomicU32::new(0),
            starved: AtomicBool::new(false),
            is_on_reserve: AtomicBool::new(false),
            copies_on_write: AtomicBool::new(false),
            hook: OnceLock::new(),
            state: Mutex::new(State::default()),
            changed: Condvar::default(),
        }
    }

    /// Requests that segment `id` be prepared in the background.
    pub(crate) fn want(&self, id: u32) {
        let mut state = self.state.lock();
        if let Some((_, bytes)) = state.short.take_if(|(short, _)| *short < id) {
            state.deferred = Some(id);
            let until = self.written_bytes.load(Ordering::Relaxed) + bytes / DEFER_SHARE;
            self.defer_until_bytes.store(until, Ordering::Relaxed);
            self.unreserved.store(true, Ordering::Release);
            return;
        }
        state.wanted = Some(id);
        self.changed.notify_all();
    }

    /// The size of a short segment, unless one would save nothing or give up a needed reserve.
    pub(crate) fn short_bytes(&self) -> Option<u32> {
        let bytes = self.size_of(1);
        let saves = bytes < self.segment_size_bytes && !self.is_unreserved();
        let may = saves && !self.is_starved() && !self.is_space_low();
        u32::try_from(bytes).ok().filter(|_| may)
    }

    /// Makes segment `id` short, and defers its successor.
    pub(crate) fn shorten(&self, id: u32, bytes: u32) {
        self.state.lock().short = Some((id, bytes.into()));
    }

    /// Counts `bytes` written by the writer, and ends the deferral when it is due.
    pub(crate) fn wrote(&self, bytes: u64) {
        let before = self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before + bytes >= self.defer_until_bytes.load(Ordering::Relaxed) {
            self.end_deferral();
        }
    }

    /// Defers the wanted segment if the journal ends near the start of a short first segment.
    /// `file_bytes` is the size of the segment that contains `end`. Call it before the first write.
    pub(crate) fn defer_if_small(&self, end: Location, file_bytes: u64) {
        let left_bytes = (file_bytes / DEFER_SHARE).saturating_sub(end.offset().into());
        let is_first = end.segment() == 1 || file_bytes == FIRST_BYTES;
        let is_small = is_first && file_bytes < self.segment_size_bytes && left_bytes > 0;
        let mut state = self.state.lock();
        if is_small && state.wanted.is_some() {
            state.deferred = state.wanted.take();
            self.defer_until_bytes.store(left_bytes, Ordering::Relaxed);
            self.unreserved.store(true, Ordering::Release);
        }
    }

    /// Asks for the deferred segment, if there is one.
    pub(crate) fn end_deferral(&self) {
        let mut state = self.state.lock();
        if let Some(id) = state.deferred.take() {
            self.defer_until_bytes.store(u64::MAX, Ordering::Relaxed);
            state.wanted = Some(id);
            self.changed.notify_all();
        }
    }

    /// Whether the disk has too little free space to do without a full segment in reserve.
    pub(crate) fn is_space_low(&self) -> bool {
        let low_bytes = LOW_SEGMENTS * self.segment_size_bytes;
        let space = self.disk.space(&self.dir);
        !space.is_ok_and(|space| space.available_bytes >= low_bytes)
    }

    /// Whether the second segment was deferred and has no disk space allocated yet.
    pub(crate) fn is_unreserved(&self) -> bool {
        self.unreserved.load(Ordering::Acquire)
    }

    /// Whether the last preallocation failed, usually for lack of space, or has reserved nothing.
    pub(crate) fn is_starved(&self) -> bool {
        self.starved.load(Ordering::Acquire) || self.is_on_reserve()
    }

    pub(crate) fn is_on_reserve(&self) -> bool {
        self.is_on_reserve.load(Ordering::Acquire)
    }

    /// Frees space for a write to a segment that has failed with `error`. Returns whether it did.
    pub(crate) fn use_reserve(&self, error: &io::Error) -> bool {
        let is_released = reserve::release_for(error, &*self.disk, &self.dir);
        if is_released && !self.is_on_reserve.swap(true, Ordering::AcqRel) {
            self.state.lock().is_hook_due = true;
            self.changed.notify_all();
        }
        is_released
    }

    pub(crate) fn note_complete_reserve(&self) {
        self.is_on_reserve.store(false, Ordering::Release);
    }

    /// Takes note of the file that the writer continues in.
    pub(crate) fn note_active(&self, file: &dyn DiskFile) {
        let copies = !file.overwrite_in_place();
        self.copies_on_write.store(copies, Ordering::Relaxed);
    }

    /// The number of files that have their space and no records: the next segment and the spares.
    pub(crate) fn unused_files(&self) -> u64 {
        let state = self.state.lock();
        state.spares.len() as u64 + u64::from(state.ready.is_some())
    }

    pub(crate) fn copies_on_write(&self) -> bool {
        self.copies_on_write.load(Ordering::Relaxed)
    }

    /// Sets the hook that runs after each preallocation attempt. Only the first call has an effect.
    pub(crate) fn on_try(&self, hook: Hook) {
        let _ = self.hook.set(hook);
    }

    /// Adopts a preallocated file that recovery found.
    pub(crate) fn put_ready(&self, ready: Ready) {
        self.state.lock().ready = Some(ready);
    }

    /// Takes the file of segment `id`, at least `bytes` long. Waits for the background thread if
    /// `threaded`, and also returns whether it had to wait.
    pub(crate) fn take(&self, id: u32, bytes: u64, threaded: bool) -> io::Result<(Ready, bool)> {
        self.end_deferral();
        let mut waited = false;
        let mut state = self.state.lock();
        let ready = loop {
            match state.ready.take() {
                Some(ready) if ready.id == id => break Some(ready),
                // Segment numbers have no gaps, so a file with another number cannot occur.
                Some(_) | None => {}
            }
            // Keep waiting after a failure if the file of a removed segment may be reused.
            let failed = state.failed.is_some() && state.retired.is_empty();
            if !threaded || failed || state.closing || state.wanted != Some(id) {
                break None;
            }
            waited = true;
            self.hurry.store(true, Ordering::Relaxed);
            self.changed.wait(&mut state);
        };
        self.hurry.store(false, Ordering::Relaxed);
        state.wanted = None;
        state.failed = None;
        let short = state.short.filter(|(short, _)| *short == id);
        drop(state);
        let mut ready = match ready {
            Some(ready) => ready,
            // This is the last attempt; an error poisons the journal.
            None => self.prepare(id)?,
        };
        if let Some((_, short_bytes)) = short {
            // The first sync of its records makes the new size durable.
            ready.file.set_len(short_bytes)?;
            ready.file_bytes = short_bytes;
        }
        if ready.file_bytes < bytes {
            // Grow the file for one oversize record. Its sync also makes the new size durable.
            if let Err(error) = ready.file.allocate(bytes) {
                // Release a partial allocation, which may be the only space for the next start.
                let _ = ready.file.set_len(ready.file_bytes);
                return Err(error);
            }
            ready.file_bytes = bytes;
        }
        self.taken.store(id, Ordering::Release);
        Ok((ready, waited))
    }

    /// Whether the writer has just taken the file of segment `id`, or is still writing to it.
    pub(crate) fn is_last_taken(&self, id: u32) -> bool {
        self.taken.load(Ordering::Acquire) == id
    }

    /// Queues the file of a removed segment for reuse or deletion.
    pub(crate) fn retire(&self, retired: Retired) {
        self.state.lock().retired.push(retired);
        self.changed.notify_all();
    }

    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.changed.notify_all();
    }

    /// Runs the background thread until [`Supply::close`]. Calls `on_io_error` the first time that
    /// the device fails, because retrying helps only with a lack of space.
    pub(crate) fn run(&self, on_io_error: impl FnOnce(&Path, &io::Error)) {
        let mut on_io_error = Some(on_io_error);
        loop {
            let mut state = self.state.lock();
            loop {
                if state.closing {
                    return;
                }
                let may_prepare = state.wanted.is_some() && state.failed.is_none();
                if may_prepare || !state.retired.is_empty() || state.is_hook_due {
                    break;
                }
                if state.failed.is_some() {
                    if !self.changed.wait_for(&mut state, RETRY) {
                        state.failed = None;
                    }
                } else {
                    self.changed.wait(&mut state);
                }
            }
            let is_hook_due = std::mem::take(&mut state.is_hook_due);
            drop(state);
            if is_hook_due && let Some(hook) = self.hook.get() {
                hook();
            }
            self.work();
            let code = self
                .state
                .lock()
                .failed
                .as_ref()
                .map(io::Error::raw_os_error);
            if code == Some(Some(Errno::IO.raw_os_error()))
                && let Some(report) = on_io_error.take()
            {
                report(&self.dir, &Errno::IO.into());
            }
        }
    }

    /// Handles the retired files and prepares the wanted segment. Called by [`Supply::run`], or
    /// directly by a journal without threads.
    pub(crate) fn work(&self) {
        let (retired, wanted) = {
            let mut state = self.state.lock();
            // Clear the failure, so that the writer waits for this attempt.
            state.failed = None;
            (std::mem::take(&mut state.retired), state.wanted)
        };
        if let Err(e) = self.put_away(retired) {
            tracing::warn!(
                dir = %self.dir.display(),
                "cannot remove journal segments: {e}; their disk space stays in use. Check the \
                 file system"
            );
        }
        let Some(id) = wanted else { return };
        let prepared = self.check_space(id).and_then(|()| self.prepare(id));
        let starved_before = self.starved.swap(prepared.is_err(), Ordering::AcqRel);
        let mut state = self.state.lock();
        match prepared {
            Ok(ready) => {
                state.ready = Some(ready);
                state.wanted = None;
            }
            Err(e) => {
                // Log only the first failure, because the attempt repeats every second.
                if !starved_before {
                    tracing::warn!(
                        dir = %self.dir.display(),
                        "cannot prepare journal segment {id}: {e}; retrying every second, and \
                         publishes are refused once the current segment is full. Free disk space"
                    );
                }
                state.failed = Some(e);
            }
        }
        self.changed.notify_all();
        drop(state);
        if let Some(hook) = self.hook.get() {
            hook();
        }
    }

    /// Fails if a new file for segment `id` would not leave space for a checkpoint. An allocation
    /// that fails has first taken all free space, and other writes would fail meanwhile.
    fn check_space(&self, id: u32) -> io::Result<()> {
        if !self.state.lock().spares.is_empty() {
            return Ok(());
        }
        let bytes = self.size_of(id);
        let needed = bytes + LEFT_BYTES_MAX.min(bytes / LEFT_SHARE);
        match self.disk.space(&self.dir) {
            Ok(space) if space.available_bytes < needed => Err(Errno::NOSPC.into()),
            _ => Ok(()),
        }
    }

    /// Removes the spare files, unless the next segment is not prepared yet and may need one.
    pub(crate) fn remove_spares(&self) -> io::Result<()> {
        let spares = {
            let mut state = self.state.lock();
            match state.wanted {
                Some(_) => return Ok(()),
                None => std::mem::take(&mut state.spares),
            }
        };
        let removed = spares.iter().map(|path| self.disk.remove(path));
        removed.fold(Ok(()), Result::and)
    }

    /// Turns files of removed segments into spares, or removes them.
    fn put_away(&self, retired: Vec<Retired>) -> io::Result<()> {
        if retired.is_empty() {
            return Ok(());
        }
        let mut spares = Vec::new();
        let room = self
            .spares_max
            .saturating_sub(self.state.lock().spares.len());
        let mut result = Ok(());
        for file in retired {
            let fits = file.reusable && file.file_bytes == self.segment_size_bytes;
            let is_in_place = |open: Arc<dyn DiskFile>| open.overwrite_in_place();
            let keeps_space = || self.disk.open(&file.path).is_ok_and(is_in_place);
            let done = if fits && spares.len() < room && keeps_space() {
                let spare = self.next_spare_path();
                let renamed = self.disk.rename(&file.path, &spare);
                if renamed.is_ok() {
                    spares.push(spare);
                }
                renamed
            } else {
                self.disk.remove(&file.path)
            };
            result = result.and(done);
        }
        // The rename must be durable before a spare's header gets a new segment number.
        self.disk.sync_dir(&self.dir)?;
        self.state.lock().spares.append(&mut spares);
        result
    }

    fn next_spare_path(&self) -> PathBuf {
        spare_path(&self.dir, self.spare_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Durably creates the file of segment `id`, without records.
    pub(crate) fn prepare(&self, id: u32) -> io::Result<Ready> {
        self.prepare_of(id, self.size_of(id))
    }

    /// Like `prepare`, for start-up: falls back to a small file if the disk is full.
    pub(crate) fn prepare_first(&self, id: u32) -> io::Result<Ready> {
        match self.prepare(id) {
            Err(error) if reserve::is_lack_of_space(&error) => {
                let bytes = START_BYTES.min(self.size_of(id));
                reserve::retry(&*self.disk, &self.dir, || self.prepare_of(id, bytes))
            }
            prepared => prepared,
        }
    }

    fn prepare_of(&self, id: u32, file_bytes: u64) -> io::Result<Ready> {
        let spare = self.state.lock().spares.pop();
        let recycled = spare.is_some();
        let path = spare.unwrap_or_else(|| self.next_spare_path());
        let made = self.prepare_at(&path, id, file_bytes, recycled);
        if made.is_err() {
            // A partial file is useless and may be filling the disk.
            let _ = self.disk.remove(&path);
        }
        Ok(Ready {
            id,
            file: made?,
            file_bytes,
            recycled,
        })
    }

    fn size_of(&self, id: u32) -> u64 {
        match (id, self.identity.unsynced) {
            (1, true) => PAGER_FIRST_BYTES.min(self.segment_size_bytes),
            (1, false) if !self.is_space_low() => FIRST_BYTES.min(self.segment_size_bytes),
            _ => self.segment_size_bytes,
        }
    }

    fn prepare_at(
        &self,
        path: &Path,
        id: u32,
        file_bytes: u64,
        recycled: bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = if recycled {
            self.unreserved.store(false, Ordering::Release);
            self.disk.open(path)?
        } else {
            let file = self.disk.create(path)?;
            let is_in_place = file.overwrite_in_place();
            // A pager allocates too, because a write that found no space would poison it.
            let is_taken = file.allocate(file_bytes)?;
            self.unreserved.store(false, Ordering::Release);
            if is_in_place && !self.identity.unsynced {
                let mut written_before = self.written_bytes.load(Ordering::Relaxed);
                fill(file.as_ref(), 0, file_bytes, &mut || {
                    let written = self.written_bytes.load(Ordering::Relaxed);
                    let beside = written - std::mem::replace(&mut written_before, written);
                    // If `allocate` reserved no space, filling must finish, so that the writer
                    // cannot run out of space.
                    is_taken && (self.hurry.load(Ordering::Relaxed) || beside > FILL_BESIDE_BYTES)
                })?;
            }
            file
        };
        let header = encode_header(&self.identity, id);
        file.write_all_at(&mut [IoSlice::new(&header)], 0)?;
        if !self.identity.unsynced {
            file.sync_data()?;
        }
        self.disk.rename(path, &segment_path(&self.dir, id))?;
        if !self.identity.unsynced {
            self.disk.sync_dir(&self.dir)?;
        }
        Ok(file)
    }
}

/// Writes zeros from `start` to `end`, or until `stop`, and syncs them.
pub(crate) fn fill(
    file: &dyn DiskFile,
    start: u64,
    end: u64,
    stop: &mut dyn FnMut() -> bool,
) -> io::Result<()> {
    let zeros = vec![0; FILL_BYTES.min(end.saturating_sub(start) as usize)];
    let mut at = start;
    while at < end && !stop() {
        let len = (end - at).min(zeros.len() as u64) as usize;
        let part = zeros.get(..len).unwrap_or_default();
        file.write_all_at(&mut [IoSlice::new(part)], at)?;
        at += len as u64;
        file.sync_data()?;
    }
    Ok(())
}
