//! Runs the work for one message in slices, so that a costly message holds up no other client.
//!
//! The first slice runs in the caller's task, and is all that most messages need. Before a second
//! one, the worker hands its other tasks to a spare thread. A slice takes and releases its own
//! locks, so a change of the topology waits for one slice at most.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_host::sync::WaitMutex;
use leveret_topology::{Budget, Interruption};
use parking_lot::{Mutex, MutexGuard};

/// The least time between two warnings about messages that are over budget.
const WARNING_INTERVAL_MS: u64 = 10_000;

/// Limits the later slices that run at once to the number of workers.
pub(crate) struct LongWork {
    /// A slice holds one of these. They are taken before the topology.
    permits: Box<[Mutex<()>]>,
    next_permit: AtomicUsize,
    /// Held by the one route that continues beyond the budget. It is taken before the metadata.
    pub(crate) beyond_budget: WaitMutex<()>,
    next_warning_ms: AtomicU64,
}

impl LongWork {
    pub(crate) fn new(workers: usize) -> LongWork {
        LongWork {
            permits: (0..workers.max(1)).map(|_| Mutex::new(())).collect(),
            next_permit: AtomicUsize::new(0),
            beyond_budget: WaitMutex::new(()),
            next_warning_ms: AtomicU64::new(0),
        }
    }

    /// Calls `slice` until it has a result. Returns `None` if the work is over budget.
    #[inline]
    pub(crate) fn run<R>(
        &self,
        budget: &mut Budget,
        mut slice: impl FnMut(&mut Budget) -> Result<R, Interruption>,
    ) -> Option<R> {
        match slice(budget) {
            Err(Interruption::Paused) => self.run_later_slices(budget, &mut slice),
            result => result.ok(),
        }
    }

    #[cold]
    fn run_later_slices<R>(
        &self,
        budget: &mut Budget,
        slice: &mut dyn FnMut(&mut Budget) -> Result<R, Interruption>,
    ) -> Option<R> {
        run_blocking(LONG_BYTES, || {
            loop {
                let at = self.next_permit.fetch_add(1, Relaxed) % self.permits.len();
                let permit = self.permits[at].lock();
                budget.next_slice();
                let result = slice(budget);
                MutexGuard::unlock_fair(permit);
                if !matches!(result, Err(Interruption::Paused)) {
                    return result.ok();
                }
            }
        })
    }

    /// Whether to log a message that is over budget. A log line can itself be routed.
    pub(crate) fn is_warning_due(&self, now_ms: u64) -> bool {
        let next = |due_ms| (now_ms >= due_ms).then_some(now_ms + WARNING_INTERVAL_MS);
        (self.next_warning_ms.try_update(Relaxed, Relaxed, next)).is_ok()
    }
}
