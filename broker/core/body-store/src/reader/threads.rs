//! The reader threads: they answer requests, read ahead, and run other long work of the groups.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_host::Age;
use leveret_queue::{Run, Seq, StoreError, Stored};
use parking_lot::MutexGuard;
use rustc_hash::FxHashMap;

use super::piece::{Mode, Wanted, bytes_of};
use super::{Reader, Shared};

/// The number of reader threads, and so of reads in flight.
const THREADS: usize = 4;
/// Limit on open requests and unclaimed answers. A queue beyond it asks again when it retries.
const REQUESTS_MAX: usize = 16 * 1024;
/// No request is started while unclaimed answers have this many bytes.
const ANSWER_BYTES_MAX: usize = 32 << 20;
/// The interval between sweeps. An unused piece or answer is removed by its second sweep.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a thread without work calls its idle function.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a failed request is answered with its failure. It exceeds a queue's retry interval.
const FAILURE_KEPT: Duration = Duration::from_millis(800);
/// The most that the kernel is asked to load at once for a run.
const PREFETCH_BYTES_MAX: u32 = 1 << 20;

/// A request's queue, first sequence number and location.
type Key = (QueueId, Seq, Location);
type Job = Box<dyn FnOnce() + Send>;

fn key(wanted: &Wanted) -> Key {
    (wanted.queue, wanted.seqs.start, wanted.from)
}

struct Answer {
    result: Result<Vec<Stored>, StoreError>,
    bytes: usize,
    at: Instant,
}

/// The work of the reader threads.
#[derive(Default)]
pub(super) struct Work {
    /// Requests that no thread has started, oldest first.
    requests: VecDeque<Wanted>,
    /// All requests; `None` until they are answered.
    answers: BTreeMap<Key, Option<Answer>>,
    answer_bytes: usize,
    /// The runs to read ahead, by queue.
    ahead: FxHashMap<QueueId, (GroupId, std::vec::IntoIter<Run>)>,
    /// The keys of `ahead`. The queues take turns, one run each.
    turns: VecDeque<QueueId>,
    /// The reads of replays. Each replay has one block in flight at most.
    reads: VecDeque<Job>,
    /// Other work. It takes one thread at most.
    jobs: VecDeque<Job>,
    is_in_job: bool,
    swept: Option<Instant>,
    is_closed: bool,
}

impl Work {
    fn remove_answer(&mut self, key: &Key) -> Option<Answer> {
        let answer = self.answers.remove(key)??;
        self.answer_bytes -= answer.bytes;
        Some(answer)
    }

    /// The next run to read ahead.
    fn next_ahead(&mut self, has_room: impl Fn(QueueId) -> bool) -> Option<(Wanted, Run)> {
        while let Some(queue) = self.turns.pop_front() {
            if let Some((group, runs)) = self.ahead.get_mut(&queue)
                && let Some(run) = runs.next().filter(|_| has_room(queue))
            {
                self.turns.push_back(queue);
                return Some((Wanted::of(*group, queue, run), run));
            }
            self.ahead.remove(&queue);
        }
        None
    }
}

impl Reader {
    /// Starts the reader threads. An idle thread calls `on_idle` every few seconds.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub(crate) fn start(&self, on_idle: fn()) -> std::io::Result<()> {
        let mut threads = self.threads.lock();
        while threads.len() < THREADS {
            let shared = Arc::clone(&self.shared);

            threads.push(leveret_host::thread::spawn("reader", move || {
                shared.serve(on_idle)
            })?);
        }
        self.shared.is_started.store(true, Ordering::Release);
        Ok(())
    }

    /// Replaces the runs that are to be read ahead for a queue.
    pub(crate) fn read_ahead(&self, group: GroupId, queue: QueueId, runs: Vec<Run>) {
        let mut work = self.shared.work.lock();
        if !self.is_started() || work.ahead.len() >= REQUESTS_MAX {
            return;
        }
        if work
            .ahead
            .insert(queue, (group, runs.into_iter()))
            .is_none()
        {
            work.turns.push_back(queue);
        }
        self.shared.work_added.notify_all();
    }

    /// Runs `job` on a reader thread, or at once if there is none.
    pub fn spawn(&self, job: Job) {
        if !self.is_started() {
            return job();
        }
        self.shared.work.lock().jobs.push_back(job);
        self.shared.work_added.notify_one();
    }

    /// Like [`Reader::spawn`], for a read that may run beside others.
    pub(crate) fn spawn_read(&self, read: Job) {
        if !self.is_started() {
            return read();
        }
        self.shared.work.lock().reads.push_back(read);
        self.shared.work_added.notify_one();
    }

    /// Blocks for at most `timeout` while a request of the queue is open.
    pub(crate) fn wait_for(&self, queue: QueueId, timeout: Duration) {
        let keys = (queue, 0, Location::ZERO)..=(queue, Seq::MAX, Location::NONE);
        let is_open = |work: &mut Work| work.answers.range(keys.clone()).any(|(_, a)| a.is_none());
        let mut work = self.shared.work.lock();
        let answered = &self.shared.answered;
        answered.wait_while_for(&mut work, is_open, timeout);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.work.lock().is_closed = true;
        self.shared.work_added.notify_all();
        for thread in self.threads.get_mut().drain(..) {
            // A job may have held the last reference.
            if !thread.thread().is_current() {
                let _ = thread.join();
            }
        }
    }
}

