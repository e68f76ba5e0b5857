//! The memory budget: one limit on the measured memory of the whole process.
//!
//! [`Sampler`] measures the memory and passes it to the body store, whose `memory_tight` the
//! queues, the index and the outboxes consult. [`Evictor`] moves messages that are already in
//! memory to disk. Each has its own thread, because eviction waits for group locks and the disk,
//! and the memory alarm must not.

use std::time::{Duration, Instant};

use leveret_bytes::GroupId;
use leveret_host::Age;
use leveret_host::machine::anonymous_bytes;
use leveret_queue::{Cursor, Shed, Store};
use litemap::LiteMap;

use crate::base::resources::allocator;
use crate::base::resources::incoming::IncomingBodies;
use crate::queues::changes::changed_queues;
use crate::{Base, ResourceMonitor, Storage};

/// The sampling interval while memory use is steady, and while it grows.
const STEADY_INTERVAL: Duration = Duration::from_millis(200);
const GROWING_INTERVAL: Duration = Duration::from_millis(20);
/// Growth between two samples that selects the short interval.
const GROWTH_BYTES: u64 = 256 << 10;
/// The intervals at which all free memory is returned: over the budget, and within it.
const RELEASE_TIGHT_INTERVAL: Duration = Duration::from_millis(500);
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);
/// The upper bound on the interval between checks of a raised alarm.
const RAISED_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The interval at which queues free unused capacity.
pub(super) const SHRINK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after an eviction pass that evicted messages, and after one that found none.
const EVICT_INTERVAL: Duration = Duration::from_millis(50);
const FRUITLESS_INTERVAL: Duration = Duration::from_secs(1);
/// Unwritten bytes of the pager at which eviction waits for the disk.
const PAGER_PENDING_MAX: u64 = 8 << 20;

/// The state of the memory thread.
pub(super) struct Sampler {
    alarm_interval: Duration,
    checked: Option<Instant>,
    released: Instant,
    used: u64,
}

impl Sampler {
    pub(super) fn new(alarm_interval: Duration) -> Sampler {
        Sampler {
            alarm_interval,
            checked: None,
            released: leveret_host::now(),
            used: 0,
        }
    }

    /// Takes one sample, and checks the alarm if that is due. Returns the time until the next one.
    pub(super) fn run(
        &mut self,
        base: &Base,
        monitor: &ResourceMonitor,
        incoming: &IncomingBodies,
    ) -> Duration {
        let release_interval = if base.bodies().memory_tight() {
            RELEASE_TIGHT_INTERVAL
        } else {
            RELEASE_INTERVAL
        };
        if self.released.age() >= release_interval {
            allocator::release_all();
            self.released = leveret_host::now();
        } else {
            allocator::release_expired();
        }
        let before = std::mem::replace(&mut self.used, anonymous_bytes());
        base.bodies().set_process_bytes(self.used);
        monitor.update_memory_budget(self.used);
        incoming.wake_waiters();
        let is_raised = base.alarms().memory();
        let interval = if is_raised {
            self.alarm_interval.min(RAISED_INTERVAL_MAX)
        } else {
            self.alarm_interval
        };
        // Far above the watermark, the process may be killed before the next regular check.
        let is_urgent = !is_raised && self.used / 5 * 4 > monitor.limits().memory_bytes();
        if is_urgent || self.checked.is_none_or(|at| at.age() >= interval) {
            monitor.check_memory();
            self.checked = Some(leveret_host::now());
        }
        if self.used > before + GROWTH_BYTES {
            interval.min(GROWING_INTERVAL)
        } else {
            interval.min(STEADY_INTERVAL)
        }
    }
}

/// The state of the eviction thread.
pub(super) struct Evictor {
    shrunk: Instant,
    /// The changes of each group that the passes have seen: those that shrink, and those that evict.
    shrunk_to: LiteMap<GroupId, Cursor>,
    evicted_to: LiteMap<GroupId, Cursor>,
}

impl Evictor {
    pub(super) fn new() -> Evictor {
        Evictor {
            shrunk: leveret_host::now(),
            shrunk_to: LiteMap::new(),
            evicted_to: LiteMap::new(),
        }
    }

    /// Makes one pass over the queues if one is needed. Returns the time until the next call, or
    /// `None` within the budget.
    pub(super) fn run(
        &mut self,
        storage: &Storage,
        is_stopped: &dyn Fn() -> bool,
    ) -> Option<Duration> {
        if storage.base.bodies().memory_tight() {
            return match shed(storage, Shed::Messages, &mut self.evicted_to, is_stopped) {
                0 => Some(FRUITLESS_INTERVAL),
                _ => Some(EVICT_INTERVAL),
            };
        }
        if self.shrunk.age() >= SHRINK_INTERVAL {
            shed(storage, Shed::Capacity, &mut self.shrunk_to, is_stopped);
            self.shrunk = leveret_host::now();
        }
        None
    }
}

/// Frees memory in the queues that this node serves and that have changed since `cursors`. Returns
/// how many messages were evicted.
fn shed(
    storage: &Storage,
    how: Shed,
    cursors: &mut LiteMap<GroupId, Cursor>,
    is_stopped: &dyn Fn() -> bool,
) -> usize {
    let (store, pager) = (&*storage.base.bodies, storage.base.store.pager());
    let mut evicted = 0;
    for group in storage.queues.group_handles() {
        group.with_machine(|machine| machine.shrink_tables());
        let changed = changed_queues(group, cursors.entry(group.id()).or_default());
        let mut queues = changed.unwrap_or_default().ids;
        while !queues.is_empty() && !is_stopped() {
            if how != Shed::Capacity && pager.pending_bytes() > PAGER_PENDING_MAX {
                pager.write_soon();
                leveret_host::thread::sleep(Duration::from_millis(2));
                continue;
            }
            match group.with_machine(|machine| machine.shed(&mut queues, how, store)) {
                Some(count) => evicted += count,
                None => break,
            }
            // Lets a connection that waits for the group's lock take it.
            leveret_host::thread::yield_now();
        }
    }
    evicted
}
