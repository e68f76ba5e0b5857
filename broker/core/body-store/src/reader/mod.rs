//! Reads message bodies from the journal and the pager.
//!
//! A queue reads under its group's lock, on a thread that serves connections, so
//! [`Reader::try_read`] uses the page cache only. A read that needs the disk, a long walk or a large
//! record becomes a *request* to the reader threads. The queue retries and finds the *answer*.
//! Those threads also read ahead of consumers.
//!
//! Until [`Reader::start`] is called, every read is done by its caller.

pub(crate) mod blocks;
mod cache;
mod locator;
mod piece;
mod sequential;
mod store;
#[cfg(test)]
mod tests;
mod threads;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_host::sync::Condvar;
use leveret_host::thread::JoinHandle;
use leveret_queue::{Run, Seq, StoreError, Stored};
use leveret_storage::Journal;
use parking_lot::Mutex;

use self::cache::Cache;
pub use self::locator::LocatorBuilder;
use self::locator::Locators;
use self::piece::{Mode, Piece, Wanted};
use self::threads::Work;

/// A read for a queue returns early once it has this many bytes of messages.
const RESULT_BYTES: usize = 1 << 20;
/// The same while memory is tight.
const TIGHT_RESULT_BYTES: usize = 64 << 10;
/// A read from the page cache examines about this many bytes at most.
const CACHED_WALK_BYTES: usize = 2 << 20;
/// The examined bytes that such a read adds for each piece that it loads. However small the piece,
/// loading it takes several system calls: the lookup in a locator file, and the read itself.
const LOAD_BYTES: usize = 8 << 10;

/// Reads bodies, and owns the reader threads.
pub struct Reader {
    shared: Arc<Shared>,
    threads: Mutex<Vec<JoinHandle>>,
}

struct Shared {
    journal: Arc<Journal>,
    pager: Arc<Journal>,
    /// The locator files of the journal and of the pager.
    locators: [Arc<Locators>; 2],
    is_started: AtomicBool,
    is_tight: AtomicBool,
    is_replicated: AtomicBool,
    /// A reader thread continues a sequential read.
    is_continuing: AtomicBool,
    /// Lock order: `work` first.
    cache: Mutex<Cache>,
    work: Mutex<Work>,
    /// Wakes the reader threads.
    work_added: Condvar,
    /// Signals that a request has been answered.
    answered: Condvar,
}

/// The extent of one read.
struct Walked {
    /// The bytes that count against the caller's budget.
    examined: usize,
    /// The bytes of the messages found.
    bytes: usize,
    /// The end of the last piece.
    next: Location,
}

impl Wanted {
    fn of(group: GroupId, queue: QueueId, run: Run) -> Wanted {
        Wanted {
            group: Some(group),
            queue,
            seqs: run.first..run.end(),
            from: run.location,
        }
    }
}

impl Reader {
    pub(crate) fn new(journal: Arc<Journal>, pager: Arc<Journal>) -> Reader {
        Reader {
            shared: Arc::new(Shared {
                locators: [&journal, &pager].map(|j| Arc::new(Locators::new(Arc::clone(j)))),
                journal,
                pager,
                is_started: AtomicBool::new(false),
                is_tight: AtomicBool::new(false),
                is_replicated: AtomicBool::new(false),
                is_continuing: AtomicBool::new(false),
                cache: Mutex::default(),
                work: Mutex::default(),
                work_added: Condvar::default(),
                answered: Condvar::default(),
            }),
            threads: Mutex::default(),
        }
    }

    fn is_started(&self) -> bool {
        self.shared.is_started.load(Ordering::Acquire)
    }

    /// Says that the journal has replicated groups, between which queues can move.
    pub fn set_replicated(&self) {
        self.shared.is_replicated.store(true, Ordering::Relaxed);
    }

