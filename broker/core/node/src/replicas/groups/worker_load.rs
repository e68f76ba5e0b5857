//! The load of the node's workers, for the choice of a new queue's group.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leveret_host::{BusyTime, Workers};
use parking_lot::Mutex;

/// A queue keeps its group, so a shorter burst must not decide it.
const WINDOW: Duration = Duration::from_secs(10);
/// The load from which one worker counts as full.
const FULL_PERCENT: usize = 90;

/// The load in the last complete window.
#[derive(Default)]
pub(crate) struct WorkerLoad {
    window_start: Mutex<Option<BusyTime>>,
    /// The busy time of all workers, in percent of the window.
    percent: AtomicUsize,
}

impl WorkerLoad {
    /// Takes a sample. Call this periodically, on a worker.
    pub(crate) fn sample(&self) {
        let Some(now) = Workers::current().map(|workers| workers.busy_time()) else {
            return;
        };
        let mut window_start = self.window_start.lock();
        let start = *window_start.get_or_insert(now);
        if now.elapsed_since(start) >= WINDOW {
            let percent = now.load_since(start) * 100.0;
            self.percent.store(percent as usize, Ordering::Relaxed);
            *window_start = Some(now);
        }
    }

    /// Whether the node has enough work to fill one worker.
    pub(crate) fn fills_a_worker(&self) -> bool {
        self.percent.load(Ordering::Relaxed) >= FULL_PERCENT
    }

    /// The number of workers that the load needs.
    pub(crate) fn workers(&self) -> usize {
        self.percent.load(Ordering::Relaxed).div_ceil(100)
    }
}
