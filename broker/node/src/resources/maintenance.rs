//! What runs beside the connections: timers, checkpoints and reclaim, alarms, memory.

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

/// The threads for maintenance and for alarms.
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
    /// Waits, unless the threads are to end.
    fn rest(&self, time: Duration) {
        let mut guard = self.lock.lock();
        if !self.stop.load(Ordering::Acquire) {
            self.bell.wait_for(&mut guard, time);
        }
    }

    fn end(&self) {
        // Nobody is between a look at it and the wait for the bell.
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

/// Journal bytes after which a round is worth while, whatever the interval.
const ROUND_BYTES: u64 = 256 << 20;
/// Journal bytes after which it is if rounds are cheap: a segment's, so that the writer gets segments back instead of fresh ones, on which syncs
/// take longer.
const CHEAP_ROUND_BYTES: u64 = 64 << 20;
/// A round is cheap when the time since the last one is so many times what that took.
const ROUND_REST: u32 = 8;
/// A round that comes before its time moves one byte of messages for so many that were written since the last one: it is for the writer's sake.
const RELOCATE_SHARE: u64 = 2;
/// Between rounds while the disk is full.
const URGENT: Duration = Duration::from_secs(1);
/// How often the thread looks.
const LOOK: Duration = Duration::from_millis(250);
/// How seldom alarms are looked at, at most.
const ALARMS: Duration = Duration::from_secs(10);

impl Maintenance {
    /// Starts the threads.
    ///
    /// # Errors
    /// The system has no thread left.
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
        started.spawn("maintenance", move |shared| Keeper::new(node).run(shared))?;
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

    /// Ends the threads.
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

/// Looks at memory or at the disk. Not between rounds of checkpoints, nor one after the other: while the disk stalls these wait for it, and
/// memory fills.
fn watch(node: &Node, look: fn(&Node), shared: &Shared) {
    let interval = Duration::from_millis(node.config().resources.monitor_interval_ms);
    while !shared.stop.load(Ordering::Acquire) {
        look(node);
        shared.rest(interval.min(ALARMS));
    }
}

struct Keeper {
    node: Arc<Node>,
    last_round: Instant,
    last_took: Duration,
    last_end: Location,
    last_bytes: u64,
    last_failed: bool,
}

impl Keeper {
    fn new(node: Arc<Node>) -> Self {
        let last_end = node.store().journal().end();
        // The journal may take the rest of a disk between two looks.
        let weak = Arc::downgrade(&node);
        node.store().journal().on_segment(move || {
            if let Some(node) = weak.upgrade() {
                node.check_disk();
            }
        });
        Keeper {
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

    /// A round of checkpoints when enough was written, or enough time went by since something was.
    fn reclaim(&mut self) {
        let journal = self.node.store().journal();
        let end = journal.end();
        let is_new = end != self.last_end;
        let is_disk_short = self.node.alarms().disk() || journal.is_starved();
        // Publishers that are blocked write nothing. By now there may be room for a checkpoint that found none, and what kept segments may be over: a
        // snapshot on its way to a mirror.
        if !is_new && !is_disk_short && !self.last_failed {
            return;
        }
        let bytes = journal.stats().append_bytes;
        let mut interval = Duration::from_millis(self.node.config().journal.checkpoint_interval_ms);
        if is_disk_short && is_new {
            // Publishers wait for the room that a round may make.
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
        // What the round itself wrote is no reason for another one.
        self.last_bytes = self.node.store().journal().stats().append_bytes;
    }
}

impl Node {
    /// Removes segments of the pager that nothing is in, and takes some of what others have out that are mostly empty: a queue that nobody reads has
    /// a message in each.
    pub fn trim_pager(&self) {
        self.bodies.trim_pager();
        let sparse = self.bodies.sparse_pages();
        if !sparse.is_empty() {
            self.groups
                .iter()
                .for_each(|group| group.page_anew(&sparse));
        }
    }

    /// Where alarms begin.
    pub fn limits(&self) -> Limits {
        *self.alarms.limits()
    }

    /// Moves the memory at which publishers are blocked, until the node stops. 0 blocks them, as in RabbitMQ.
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

    /// Moves the free disk space at which publishers are blocked, until the node stops.
    pub fn set_disk_free_limit(&self, limit: Limit) {
        self.alarms.limits().disk = limit;
        self.check_disk();
    }

    /// Sets or clears the alarm of memory by what is used now.
    fn check_memory(&self) {
        let used = process_memory().anonymous_bytes;
        self.set_alarms(|limits| (used > limits.memory_bytes(), self.alarms.disk()));
    }

    /// Sets or clears the alarm of the disk by what is free now. A disk that hangs does not answer.
    fn check_disk(&self) {
        let _turn = self.alarms.turn();
        let limit_bytes = self.limits().disk_bytes();
        let disk = self.is_disk_short(limit_bytes) && {
            // What is kept for reuse is room, too.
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
            // A limit of 0 turns the alarm off. Otherwise less room than a segment needs is too little, whatever the limit.
            Ok(space) => {
                let starved = limit_bytes > 0 && journal.is_starved();
                starved || space.available_bytes < limit_bytes
            }
            Err(_) => self.alarms.disk(),
        }
    }

    /// Writes a checkpoint of every group and removes what nobody needs any more.
    ///
    /// # Errors
    /// The system's.
    pub fn checkpoint(&self) -> Result<reclaim::Round, reclaim::ReclaimError> {
        self.reclaim(RELOCATE_BYTES_MAX)
    }

    /// As [`Self::checkpoint`], but moves no more than about so many bytes of messages.
    fn reclaim(&self, relocate_bytes_max: u64) -> Result<reclaim::Round, reclaim::ReclaimError> {
        let mut groups: Vec<&dyn Reclaim> = vec![self];
        groups.extend(self.groups.iter().map(|g| &**g as &dyn Reclaim));
        reclaim::round(&self.store, &groups, relocate_bytes_max)
    }

    /// Blocks publishers while this node hears no majority of its cluster: others do not wait for it any more.
    pub fn set_minority(&self, minority: bool) {
        let limits = self.alarms.limits();
        if self.alarms.set_minority(minority) {
            self.tell_alarms();
        }
        drop(limits);
    }

    /// Sets or clears this node's alarms, of memory and disk, and tells all connections if anything changed.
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

    /// Another node of the cluster has told its alarms, or is gone with them. As in RabbitMQ they block publishers everywhere.
    pub fn set_alarms_of(&self, node: u64, memory: bool, disk: bool) {
        let limits = self.alarms.limits();
        if self.alarms.set_of(node, memory, disk) {
            self.tell_alarms();
        }
        drop(limits);
    }

    fn tell_alarms(&self) {
        let reason = self.alarms.reason();
        // Before it has heard a majority for the first time it takes no publishers, and says what it waits for.
        let only_starts = self.waiting().is_some() && !self.alarms.memory() && !self.alarms.disk();
        match &reason {
            Some(reason) if only_starts => tracing::debug!(%reason, "no publishers yet"),
            Some(reason) => tracing::warn!(%reason, "publishers are blocked"),
            None => tracing::info!("publishers are not blocked any more"),
        }
        self.connections.tell(|| Event::Blocked(reason.clone()));
    }

    /// Does what timers are due for, for as long as the node runs.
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
            // A rung bell is remembered, so a timer that was set meanwhile is not missed.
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

/// Memory of the process; 0 where the system does not tell.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessMemory {
    /// Memory that no file backs: what the system cannot take back by itself.
    pub anonymous_bytes: u64,
    /// That and what is mapped of files.
    pub resident_bytes: u64,
}

/// What the process uses now.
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

/// Memory of the machine, or of a control group that the process is in if that has less.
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
    // Without a limit there is a word, or a number that is larger than any memory.
    let limits = limits.filter_map(|file| read(&file)?.trim().parse::<u64>().ok());
    limits.fold(total.unwrap_or(4 << 30), u64::min)
}

/// Files that may limit the memory of the control groups in `/proc/self/cgroup`, or of those around them. In a container the groups may have other names than
/// the process sees: then its limit is that of the root.
fn memory_limits(groups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            // Version 1.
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
    fn memory_is_limited_by_any_group_around_the_process() {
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
