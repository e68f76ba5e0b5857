//! Keeps as many of a runtime's workers *active* as the load needs.
//!
//! tokio wakes a further worker whenever two tasks are ready. That costs a system call, moves the
//! task to a cold cache, and ends a batch early, so a message would cost more on a larger host. The
//! workers that the load does not need are therefore *suspended*: each runs a task that blocks, so
//! tokio takes it for busy and never wakes it. The thread `pacer` applies the [`Policy`].

mod policy;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::time::ClockId;
use tokio::runtime::Handle;

use policy::{Policy, Sample};

/// The time between two decisions.
const INTERVAL: Duration = Duration::from_millis(100);
/// The low bits of [`Workers::idle`], which count the idle workers.
const COUNT_BITS: u32 = 11;
/// A worker can escape the task that is to suspend it. The task tries this many times.
const ATTEMPTS: usize = 8;

/// The number of calls of [`run_hook_on_suspended_workers`].
static HOOK_REQUESTS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CURRENT: OnceCell<Arc<Workers>> = const { OnceCell::new() };
}

/// The worker threads of one runtime. The runtime must call the three `on_` methods from its hooks.
#[derive(Debug)]
pub struct Workers {
    count: usize,
    before_sleep: fn(),
    origin: Instant,
    /// The sum of the ends of all idle periods, less the sum of their starts, in microseconds; and
    /// the number of open periods. One word holds both, so that a reader gets a consistent pair.
    idle: AtomicU64,
    active: AtomicUsize,
    suspension: Mutex<Suspension>,
    resumed: Condvar,
    stopped: Condvar,
}

/// Counts of workers.
#[derive(Debug, Default)]
struct Suspension {
    wanted: usize,
    suspended: usize,
    /// The tasks that suspend a worker, or are about to.
    tasks: usize,
    is_stopped: bool,
}

/// A reading of the workers' busy time.
#[derive(Clone, Copy, Debug)]
pub struct BusyTime {
    at: Instant,
    /// The total of all workers in microseconds, shifted by [`COUNT_BITS`]. It wraps.
    total: u64,
}

impl BusyTime {
    /// The time between `earlier` and this reading.
    pub fn elapsed_since(self, earlier: BusyTime) -> Duration {
        self.at.saturating_duration_since(earlier.at)
    }

    /// The mean number of workers that ran tasks since `earlier`.
    pub fn load_since(self, earlier: BusyTime) -> f64 {
        // Time that was reported as idle afterwards can make the difference negative.
        let busy_us = (self.total.wrapping_sub(earlier.total) as i64).max(0) >> COUNT_BITS;
        busy_us as f64 / self.elapsed_since(earlier).as_micros().max(1) as f64
    }
}

/// The number of active workers of the calling thread's runtime. `None` if [`Workers`] does not
/// manage that runtime, as in the simulation.
#[inline]
pub fn active_workers() -> Option<usize> {
    let read = |current: &OnceCell<Arc<Workers>>| Some(current.get()?.active.load(Relaxed));
    CURRENT.try_with(read).ok().flatten()
}

/// Makes each suspended worker of this process call its `before_sleep` again, within 100 ms.
pub fn run_hook_on_suspended_workers() {
    HOOK_REQUESTS.fetch_add(1, Relaxed);
}

impl Workers {
    /// Manages a runtime with `count` workers, at most 2,047. A worker calls `before_sleep` when it
    /// is suspended.
    pub fn new(count: usize, before_sleep: fn()) -> Arc<Workers> {
        Arc::new(Workers {
            count,
            before_sleep,
            origin: Instant::now(),
            idle: AtomicU64::new(0),
            active: AtomicUsize::new(count),
            suspension: Mutex::default(),
            resumed: Condvar::new(),
            stopped: Condvar::new(),
        })
    }

    /// The workers of the calling thread's runtime.
    pub fn current() -> Option<Arc<Workers>> {
        CURRENT.with(|current| current.get().cloned())
    }

    /// Registers a new thread of the runtime.
    pub fn on_thread_start(self: &Arc<Self>) {
        CURRENT.with(|current| _ = current.get_or_init(|| Arc::clone(self)));
    }

    /// Records that a worker begins to wait. Since its last wait, it has also spent `polled` on
    /// polls for input.
    pub fn on_park(&self, polled: Duration) {
        let change_us = (polled.as_micros() as u64).wrapping_sub(self.micros(Instant::now()));
        self.idle.fetch_add((change_us << COUNT_BITS) | 1, Relaxed);
    }

    /// Records that a worker ends its wait.
    pub fn on_unpark(&self) {
        let end = self.micros(Instant::now()) << COUNT_BITS;
        self.idle.fetch_add(end.wrapping_sub(1), Relaxed);
    }

