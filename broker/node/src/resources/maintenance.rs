//! Background work: timers, checkpoints and reclaim, and resource alarms.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use leveret_cluster::reclaim::{self, RELOCATE_BYTES_MAX, Reclaim};
use leveret_config::Limit;
use leveret_storage::Location;
use parking_lot::{Condvar, Mutex};

use crate::outbox::Event;
use crate::{Limits, Node};

/// The background threads: one for checkpoints and reclaim, one each for the memory and disk
/// alarms.
pub struct Maintenance {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    lock: Mutex<()>,
    bell: Condvar,
}

impl Shared {
    /// Sleeps for `time`, or until the threads are stopped.
    fn rest(&self, time: Duration) {
        let mut guard = self.lock.lock();
        if !self.stop.load(Ordering::Acquire) {
            self.bell.wait_for(&mut guard, time);
        }
    }

    fn end(&self) {
        // Set under the lock, so that no thread is between its check of `stop` and its wait.
        let guard = self.lock.lock();
        self.stop.store(true, Ordering::Release);
        drop(guard);
        self.bell.notify_all();
    }
}

impl std::fmt::Debug for Maintenance {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Maintenance")
    }
}

/// Journal bytes after which a checkpoint round runs, regardless of the interval.
const ROUND_BYTES: u64 = 256 << 20;
/// The lower threshold that applies while rounds are cheap. It is one segment, so that the writer
/// gets recycled segments, on which fsync is faster than on new ones.
const CHEAP_ROUND_BYTES: u64 = 64 << 20;
/// Rounds count as cheap once the time since the last one is this many times its duration.
const ROUND_REST: u32 = 8;
/// A round that runs before its interval relocates at most one byte for this many bytes written
/// since the last round. Its purpose is only to free segments for the writer.
const RELOCATE_SHARE: u64 = 2;
/// The interval between rounds while disk space is low.
const URGENT: Duration = Duration::from_secs(1);
/// The poll interval of the maintenance thread.
const LOOK: Duration = Duration::from_millis(250);
/// The upper bound on the interval between alarm checks.
const ALARMS: Duration = Duration::from_secs(10);