impl Shared {
    /// Asks the reader threads for messages.
    pub(super) fn request(&self, wanted: Wanted) {
        let mut work = self.work.lock();
        if work.answers.len() < REQUESTS_MAX && !work.answers.contains_key(&key(&wanted)) {
            work.answers.insert(key(&wanted), None);
            work.requests.push_back(wanted);
            self.work_added.notify_one();
        }
    }

    /// The answer to a request, [`StoreError::deferred`] while it is open, or `None` without one.
    pub(super) fn take_answer(&self, wanted: &Wanted) -> Option<Result<Vec<Stored>, StoreError>> {
        let (key, mut work) = (key(wanted), self.work.lock());
        let Some(answer) = work.answers.get(&key)? else {
            return Some(Err(StoreError::deferred()));
        };
        let first = answer.result.as_ref().ok().and_then(|found| found.first());
        if first.is_none_or(|first| first.seq != key.1) {
            // The queue may try another location next, and come back here with each retry.
            if answer.at.age() < FAILURE_KEPT {
                return Some(answer.result.clone());
            }
        } else if work.answer_bytes >= ANSWER_BYTES_MAX {
            self.work_added.notify_all();
        }
        work.remove_answer(&key).map(|answer| answer.result)
    }

    fn serve(&self, on_idle: fn()) {
        let mut work = self.work.lock();
        while !work.is_closed {
            self.sweep_if_due(&mut work);
            if work.answer_bytes < ANSWER_BYTES_MAX
                && let Some(wanted) = work.requests.pop_front()
            {
                let answer = MutexGuard::unlocked(&mut work, || self.answer(&wanted));
                work.answer_bytes += answer.bytes;
                work.answers.insert(key(&wanted), Some(answer));
                self.answered.notify_all();
            } else if !work.is_in_job
                && let Some(job) = work.jobs.pop_front()
            {
                work.is_in_job = true;
                MutexGuard::unlocked(&mut work, job);
                work.is_in_job = false;
            } else if let Some(read) = work.reads.pop_front() {
                MutexGuard::unlocked(&mut work, read);
            } else if let Some((wanted, run)) =
                work.next_ahead(|queue| self.cache.lock().has_room_ahead(queue))
            {
                MutexGuard::unlocked(&mut work, || self.load_ahead(&wanted, run));
            } else if work.answers.is_empty() && self.cache.lock().is_empty() {
                let notified = self.work_added.wait_for(&mut work, IDLE_INTERVAL);
                if !notified {
                    MutexGuard::unlocked(&mut work, on_idle);
                }
            } else {
                self.work_added.wait_for(&mut work, SWEEP_INTERVAL);
            }
        }
    }

    fn sweep_if_due(&self, work: &mut Work) {
        if work.swept.is_some_and(|at| at.age() < SWEEP_INTERVAL) {
            return;
        }
        work.swept = Some(leveret_host::now());
        self.cache.lock().sweep();
        let is_old = |answer: &Answer| answer.at.age() >= SWEEP_INTERVAL;
        let answers = work.answers.iter();
        let old = answers.filter(|(_, answer)| answer.as_ref().is_some_and(is_old));
        for key in old.map(|(key, _)| *key).collect::<Vec<Key>>() {
            work.remove_answer(&key);
        }
    }

    fn answer(&self, wanted: &Wanted) -> Answer {
        let mut found = Vec::new();
        let limits = (usize::MAX, self.result_bytes());
        let walked = self.walk(wanted, Mode::Blocking, limits, &mut found);
        Answer {
            bytes: bytes_of(&found),
            result: match walked {
                Err(error) if found.is_empty() => Err(error),
                _ => Ok(found),
            },
            at: leveret_host::now(),
        }
    }

    /// Loads a run into the cache. An error is left for the queue's own read to report.
    fn load_ahead(&self, wanted: &Wanted, run: Run) {
        let locators = self.locators_of(run.location);
        if run.span > 0 && !locators.lists(wanted.queue, run.location) {
            // Between the messages of a sparse run lie mostly records that need not be read.
            let bytes = u64::from(run.span).min(u64::from(run.count) * Run::BYTES_PER_MESSAGE_MAX);
            let at = Location(run.location.0 & !Location::PAGED);
            let bytes = bytes.min(PREFETCH_BYTES_MAX.into()) as usize;
            self.journal_of(run.location).prefetch(at, bytes);
        }
        let mut position = wanted.from;
        let load = |position| {
            let piece = self.load(wanted, position, Mode::Ahead).ok()??;
            Some(self.keep(wanted.queue, piece, true))
        };
        while let Some(piece) = self
            .cached(wanted, position, false)
            .or_else(|| load(position))
        {
            position = piece.next;
            let is_past = position.offset().saturating_sub(run.location.offset()) > run.span;
            let has_room = self.cache.lock().has_room_ahead(wanted.queue);
            if is_past || piece.reaches(run.end() - 1) || !has_room {
                return;
            }
        }
    }
}
