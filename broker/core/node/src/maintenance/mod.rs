//! The background threads that check the alarms and write checkpoints.
//!
//! This folder may use `recovery` and the later rows of the table in `lib.rs`.

mod breakdown;
mod budget;
mod idle;
mod locators;
mod moved;
mod reclaim;
mod space_holders;
pub(crate) mod storage;
pub(crate) mod transient;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_host::sync::Condvar;
use leveret_host::thread::JoinHandle;
use leveret_queue::Store;
use parking_lot::Mutex;

use self::budget::{Evictor, SHRINK_INTERVAL, Sampler};
use self::locators::LocatorWriter;
use self::reclaim::Reclaimer;
use self::space_holders::SpaceHolders;
use crate::base::resources::allocator::release_thread_pages;
use crate::base::resources::incoming::IncomingBodies;
use crate::base::rest::{REST_INTERVAL, RestWatch};
use crate::queues::KeySweeper;
use crate::recovery::local_damage::{Damage, Scrubber};
use crate::{Base, ResourceMonitor, Storage};

/// The background threads: one for checkpoints and reclaim, one that evicts messages from memory,
/// one that writes locator files, and one each for the memory and disk alarms.
pub struct Maintenance {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    lock: Mutex<()>,
    wakeup: Condvar,
    /// Wakes the eviction thread while it waits for the memory budget to be exceeded.
    over_budget: Condvar,
    /// Whether the node rested at the memory thread's last sample.
    is_resting: AtomicBool,
    rest_ended: Condvar,
}

impl Shared {
    /// Sleeps for `time`, or until the threads are stopped.
    fn sleep(&self, time: Duration) {
        self.wait(&self.wakeup, time);
    }

    /// Sleeps between two polls: for `interval`, or longer while the node rests.
    fn await_poll(&self, interval: Duration) {
        if self.is_resting.load(Ordering::Relaxed) {
            self.wait(&self.rest_ended, REST_INTERVAL)
        } else {
            self.sleep(interval)
        }
    }

    /// Every sample of an active node notifies, so a thread that misses one gets the next.
    fn set_resting(&self, is_resting: bool) {
        self.is_resting.store(is_resting, Ordering::Relaxed);
        if !is_resting {
            self.rest_ended.notify_all();
        }
    }

    fn wait(&self, wakeup: &Condvar, time: Duration) {
        release_thread_pages();
        let mut guard = self.lock.lock();
        if !self.stop.load(Ordering::Acquire) {
            wakeup.wait_for(&mut guard, time);
        }
    }

    fn request_stop(&self) {
        // Set under the lock, so that no thread is between its check of `stop` and its wait.
        let guard = self.lock.lock();
        self.stop.store(true, Ordering::Release);
        drop(guard);
        self.wakeup.notify_all();
        self.over_budget.notify_all();
        self.rest_ended.notify_all();
    }
}

impl std::fmt::Debug for Maintenance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Maintenance")
    }
}

/// The poll interval of the maintenance thread.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The upper bound on the interval between alarm checks.
const ALARM_INTERVAL_MAX: Duration = Duration::from_millis(leveret_config::MONITOR_INTERVAL_MS_MAX);