impl Maintenance {
    /// Starts the threads.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start(node: Arc<Node>) -> std::io::Result<Maintenance> {
        let mut started = Maintenance {
            shared: Arc::default(),
            threads: Vec::new(),
        };
        let (first, second) = (Arc::clone(&node), Arc::clone(&node));
        started.spawn("memory", move |shared| {
            watch(&first, Node::check_memory, shared)
        })?;
        started.spawn("disk", move |shared| {
            watch(&second, Node::check_disk, shared)
        })?;
        started.spawn("maintenance", move |shared| Worker::new(node).run(shared))?;
        Ok(started)
    }

    fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&Shared) + Send + 'static,
    ) -> std::io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let thread = std::thread::Builder::new()
            .name(name.into())
            .spawn(move || work(&shared))?;
        self.threads.push(thread);
        Ok(())
    }

    /// Stops the threads and waits for them.
    pub fn stop(&mut self) {
        self.shared.end();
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
fn watch(node: &Node, look: fn(&Node), shared: &Shared) {
    let interval = Duration::from_millis(node.config().resources.monitor_interval_ms);
    while !shared.stop.load(Ordering::Acquire) {
        look(node);
        shared.rest(interval.min(ALARMS));
    }
}

struct Worker {
    node: Arc<Node>,
    last_round: Instant,
    last_took: Duration,
    last_end: Location,
    last_bytes: u64,
    last_failed: bool,
}

impl Worker {
    fn new(node: Arc<Node>) -> Self {
        let last_end = node.store().journal().end();
        // Also check at every new segment, because the journal can fill the disk between two
        // periodic checks.
        let weak = Arc::downgrade(&node);
        node.store().journal().on_segment(move || {
            if let Some(node) = weak.upgrade() {
                node.check_disk();
            }
        });
        Worker {
            node,
            last_round: Instant::now(),
            last_took: Duration::ZERO,
            last_end,
            last_bytes: 0,
            last_failed: false,
        }
    }

    fn run(&mut self, shared: &Shared) {
        while !shared.stop.load(Ordering::Acquire) {
            if leveret_queue::Store::memory_tight(&**self.node.bodies()) {
                for group in self.node.groups() {
                    group.unpin();
                }
                for mirrored in self.node.mirror().map_or(&[][..], |m| m.groups()) {
                    mirrored.group.unpin();
                }
            }
            self.node.trim_pager();
            self.node.tracing().tick(self.node.now_ms());
            self.reclaim();
            shared.rest(LOOK);
        }
    }

    /// Runs a checkpoint round if enough bytes were written, or if the interval has passed since a
    /// write.
    fn reclaim(&mut self) {
        let journal = self.node.store().journal();
        let end = journal.end();
        let is_new = end != self.last_end;
        let is_disk_short = self.node.alarms().disk() || journal.is_starved();
        // Without new writes, run only if disk space is low or the last round failed. Blocked
        // publishers write nothing, but a failed checkpoint may fit by now, and a snapshot transfer
        // that pinned segments may have ended.
        if !is_new && !is_disk_short && !self.last_failed {
            return;
        }
        let bytes = journal.stats().append_bytes;
        let mut interval = Duration::from_millis(self.node.config().journal.checkpoint_interval_ms);
        if is_disk_short && is_new {
            // Publishers are waiting for the space that a round may free.
            interval = interval.min(URGENT);
        }
        let rested = self.last_round.elapsed();
        let due = match rested >= self.last_took * ROUND_REST {
            true => CHEAP_ROUND_BYTES,
            false => ROUND_BYTES,
        };
        let written = bytes - self.last_bytes;
        if written < due && rested < interval {
            return;
        }
        self.last_end = end;
        let begun = Instant::now();
        let relocate_bytes_max = match rested < interval {
            true => RELOCATE_BYTES_MAX.min(written / RELOCATE_SHARE),
            false => RELOCATE_BYTES_MAX,
        };
        let done = match self.node.mirror() {
            Some(mirror) => mirror
                .reclaim(relocate_bytes_max)
                .map(|removed| tracing::debug!(removed, "checkpoint")),
            None => self
                .node
                .reclaim(relocate_bytes_max)
                .map(|round| tracing::debug!(?round, "checkpoint"))
                .map_err(|error| error.to_string()),
        };
        self.last_failed = done.is_err();
        if let Err(error) = done {
            tracing::error!(%error, "checkpoint failed; the journal grows until one succeeds");
        }
        self.last_round = Instant::now();
        self.last_took = self.last_round - begun;
        // The round's own writes do not count towards the next one.
        self.last_bytes = self.node.store().journal().stats().append_bytes;
    }
}

impl Node {
    /// Removes empty pager segments and compacts part of the sparse ones. A queue without consumers
    /// can keep one message in every segment.
    pub fn trim_pager(&self) {
        self.bodies.trim_pager();
        let sparse = self.bodies.sparse_pages();
        if !sparse.is_empty() {
            self.groups
                .iter()
                .for_each(|group| group.page_anew(&sparse));
        }
    }

    /// The current alarm thresholds.
    pub fn limits(&self) -> Limits {
        *self.alarms.limits()
    }

    /// Changes the memory alarm threshold until the node stops. As in RabbitMQ, 0 blocks all
    /// publishers.
    pub fn set_memory_high_watermark(&self, limit: Limit) {
        self.alarms.limits().memory = limit;
        let resources = &self.config.resources;
        if resources.memory_budget_bytes.is_none() {
            let bytes =
                Limit::Relative(resources.memory_paging_ratio).bytes(self.limits().memory_bytes());
            self.bodies.set_budget(bytes);
        }
        self.check_memory();
    }

    /// Changes the disk alarm threshold until the node stops.
    pub fn set_disk_free_limit(&self, limit: Limit) {
        self.alarms.limits().disk = limit;
        self.check_disk();
    }

    /// Raises or clears the memory alarm according to current use.
    fn check_memory(&self) {
        let used = process_memory().anonymous_bytes;
        self.set_alarms(|limits| (used > limits.memory_bytes(), self.alarms.disk()));
    }

    /// Raises or clears the disk alarm according to current free space. Blocks on a stalled disk.
    fn check_disk(&self) {
        let _turn = self.alarms.turn();
        let limit_bytes = self.limits().disk_bytes();
        let disk = self.is_disk_short(limit_bytes) && {
            // Spare segments that are kept for reuse can be freed first.
            for journal in [self.store.journal(), self.store.pager()] {
                if let Err(error) = journal.remove_spares() {
                    tracing::warn!(%error, "spare segments were not removed");
                }
            }
            self.is_disk_short(limit_bytes)
        };
        self.set_alarms(|_| (self.alarms.memory(), disk));
    }

    fn is_disk_short(&self, limit_bytes: u64) -> bool {
        let journal = self.store.journal();
        match journal.space() {
            // A limit of 0 disables the alarm. With any other limit, space for less than one
            // segment raises it too.
            Ok(space) => {
                let starved = limit_bytes > 0 && journal.is_starved();
                starved || space.available_bytes < limit_bytes
            }
            Err(_) => self.alarms.disk(),
        }
    }

    /// Checkpoints the metadata and every local group, and removes the segments that are not
    /// needed.
    ///
    /// # Errors
    /// Returns the I/O error that ended the round.
    pub fn checkpoint(&self) -> Result<reclaim::Round, reclaim::ReclaimError> {
        self.reclaim(RELOCATE_BYTES_MAX)
    }

    /// Like [`Self::checkpoint`], but relocates at most about `relocate_bytes_max` bytes of
    /// messages.
    fn reclaim(&self, relocate_bytes_max: u64) -> Result<reclaim::Round, reclaim::ReclaimError> {
        let mut groups: Vec<&dyn Reclaim> = vec![self];
        groups.extend(self.groups.iter().map(|g| &**g as &dyn Reclaim));
        reclaim::round(&self.store, &groups, relocate_bytes_max)
    }

    /// Blocks publishers while this node is cut off from the majority, which carries on without it.
    pub fn set_minority(&self, minority: bool) {
        let limits = self.alarms.limits();
        if self.alarms.set_minority(minority) {
            self.tell_alarms();
        }
        drop(limits);
    }

    /// Sets this node's (memory, disk) alarms, and notifies connections and peers of a change.
    fn set_alarms(&self, now: impl FnOnce(&Limits) -> (bool, bool)) {
        let limits = self.alarms.limits();
        let (memory, disk) = now(&limits);
        if self.alarms.set(memory, disk) {
            self.tell_alarms();
            if let Some(mirror) = self.mirror() {
                mirror.tell_alarms(memory, disk);
            }
        }
        drop(limits);
    }

    /// Records a peer's alarms, or clears them when the peer is gone. As in RabbitMQ, an alarm on
    /// one node blocks publishers on all.
    pub fn set_alarms_of(&self, node: u64, memory: bool, disk: bool) {
        let limits = self.alarms.limits();
        if self.alarms.set_of(node, memory, disk) {
            self.tell_alarms();
        }
        drop(limits);
    }

    fn tell_alarms(&self) {
        let reason = self.alarms.reason();
        // A starting node that has not reached a majority yet has no publishers, and reports
        // separately what it waits for.
        let only_starts = self.waiting().is_some() && !self.alarms.memory() && !self.alarms.disk();
        match &reason {
            Some(reason) if only_starts => tracing::debug!(%reason, "no publishers yet"),
            Some(reason) => tracing::warn!(%reason, "publishers are blocked"),
            None => tracing::info!("publishers are not blocked any more"),
        }
        self.connections.tell(|| Event::Blocked(reason.clone()));
    }

    /// Runs the queue groups' timers until the node stops.
    pub async fn run_timers(self: Arc<Self>) {
        loop {
            let now_ms = self.now_ms();
            let mut next = u64::MAX;
            for group in &self.groups {
                if group.next_timer_ms() <= now_ms {
                    let after = group.tick(now_ms);
                    self.after(after, now_ms);
                }
                next = next.min(group.next_timer_ms());
            }
            for mirrored in self.mirror().map_or(&[][..], |m| m.groups()) {
                if mirrored.group.next_timer_ms() <= now_ms {
                    mirrored.group.tick(now_ms);
                }
                next = next.min(mirrored.group.next_timer_ms());
            }
            // `Notify` stores a permit, so a timer that was set since the scan is not missed.
            let wait = next.saturating_sub(self.now_ms()).min(60_000);
            if wait == 0 {
                tokio::task::yield_now().await;
                continue;
            }
            let sleep = tokio::time::sleep(Duration::from_millis(wait));
            tokio::select! {
                () = sleep => {}
                () = self.timer.notified() => {}
            }
        }
    }
}

/// The memory use of this process. A value that the system does not report is 0.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessMemory {
    /// Resident memory that no file backs, which the kernel cannot reclaim.
    pub anonymous_bytes: u64,
    /// All resident memory, including mapped files.
    pub resident_bytes: u64,
}