    /// The group of the record at `location`, if that is intact and of a replicated group.
    fn replicated_group_at(&self, location: Location) -> Option<GroupId> {
        if !self.shared.is_replicated.load(Ordering::Relaxed) || !location.is_journaled() {
            return None;
        }
        let start = location;
        let walk = || self.shared.journal.walk_segment(start).exact();
        let cached = walk().cached_only().next_reading(|_| false)?.ok();
        let record =
            cached.or_else(|| run_blocking(LONG_BYTES, || walk().next_reading(|_| false)?.ok()))?;
        Some(record.header.group).filter(|group| *group >= leveret_cluster::MIRRORED_DURABLE)
    }

    /// Implements [`leveret_queue::Store::read`]. Before it waits for the disk, it hands the
    /// thread's other tasks to another thread.
    pub(crate) fn read(
        &self,
        queue: QueueId,
        seqs: std::ops::Range<Seq>,
        from: Location,
        max: usize,
        out: &mut Vec<Stored>,
    ) -> Result<(), StoreError> {
        let wanted = Wanted {
            group: self.replicated_group_at(from),
            queue,
            seqs,
            from,
        };
        let (shared, before) = (&*self.shared, out.len());
        if self.is_started() {
            let read = shared.walk(&wanted, Mode::Cached, (max, usize::MAX), out);
            if read.is_ok() {
                return Ok(());
            }
            out.truncate(before);
        }
        let read = || shared.walk(&wanted, Mode::Blocking, (max, usize::MAX), out);
        run_blocking(LONG_BYTES, read).map(drop)
    }

    /// Implements [`leveret_queue::Store::try_read`].
    pub(crate) fn try_read(
        &self,
        group: GroupId,
        queue: QueueId,
        run: Run,
        out: &mut Vec<Stored>,
    ) -> Result<u64, StoreError> {
        let (wanted, max) = (Wanted::of(group, queue, run), run.count as usize);
        let shared = &*self.shared;
        let read = if !self.is_started() {
            // Without reader threads, a read blocks and has no time budget.
            let read = shared.walk(&wanted, Mode::Blocking, (max, shared.result_bytes()), out);
            read.map(|_| 0)
        } else if let Some(answer) = shared.take_answer(&wanted) {
            out.extend(answer?.into_iter().take(max));
            Ok(piece::bytes_of(out))
        } else {
            match shared.walk(&wanted, Mode::Cached, (max, shared.result_bytes()), out) {
                Err(_) if !out.is_empty() => Ok(CACHED_WALK_BYTES),
                Err(error) if error.is_deferred() => {
                    shared.request(wanted);
                    Err(error)
                }
                Err(error) => Err(error),
                Ok(walked) => {
                    self.continue_read(wanted, &walked, out.len());
                    Ok(walked.examined)
                }
            }
        };
        // The messages before a damaged one are still delivered.
        let numbered = out.iter().zip(run.first..);
        let intact = numbered.take_while(|(m, seq)| m.seq == *seq).count();
        out.truncate(intact);
        read.map(|bytes| bytes as u64)
    }

    /// Reads the first messages of a run, and returns the bytes examined. Unless it `may_block`, it
    /// uses the page cache only. Unlike `Reader::try_read` it leaves no request behind.
    pub fn read_run(
        &self,
        group: GroupId,
        queue: QueueId,
        run: Run,
        may_block: bool,
        out: &mut Vec<Stored>,
    ) -> Result<usize, StoreError> {
        let mode = if may_block {
            Mode::Blocking
        } else {
            Mode::Cached
        };
        let limits = (run.count as usize, self.shared.result_bytes());
        let walked = self
            .shared
            .walk(&Wanted::of(group, queue, run), mode, limits, out)?;
        Ok(walked.examined)
    }

    /// Makes results and the cache smaller while memory is tight.
    #[inline]
    pub(crate) fn set_tight(&self, is_tight: bool) {
        if self.shared.is_tight.load(Ordering::Relaxed) != is_tight {
            let mut cache = self.shared.cache.lock();
            cache.is_tight = is_tight;
            self.shared.is_tight.store(is_tight, Ordering::Relaxed);
        }
    }
}

