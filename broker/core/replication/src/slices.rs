//! Measures *slices*: stretches of work that hold a group's lock or a thread that serves
//! connections. A slice longer than `LONG_SLICE` is counted and logged.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leveret_body_store::{BodyStore, Tenants};
use leveret_bytes::{GroupId, QueueId};
use leveret_host::{Age, SerialPart, SerialTimer};
use parking_lot::{Mutex, MutexGuard};

/// The duration from which a slice is reported.
pub(crate) const LONG_SLICE: Duration = Duration::from_millis(100);
/// The shortest interval between log lines about one operation.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// The operation of slices that do not name one.
const OTHER: &str = "other";

/// For each operation, the number of long slices and when one was last logged.
static LONG: Mutex<BTreeMap<&'static str, (u64, Instant)>> = Mutex::new(BTreeMap::new());

/// The number of long slices of this process by operation. `other` is always included.
pub fn long_slices() -> Vec<(&'static str, u64)> {
    let mut counts = BTreeMap::from([(OTHER, 0)]);
    counts.extend(LONG.lock().iter().map(|(name, (count, _))| (*name, *count)));
    counts.into_iter().collect()
}

/// Times a slice until it is dropped.
#[derive(Debug)]
struct Hold<'a> {
    operation: &'static str,
    group: GroupId,
    queue: Option<QueueId>,
    tenants: Option<&'a Tenants>,
    started: Instant,
}

impl<'a> Hold<'a> {
    #[inline]
    fn start(operation: &'static str, group: GroupId, tenants: Option<&'a Tenants>) -> Self {
        Hold {
            operation,
            group,
            queue: None,
            tenants,
            started: leveret_host::now(),
        }
    }

    #[cold]
    fn report(&self, took: Duration) {
        let now = leveret_host::now();
        let mut long = LONG.lock();
        let (count, logged) = long.entry(self.operation).or_insert((0, now));
        *count += 1;
        if *count > 1 && now.duration_since(*logged) < LOG_INTERVAL {
            return;
        }
        *logged = now;
        drop(long);
        let (vhost, queue) = self.queue.and_then(|id| self.tenants?.names(id)).unzip();
        tracing::warn!(
            operation = self.operation,
            group = self.group.0,
            queue_id = self.queue.map(|queue| queue.0),
            vhost = vhost.as_deref(),
            queue = queue.as_deref(),
            ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            "one step of an operation took over 100 ms; the clients of all queues in this group \
             had to wait meanwhile. If this repeats, check the node's CPU and disk load"
        );
    }
}

impl Drop for Hold<'_> {
    #[inline]
    fn drop(&mut self) {
        let took = self.started.age();
        if took > LONG_SLICE {
            self.report(took);
        }
    }
}

/// A group's lock. Each hold is a slice.
#[derive(Debug)]
pub struct TimedMutex<T> {
    group: GroupId,
    mutex: Mutex<T>,
    holder_may_block: AtomicBool,
    tenants: Option<Arc<Tenants>>,
}

/// Holds a [`TimedMutex`].
#[derive(Debug)]
pub struct TimedGuard<'a, T> {
    // Declared first, so that the lock is released before the slice is logged.
    guard: MutexGuard<'a, T>,
    slice: Hold<'a>,
    _timer: Option<SerialTimer>,
}

impl<T> TimedMutex<T> {
    /// Creates the lock of `group`.
    pub fn new(group: GroupId, value: T) -> TimedMutex<T> {
        TimedMutex {
            group,
            mutex: Mutex::new(value),
            holder_may_block: AtomicBool::new(false),
            tenants: None,
        }
    }

    /// Creates the lock of `group`, whose warnings name the queues of `store`.
    pub fn with_names(store: &BodyStore, group: GroupId, value: T) -> TimedMutex<T> {
        TimedMutex {
            tenants: Some(Arc::clone(Tenants::of(store))),
            ..TimedMutex::new(group, value)
        }
    }

    /// Lets later holders wait for the disk. The simulation otherwise reports that as a fault.
    pub fn allow_blocking(&self) {
        self.holder_may_block.store(true, Ordering::Relaxed);
    }

    /// Locks for an operation without a name.
    #[inline]
    pub fn lock(&self) -> TimedGuard<'_, T> {
        self.lock_for(OTHER)
    }

    /// Locks for the named operation.
    #[inline]
    pub fn lock_for(&self, operation: &'static str) -> TimedGuard<'_, T> {
        let guard = self.lock_untimed();
        let slice = Hold::start(operation, self.group, self.tenants.as_deref());
        let part = SerialPart {
            kind: "group_lock",
            id: self.group.0.into(),
        };
        TimedGuard {
            guard,
            slice,
            _timer: part.enter(),
        }
    }

    /// Locks for the named operation on one queue.
    #[inline]
    pub fn lock_queue(&self, operation: &'static str, queue: QueueId) -> TimedGuard<'_, T> {
        let mut guard = self.lock_for(operation);
        guard.slice.queue = Some(queue);
        guard
    }

    /// Locks without measuring, for a caller that maps the guard.
    #[inline]
    pub fn lock_untimed(&self) -> MutexGuard<'_, T> {
        while self.holder_may_block.load(Ordering::Relaxed) && self.mutex.is_locked() {
            leveret_host::thread::sleep(Duration::from_millis(1));
        }
        self.mutex.lock()
    }
}

impl<T> TimedGuard<'_, T> {
    /// Lets a waiting thread take the lock, then starts a new slice.
    // The growth sweep finds this function by its symbol.
    #[inline(never)]
    pub fn yield_lock(guard: &mut Self) {
        let took = guard.slice.started.age();
        if took > LONG_SLICE {
            guard.slice.report(took);
        }
        MutexGuard::bump(&mut guard.guard);
        guard.slice.started = leveret_host::now();
    }
}

impl<T> Deref for TimedGuard<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for TimedGuard<'_, T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_hold_is_counted_under_its_operation() {
        let mutex = TimedMutex::new(GroupId(1), ());
        for _ in 0..2 {
            let mut guard = mutex.lock_queue("test", QueueId(7));
            guard.slice.started -= 2 * LONG_SLICE;
        }
        assert!(long_slices().contains(&("test", 2)));
    }
}
