//! Tells whether the node's first worker is full, for the choice of a new queue's group.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// A queue keeps its group, so a shorter burst must not decide it.
const WINDOW: Duration = Duration::from_secs(10);
/// A worker is full if it runs tasks for this share of a window.
const FULL_PERCENT: u32 = 90;

/// The load of the worker in the last complete window.
#[derive(Default)]
pub(crate) struct WorkerLoad {
    /// The start of the current window, and the worker's total busy time until then.
    window: Mutex<Option<(Instant, Duration)>>,
    is_full: AtomicBool,
}

impl WorkerLoad {
    /// Takes a sample. Call this periodically, on a worker.
    pub(crate) fn sample(&self) {
        // Simulated tasks do not run on tokio's workers.
        if !leveret_host::is_simulated() {
            let busy = Handle::current().metrics().worker_total_busy_duration(0);
            self.record(leveret_host::now(), busy);
        }
    }

    fn record(&self, now: Instant, busy: Duration) {
        let mut window = self.window.lock();
        let (began, busy_before) = *window.get_or_insert((now, busy));
        if now - began >= WINDOW {
            let is_full = busy.saturating_sub(busy_before) * 100 >= (now - began) * FULL_PERCENT;
            self.is_full.store(is_full, Ordering::Relaxed);
            *window = Some((now, busy));
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_is_full_only_after_a_busy_window() {
        let (load, start) = (WorkerLoad::default(), leveret_host::now());
        let samples = [(0, 0), (5, 5), (10, 9), (15, 9), (20, 17)];
        let verdicts = samples.map(|(at, busy)| {
            load.record(start + Duration::from_secs(at), Duration::from_secs(busy));
            load.is_full()
        });
        assert_eq!(verdicts, [false, false, true, true, false]);
    }
}
