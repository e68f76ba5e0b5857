//! Paces dead letters and due messages by the number of their targets.
//!
//! A queue limits its letters in flight, but only routing shows that each goes to a thousand
//! queues. The *fanout* of a letter is the number of its targets after the first. Once the node has
//! used its budget of fanout, further letters wait here, in order for each source. A task routes
//! them in slices, and takes the sources in turn. They still count as in flight for their queues,
//! which bounds their number.
//!
//! Waiting must not change a letter's outcome, and its source may be deleted meanwhile. A cluster
//! node therefore routes no waiting letter without the metadata lease, and records with each one
//! whether its targets would have taken it when it arrived. A node that stops first routes the
//! letters that wait, because their sources count them as possibly sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_cluster::ticks::next_tick;
use leveret_host::Age;
use leveret_queue::DeadLetter;
use leveret_replication::session::Leader;
use leveret_topology::QueueInfo;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A slice ends after this many letters, or after a quarter of the node's budget of fanout.
const SLICE_LETTERS: usize = 128;
/// The longest time for which a stopping node waits for the next letter to be routed or committed.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The steps of routing that count as a fanout of one.
const STEPS_PER_TARGET: usize = 128;

/// A letter with its source, which may be deleted while the letter waits.
pub(super) struct Letter {
    pub(super) source: Arc<QueueInfo>,
    pub(super) dead: DeadLetter,
    /// The leadership of the source's group that emitted it; `None` on a standalone node.
    pub(super) leader: Option<Leader>,
    /// The letter is submitted even to a group that has stalled or lost its leader.
    pub(super) is_admitted: bool,
    /// Makes a planned change of leader wait for the letter.
    pub(super) handover_token: Option<Arc<()>>,
}

#[derive(Default)]
pub(crate) struct Pacer {
    /// The fanout that may be routed between two slices, and that may await a commit.
    fanout_max: usize,
    /// A source stays here until its last letter has been routed, so that none overtakes it.
    waiting: Mutex<BTreeMap<QueueId, VecDeque<Letter>>>,
    /// The fanout that was routed since the last slice began.
    recent: AtomicUsize,
    uncommitted: AtomicUsize,
    is_running: AtomicBool,
    wakeup: Notify,
}

/// Counts a letter's fanout as uncommitted until it is dropped.
pub(super) struct Charge(Arc<Pacer>, usize);

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.uncommitted.fetch_sub(self.1, SeqCst);
        self.0.wakeup.notify_one();
    }
}

impl Pacer {
    pub(super) fn new(fanout_max: usize) -> Pacer {
        Pacer {
            fanout_max,
            ..Pacer::default()
        }
    }

    /// Returns the letter if the caller is to route it now, and keeps it otherwise. `before_wait`
    /// completes a letter that is kept.
    pub(super) fn admit(
        &self,
        mut letter: Letter,
        before_wait: impl FnOnce(&mut Letter),
    ) -> Option<Letter> {
        let used = self.recent.load(SeqCst).max(self.uncommitted.load(SeqCst));
        let waits = used >= self.fanout_max || !self.waiting.lock().is_empty();
        if !waits || !self.is_running.load(SeqCst) {
            return Some(letter);
        }
        before_wait(&mut letter);
        let mut waiting = self.waiting.lock();
        // `finish` may have returned since the check above.
        if !self.is_running.load(SeqCst) {
            return Some(letter);
        }
        let source = letter.dead.queue;
        waiting.entry(source).or_default().push_back(letter);
        drop(waiting);
        self.wakeup.notify_one();
        None
    }

    /// Records the work of routing a letter, so that the letters after a costly one wait.
    pub(super) fn count_steps(&self, steps: usize) {
        if steps >= STEPS_PER_TARGET {
            self.recent.fetch_add(steps / STEPS_PER_TARGET, SeqCst);
        }
    }

    /// Records that a letter was routed to `targets` queues.
    pub(super) fn charge(self: &Arc<Self>, targets: usize) -> Option<Charge> {
        let fanout = targets.checked_sub(1).filter(|fanout| *fanout > 0)?;
        self.recent.fetch_add(fanout, SeqCst);
        self.uncommitted.fetch_add(fanout, SeqCst);
        Some(Charge(Arc::clone(self), fanout))
    }

    /// Passes the waiting letters to `route`, while the node `may_route`. It never returns.
    pub(super) async fn run(&self, may_route: impl Fn() -> bool, route: impl Fn(Letter)) {
        self.is_running.store(true, SeqCst);
        let mut next = QueueId(0);
        loop {
            self.wakeup.notified().await;
            while !self.waiting.lock().is_empty() {
                if !may_route() {
                    tokio::time::sleep_until(next_tick()).await;
                } else if self.run_slice(&mut next, &route) {
                    tokio::task::yield_now().await;
                } else {
                    break;
                }
            }
        }
    }

    /// Waits until [`Pacer::run`] has routed all letters and their targets have committed them.
    /// Later letters do not wait. Returns `false` if it gave up after `timeout`, or without progress.
    pub(super) async fn finish(&self, timeout: Duration) -> bool {
        let start = leveret_host::now();
        let (mut last, mut progress_at) = (None, start);
        while let Some(left) = self.stop_if_idle() {
            if last.replace(left) != Some(left) {
                progress_at = leveret_host::now();
            }
            if progress_at.age() >= PROGRESS_TIMEOUT || start.age() >= timeout {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Returns the number of waiting letters and the uncommitted fanout, unless there is no work.
    fn stop_if_idle(&self) -> Option<(usize, usize)> {
        let waiting = self.waiting.lock();
        let uncommitted = self.uncommitted.load(SeqCst);
        if waiting.is_empty() && uncommitted == 0 {
            self.is_running.store(false, SeqCst);
            return None;
        }
        Some((waiting.values().map(VecDeque::len).sum(), uncommitted))
    }

    /// Returns whether it routed a letter. `next` is the lowest id of the source whose turn it is.
    fn run_slice(&self, next: &mut QueueId, route: &impl Fn(Letter)) -> bool {
        // Only while letters wait: a caller on another worker would never reach a budget that is
        // renewed while it routes.
        self.recent.store(0, SeqCst);
        let mut letters = 0;
        while letters < SLICE_LETTERS
            && (letters == 0 || self.recent.load(SeqCst) < self.fanout_max.div_ceil(4))
            && self.uncommitted.load(SeqCst) < self.fanout_max
            && let Some(letter) = self.take(*next)
        {
            let source = letter.dead.queue;
            route(letter);
            let mut waiting = self.waiting.lock();
            if waiting.get(&source).is_some_and(VecDeque::is_empty) {
                waiting.remove(&source);
            }
            *next = QueueId(source.0.wrapping_add(1));
            letters += 1;
        }
        letters > 0
    }

    fn take(&self, from: QueueId) -> Option<Letter> {
        let mut waiting = self.waiting.lock();
        let (&source, _) = waiting.range(from..).chain(waiting.iter()).next()?;
        waiting.get_mut(&source)?.pop_front()
    }
}
