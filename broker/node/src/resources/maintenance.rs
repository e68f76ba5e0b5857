//! The background threads that check the alarms and write checkpoints.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_host::sync::Condvar;
use leveret_host::thread::JoinHandle;
use parking_lot::Mutex;

use super::allocator::release_thread_pages;
use super::budget::{Evictor, Sampler};
use super::locators::LocatorWriter;
use super::reclaim::Reclaimer;
use crate::Node;
use crate::queues::KeySweeper;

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
}

impl Shared {
    /// Sleeps for `time`, or until the threads are stopped.
    fn sleep(&self, time: Duration) {
        release_thread_pages();
        let mut guard = self.lock.lock();
        if !self.stop.load(Ordering::Acquire) {
            self.wakeup.wait_for(&mut guard, time);
        }
    }

    fn request_stop(&self) {
        // Set under the lock, so that no thread is between its check of `stop` and its wait.
        let guard = self.lock.lock();
        self.stop.store(true, Ordering::Release);
        drop(guard);
        self.wakeup.notify_all();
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
const ALARM_INTERVAL_MAX: Duration = Duration::from_secs(10);

impl Maintenance {
    /// Checks the alarms once, so that they hold for the first client, and starts the threads.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start(node: Arc<Node>) -> std::io::Result<Maintenance> {
        leveret_storage::set_writer_sleep_hook(release_thread_pages);
        node.check_memory();
        node.check_disk();
        let mut started = Maintenance {
            shared: Arc::default(),
            threads: Vec::new(),
        };
        let (first, second) = (Arc::clone(&node), Arc::clone(&node));
        started.spawn("memory", move |shared| {
            let mut sampler = Sampler::new(alarm_interval(&first));
            while !shared.stop.load(Ordering::Acquire) {
                shared.sleep(sampler.run(&first));
            }
        })?;
        let evicting = Arc::clone(&node);
        started.spawn("evict", move |shared| {
            let mut evictor = Evictor::new();
            let is_stopped = || shared.stop.load(Ordering::Acquire);
            while !is_stopped() {
                shared.sleep(evictor.run(&evicting, &is_stopped));
            }
        })?;
        let locating = Arc::clone(&node);
        let mut writer = LocatorWriter::new(&node);
        started.spawn("locator", move |shared| {
            let is_stopped = || shared.stop.load(Ordering::Acquire);
            while !is_stopped() {
                shared.sleep(writer.run(&locating, &is_stopped));
            }
        })?;
        started.spawn("disk", move |shared| {
            monitor(&second, Node::check_disk, shared)
        })?;
        let scrubbed = Arc::clone(&node);
        started.spawn("scrub", move |shared| {
            crate::damage::run(&scrubbed, &|time| {
                shared.sleep(time);
                !shared.stop.load(Ordering::Acquire)
            })
        })?;
        started.spawn("maintenance", move |shared| maintain(&node, shared))?;
        Ok(started)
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

/// Runs one alarm check periodically. Memory and disk each have their own thread: a stalled disk
/// blocks checkpoints and the disk check, and memory fills meanwhile.
fn monitor(node: &Node, check: fn(&Node), shared: &Shared) {
    while !shared.stop.load(Ordering::Acquire) {
        check(node);
        shared.sleep(alarm_interval(node));
    }
}

fn alarm_interval(node: &Node) -> Duration {
    Duration::from_millis(node.config().resources.monitor_interval_ms).min(ALARM_INTERVAL_MAX)
}

/// Runs the maintenance thread: follows the host's clock, compacts the pager, removes expired
/// deduplication keys and writes checkpoints.
fn maintain(node: &Arc<Node>, shared: &Shared) {
    let mut reclaimer = Reclaimer::new(Arc::clone(node));
    let mut sweeper = KeySweeper::default();
    while !shared.stop.load(Ordering::Acquire) {
        if node.queue_time.poll(false) {
            for group in node.group_handles() {
                group.clock_changed(node.now_ms());
            }
        }
        node.trim_pager();
        node.tracing().tick(node.now_ms());
        sweeper.run_if_due(node.queues());
        reclaimer.run_if_due();
        shared.sleep(POLL_INTERVAL);
    }
    node.queue_time.poll(true);
}