/// Reads the current memory use of this process.
pub fn process_memory() -> ProcessMemory {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib * 1024)
    };
    ProcessMemory {
        anonymous_bytes: bytes("RssAnon:").unwrap_or(0),
        resident_bytes: bytes("VmRSS:").unwrap_or(0),
    }
}

/// The host's memory, or the lowest cgroup limit on this process if that is less.
pub fn machine_memory_bytes() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let total = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text
            .lines()
            .find_map(|l| l.strip_prefix("MemTotal:"))?
            .trim()
            .to_owned();
        Some(line.strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
    });
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = memory_limits(&groups).into_iter();
    // An unlimited cgroup reports `max`, or a number larger than any memory.
    let limits = limits.filter_map(|file| read(&file)?.trim().parse::<u64>().ok());
    limits.fold(total.unwrap_or(4 << 30), u64::min)
}

/// The memory limit files of the cgroups in `/proc/self/cgroup` and of their ancestors. In a
/// container the listed paths may not exist; the root's file then holds the limit.
fn memory_limits(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            // cgroup v1.
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        let around = Path::new(group.trim_start_matches('/')).ancestors();
        files.extend(around.map(|group| Path::new(root).join(group).join(file)));
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limits_include_ancestor_cgroups() {
        let groups = "5:cpu:/x\n4:memory:/docker/1\n0::/system.slice/leveret.service\n";
        let files = memory_limits(groups);
        let expected = [
            "/sys/fs/cgroup/memory/docker/1/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/docker/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/system.slice/leveret.service/memory.max",
            "/sys/fs/cgroup/system.slice/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files, expected.map(PathBuf::from));
        assert_eq!(memory_limits("0::/\n").len(), 1);
        assert!(machine_memory_bytes() > 0);
    }
}