    fn micros(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.origin).as_micros() as u64
    }

    /// Reads the time for which the workers have run tasks.
    pub fn busy_time(&self) -> BusyTime {
        let idle = self.idle.load(Relaxed);
        let at = Instant::now();
        let idle_workers = idle % (1 << COUNT_BITS);
        let busy_workers = (self.count as u64).wrapping_sub(idle_workers);
        let total = busy_workers.wrapping_mul(self.micros(at)) << COUNT_BITS;
        let total = total.wrapping_sub(idle - idle_workers);
        BusyTime { at, total }
    }

    /// The number of workers that may run tasks.
    pub fn active(&self) -> usize {
        self.active.load(Relaxed)
    }

    /// Starts to suspend the workers that the load does not need, down to `minimum` active ones.
    /// Drop the result before the runtime, which waits for all its workers.
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn pace(self: &Arc<Self>, runtime: &Handle, minimum: usize) -> std::io::Result<Pacing> {
        if minimum < self.count {
            let workers = Arc::clone(self);
            let runtime = runtime.clone();
            crate::thread::spawn("pacer", move || workers.run_pacer(&runtime, minimum))?;
        }
        Ok(Pacing(Arc::clone(self)))
    }

    fn run_pacer(self: &Arc<Self>, runtime: &Handle, minimum: usize) {
        let mut policy = Policy::new(minimum..=self.count);
        let mut stalls = StallMeter::default();
        let mut requests_before = HOOK_REQUESTS.load(Relaxed);
        let mut busy_before = self.busy_time();
        let mut processor_before = crate::serial::read_clock(ClockId::ProcessCPUTime);
        loop {
            self.set_active(runtime, policy.active());
            let mut suspension = self.suspension.lock();
            self.stopped
                .wait_while_for(&mut suspension, |state| !state.is_stopped, INTERVAL);
            if suspension.is_stopped {
                return;
            }
            drop(suspension);
            let requests = HOOK_REQUESTS.load(Relaxed);
            if std::mem::replace(&mut requests_before, requests) != requests {
                self.resumed.notify_all();
            }
            let busy = self.busy_time();
            let processor = crate::serial::read_clock(ClockId::ProcessCPUTime);
            let used = processor.saturating_sub(processor_before);
            policy.update(Sample {
                busy_workers: busy.load_since(busy_before),
                busy_cores: used.div_duration_f64(busy.elapsed_since(busy_before)),
                stalled_workers: stalls.count(runtime, Some(self)),
            });
            busy_before = busy;
            processor_before = processor;
        }
    }

    fn set_active(self: &Arc<Self>, runtime: &Handle, active: usize) {
        let mut suspension = self.suspension.lock();
        if suspension.is_stopped {
            return;
        }
        self.active.store(active, Relaxed);
        suspension.wanted = self.count - active;
        for _ in suspension.wanted..suspension.suspended {
            self.resumed.notify_one();
        }
        let missing = suspension.wanted.saturating_sub(suspension.tasks);
        suspension.tasks += missing;
        drop(suspension);
        for _ in 0..missing {
            runtime.spawn(Arc::clone(self).suspend_one());
        }
    }

    async fn suspend_one(self: Arc<Self>) {
        for _ in 0..ATTEMPTS {
            if hand_over_tasks() {
                self.block_while_wanted();
                break;
            }
            tokio::task::yield_now().await;
        }
        self.suspension.lock().tasks -= 1;
    }

    fn block_while_wanted(&self) {
        let mut suspension = self.suspension.lock();
        suspension.suspended += 1;
        self.on_park(Duration::ZERO);
        while suspension.suspended <= suspension.wanted {
            MutexGuard::unlocked(&mut suspension, self.before_sleep);
            if suspension.suspended <= suspension.wanted {
                self.resumed.wait(&mut suspension);
            }
        }
        self.on_unpark();
        suspension.suspended -= 1;
    }
}

/// Resumes all workers for good when it is dropped.
#[derive(Debug)]
pub struct Pacing(Arc<Workers>);

impl Drop for Pacing {
    fn drop(&mut self) {
        let workers = &*self.0;
        let mut suspension = workers.suspension.lock();
        suspension.is_stopped = true;
        suspension.wanted = 0;
        workers.active.store(workers.count, Relaxed);
        workers.resumed.notify_all();
        workers.stopped.notify_all();
    }
}

/// Makes the other workers take every task that waits for the calling one. Returns `false` if the
/// calling thread is not a worker afterwards.
///
/// A worker has tasks that no other can steal: the one that it runs next, and those that have
/// yielded. `block_in_place` moves them to its queue, because it offers the worker's role to a spare
/// thread. It takes the role back unless that thread is faster.
fn hand_over_tasks() -> bool {
    struct Woken(AtomicBool);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Relaxed);
        }
    }
    tokio::task::block_in_place(|| ());
    // Only a worker postpones the wakeup after a yield.
    let woken = Arc::new(Woken(AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&woken));
    let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
    if woken.0.load(Relaxed) {
        return false;
    }
    // The second task pushes the first one into the queue, which wakes another worker to steal.
    tokio::spawn(async {});
    tokio::spawn(async {});
    true
}

/// Finds workers that are blocked in a task.
#[derive(Debug, Default)]
pub struct StallMeter {
    /// Each worker's count of parks and unparks, and its busy time.
    progress: Vec<(u64, Duration)>,
    suspended: usize,
}

impl StallMeter {
    /// The number of workers that have made no progress since the last call, although they are
    /// neither idle nor suspended.
    pub fn count(&mut self, runtime: &Handle, workers: Option<&Workers>) -> usize {
        let metrics = runtime.metrics();
        let of_worker = |worker| {
            let parks = metrics.worker_park_unpark_count(worker);
            (parks, metrics.worker_total_busy_duration(worker))
        };
        let progress: Vec<_> = (0..metrics.num_workers()).map(of_worker).collect();
        // The count is even while a worker is not parked.
        let pairs = progress.iter().zip(&self.progress);
        let blocked = pairs.filter(|(now, before)| now == before && now.0.is_multiple_of(2));
        let suspended = workers.map_or(0, |workers| workers.suspension.lock().suspended);
        let stalled = blocked
            .count()
            .saturating_sub(suspended.max(self.suspended));
        *self = StallMeter {
            progress,
            suspended,
        };
        stalled
    }
}