impl Shared {
    fn result_bytes(&self) -> usize {
        if self.is_tight.load(Ordering::Relaxed) {
            TIGHT_RESULT_BYTES
        } else {
            RESULT_BYTES
        }
    }

    fn journal_of(&self, location: Location) -> &Journal {
        if location.is_journaled() {
            &self.journal
        } else {
            &self.pager
        }
    }

    fn locators_of(&self, location: Location) -> &Locators {
        &self.locators[usize::from(!location.is_journaled())]
    }

    /// Reads the piece at `position`. Returns `None` at the end of the segment.
    fn load(
        &self,
        wanted: &Wanted,
        position: Location,
        mode: Mode,
    ) -> Result<Option<Piece>, StoreError> {
        if position.segment() != wanted.from.segment() {
            return Ok(None);
        }
        let located = self.locators_of(position).piece(wanted, position, mode);
        let walked = || Piece::read(self.journal_of(position), wanted, position, mode);
        let mut piece = located.unwrap_or_else(walked)?;
        piece.group = wanted.replicated_group();
        Ok((piece.next > position).then_some(piece))
    }

    /// The cached piece at `position`, unless that is past the segment. See [`Cache::get`].
    fn cached(&self, wanted: &Wanted, position: Location, is_use: bool) -> Option<Arc<Piece>> {
        let is_inside = position.segment() == wanted.from.segment();
        let piece = is_inside.then(|| self.cache.lock().get(wanted.queue, position, is_use))?;
        piece.filter(|piece| piece.group == wanted.replicated_group())
    }

    /// Adds a piece to the cache.
    fn keep(&self, queue: QueueId, piece: Piece, is_ahead: bool) -> Arc<Piece> {
        let (piece, mut cache) = (Arc::new(piece), self.cache.lock());
        let was_empty = cache.is_empty();
        cache.insert(queue, Arc::clone(&piece), is_ahead);
        drop(cache);
        if was_empty {
            // The reader threads sleep without a timeout while there is nothing to sweep.
            let _work = self.work.lock();
            self.work_added.notify_one();
        }
        piece
    }

    /// Appends wanted messages to `out` until it has `max` of them or `bytes_max` bytes.
    /// After an error, `out` has the messages found before it.
    fn walk(
        &self,
        wanted: &Wanted,
        mode: Mode,
        (max, bytes_max): (usize, usize),
        out: &mut Vec<Stored>,
    ) -> Result<Walked, StoreError> {
        let (mut position, mut examined, mut bytes) = (wanted.from, 0, 0);
        let take = |piece: Arc<Piece>, position, out: &mut Vec<Stored>| {
            let bytes = piece.take(wanted, position, max, out);
            if piece.is_used_up() {
                // Its buffer serves the next read while it is still in the CPU's cache.
                self.cache.lock().remove((wanted.queue, piece.from));
            }
            (bytes, piece.next)
        };
        loop {
            let (taken, next) = if let Some(piece) = self.cached(wanted, position, true) {
                take(piece, position, out)
            } else if let Some(mut piece) = self.load(wanted, position, mode)? {
                examined += piece.examined + if mode == Mode::Cached { LOAD_BYTES } else { 0 };
                match piece.take_all(wanted, max, out) {
                    Some(bytes) => (bytes, piece.next),
                    None => take(self.keep(wanted.queue, piece, false), position, out),
                }
            } else {
                break;
            };
            (bytes, position) = (bytes + taken, next);
            let has_last = out.last().is_some_and(|m| m.seq + 1 >= wanted.seqs.end);
            if has_last || out.len() >= max || bytes >= bytes_max {
                break;
            }
            if mode == Mode::Cached && examined >= CACHED_WALK_BYTES {
                return Err(StoreError::deferred());
            }
        }
        Ok(Walked {
            examined: examined.max(bytes),
            bytes,
            next: position,
        })
    }
}