impl Maintenance {
    /// Checks the alarms once, so that they hold for the first client, and starts the threads.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub(crate) fn start_threads(
        storage: &Arc<Storage>,
        monitor: &Arc<ResourceMonitor>,
        incoming: &Arc<IncomingBodies>,
        scrubber: &Arc<Scrubber>,
        damage: &Arc<Damage>,
    ) -> std::io::Result<Maintenance> {
        leveret_storage::set_writer_sleep_hook(release_thread_pages);
        // Tokio rotates work among its blocking threads, so they rarely exit and free their pages.
        leveret_host::set_blocking_hook(release_thread_pages);
        monitor.check_memory();
        monitor.check_disk();
        let mut started = Maintenance {
            shared: Arc::default(),
            threads: Vec::new(),
        };
        let interval = alarm_interval(&storage.base);

        // Memory and disk each have their own thread: a stalled disk blocks checkpoints and the
        // disk check, and memory fills meanwhile.
        let (base, memory) = (Arc::clone(&storage.base), Arc::clone(monitor));
        let (mut sampler, incoming) = (Sampler::new(interval), Arc::clone(incoming));
        let shared = Arc::clone(&started.shared);
        let mut rest = RestWatch::default();
        started.repeat("memory", move |_| {
            let pause = sampler.run(&base, &memory, &incoming);
            if base.bodies().memory_tight() {
                shared.over_budget.notify_all();
            }
            shared.set_resting(rest.is_resting(&base));
            pause
        })?;
        let disk = Arc::clone(monitor);
        started.repeat("disk", move |_| {
            disk.check_disk();
            interval
        })?;

        let (mut evictor, evicted) = (Evictor::new(), Arc::clone(storage));
        started.spawn("evict", move |shared| {
            let is_stopped = || shared.stop.load(Ordering::Acquire);
            while !is_stopped() {
                match evictor.run(&evicted, &is_stopped) {
                    Some(pause) => shared.sleep(pause),
                    None => shared.wait(&shared.over_budget, SHRINK_INTERVAL),
                }
            }
        })?;
        let mut writer = LocatorWriter::new(storage);
        started.repeat("locator", move |is_stopped| writer.run(is_stopped))?;
        let scrubber = Arc::clone(scrubber);
        started.spawn("scrub", move |shared| {
            let sleep = |time| {
                shared.sleep(time);
                !shared.stop.load(Ordering::Acquire)
            };
            scrubber.run(&sleep, &|interval| {
                shared.await_poll(interval);
                !shared.stop.load(Ordering::Acquire)
            })
        })?;
        let holders = SpaceHolders::new(storage);
        let (storage, monitor, damage) = (storage.clone(), monitor.clone(), damage.clone());
        started.spawn("maintenance", move |shared| {
            let reclaimer = Reclaimer::new(&storage, &monitor, &damage);
            maintain(&storage, reclaimer, holders, shared)
        })?;
        Ok(started)
    }

    /// Starts a thread that repeats `step`, which returns the pause until its next call.
    fn repeat(
        &mut self,
        name: &str,
        mut step: impl FnMut(&dyn Fn() -> bool) -> Duration + Send + 'static,
    ) -> std::io::Result<()> {
        self.spawn(name, move |shared| {
            let is_stopped = || shared.stop.load(Ordering::Acquire);
            while !is_stopped() {
                shared.sleep(step(&is_stopped));
            }
        })
    }

    fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&Shared) + Send + 'static,
    ) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = leveret_host::thread::spawn(name, move || work(&shared))?;
        self.threads.push(thread);
        Ok(())
    }

    /// Stops the threads and waits for them.
    pub fn stop(&mut self) {
        self.shared.request_stop();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.stop();
    }
}

fn alarm_interval(base: &Base) -> Duration {
    Duration::from_millis(base.config.resources.monitor_interval_ms).min(ALARM_INTERVAL_MAX)
}

/// Runs the maintenance thread: follows the host's clock, compacts the pager, removes expired
/// deduplication keys, sums up refusals and writes checkpoints.
fn maintain(
    storage: &Storage,
    mut reclaimer: Reclaimer,
    mut holders: SpaceHolders,
    shared: &Shared,
) {
    let Storage { base, queues, .. } = storage;
    let mut sweeper = KeySweeper::default();
    while !shared.stop.load(Ordering::Acquire) {
        if base.queue_time.poll(false) {
            for group in queues.group_handles() {
                group.clock_changed(base.now_ms());
            }
        }
        storage.trim_pager();
        base.tracing().tick(base.now_ms());
        base.refusal_log.tick();
        sweeper.run_if_due(queues);
        reclaimer.run_if_due();
        holders.run_if_due();
        if !storage.save_backlogs() {
            shared.await_poll(POLL_INTERVAL);
        }
    }
    base.refusal_log.flush();
    base.queue_time.poll(true);
}
