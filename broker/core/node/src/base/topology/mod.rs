//! A node's copy of the topology, with its locks and versions. Every part reads it, and only the
//! metadata log changes it.

pub(crate) mod changes;
pub(crate) mod log;
mod queue_changes;
mod settings;
mod shovels;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::version::Version;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_host::sync::WaitMutex;
use leveret_queue::{SessionId, Settings};
use leveret_topology::{Command, NodeInfo, Outcome, Refusal, Topology};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use self::changes::RouteChanges;
use self::log::Metadata;
pub(crate) use self::settings::settings;

/// The metadata that a replicated group's new leader starts from.
#[derive(Debug)]
pub struct GroupMetadata {
    /// Index of the last metadata command applied on this node.
    pub index: u64,
    /// The group's queues and their settings.
    pub queues: Vec<(QueueId, Settings)>,
    /// Metadata index at which the group was last recreated, or 0 if it has kept its log.
    pub formed: u64,
    /// The current session id (node and boot number) of every node in the metadata.
    pub lives: Vec<SessionId>,
    /// The subset of `lives` whose nodes are not marked down.
    pub up: Vec<SessionId>,
}

/// The current session ids of the nodes that are not marked down.
pub(crate) fn lives_up(topology: &Topology) -> Vec<SessionId> {
    let up = topology.nodes().filter(|node| node.up);
    up.map(session_id).collect()
}

fn session_id(node: &NodeInfo) -> SessionId {
    SessionId {
        node: node.id,
        boot: node.boot,
    }
}

/// The topology behind its read-write lock.
pub(crate) struct SharedTopology {
    metadata: WaitMutex<Metadata>,
    /// The commands that hold the metadata lock for long, or are about to.
    long_commands: AtomicU64,
    topology: RwLock<Topology>,
    /// No other lock is taken while this one is held.
    route_changes: RwLock<RouteChanges>,
    pub(crate) shovel_changes: Mutex<shovels::ShovelChanges>,
    /// Wakes the shovel supervisor.
    pub(crate) shovels_changed: tokio::sync::Notify,
    pub(crate) queue_changes: Mutex<queue_changes::QueueChanges>,
    version: AtomicU64,
    /// Added to the topology's version, so that versions never repeat after the whole topology is
    /// replaced by a snapshot.
    version_epoch: AtomicU64,
    latest_command: AtomicU64,
    /// A standalone node's topology may show a change that awaits its fsync. It is written under the
    /// metadata lock, and saves most redeclares that lock.
    pub(crate) may_be_unsynced: AtomicBool,
    /// Notifies all waiters of each command, under the metadata lock.
    pub(crate) changed: tokio::sync::Notify,
    /// Notifies one waiter that a virtual host may have got the limit `max-bytes`.
    pub(crate) vhost_limits_changed: tokio::sync::Notify,
}

impl SharedTopology {
    pub(crate) fn new(metadata: Metadata, topology: Topology) -> Self {
        SharedTopology {
            metadata: WaitMutex::new(metadata),
            long_commands: AtomicU64::new(0),
            route_changes: RwLock::new(RouteChanges::new(&topology)),
            shovel_changes: Mutex::default(),
            shovels_changed: tokio::sync::Notify::new(),
            queue_changes: Mutex::default(),
            topology: RwLock::new(topology),
            version: AtomicU64::new(1),
            version_epoch: AtomicU64::new(0),
            latest_command: AtomicU64::new(0),
            may_be_unsynced: AtomicBool::new(false),
            changed: Default::default(),
            vhost_limits_changed: Default::default(),
        }
    }

    /// Takes the metadata lock, which orders commands. It comes before the topology's lock.
    pub(crate) fn lock_metadata(&self) -> MutexGuard<'_, Metadata> {
        if self.long_commands.load(Ordering::Acquire) == 0 {
            return self.metadata.lock();
        }
        let wait = || run_blocking(LONG_BYTES, || self.metadata.lock());
        self.metadata.try_lock().unwrap_or_else(wait)
    }

    /// Runs `apply`, which holds the metadata lock for long. A worker that runs it, or waits for it,
    /// hands its other tasks to a spare thread.
    pub(crate) fn run_long_command<R>(&self, apply: impl FnOnce() -> R) -> R {
        self.long_commands.fetch_add(1, Ordering::AcqRel);
        let result = run_blocking(LONG_BYTES, apply);
        self.long_commands.fetch_sub(1, Ordering::AcqRel);
        result
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Topology> {
        self.topology.read()
    }

    /// A copy of the topology, and the index of its next command. Blocks.
    pub(crate) fn copy(&self) -> Result<(Topology, u64), Refusal> {
        let metadata = self.lock_metadata();
        let (frozen, index) = (self.read().freeze(), metadata.next_index);
        drop(metadata);
        let copy = Topology::restore(&frozen.encode())
            .map_err(|error| log::internal_error(format!("cannot copy the metadata: {error}")))?;
        Ok((copy, index))
    }

    /// The caller holds the metadata lock.
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Topology> {
        self.topology.write()
    }

    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Makes the next stored version invalidate every cached route and permission.
    pub(crate) fn begin_epoch(&self, topology: &Topology) {
        *self.route_changes.write() = RouteChanges::new(topology);
        *self.shovel_changes.lock() = Default::default();
        self.version_epoch.fetch_add(1 << 40, Ordering::AcqRel);
        self.vhost_limits_changed.notify_one();
    }

    pub(crate) fn set_latest_command(&self, index: u64) {
        self.latest_command.store(index, Ordering::Release);
    }

    /// The index that the next metadata command will have at least. It increases with every command
    /// applied here.
    pub(crate) fn metadata_index(&self) -> u64 {
        self.lock_metadata().next_index
    }

    /// Index of the last replicated metadata command that is visible in the topology.
    pub(crate) fn latest_command(&self) -> u64 {
        self.latest_command.load(Ordering::Acquire)
    }

    /// Calls `lead` with a group's metadata, under the metadata lock so that it cannot change
    /// meanwhile.
    pub(crate) fn with_group_metadata<R>(
        &self,
        group: GroupId,
        data_version: impl FnOnce() -> Version,
        lead: impl FnOnce(GroupMetadata) -> R,
    ) -> R {
        let metadata = self.lock_metadata();
        let topology = self.read();
        // A finalize raises the version, and then takes this lock to update the queues.
        let version = data_version();
        let queues = topology.queues().filter(|q| q.group == group);
        // An inherited log still says which auto-delete queues have had a consumer. Counting all as
        // used would delete the others with their messages.
        let is_inherited = topology
            .placed_group(group)
            .is_some_and(|it| it.is_inherited);
        let emptied = topology.formed(group).filter(|_| !is_inherited);
        let group_metadata = GroupMetadata {
            index: metadata.next_index.saturating_sub(1),
            queues: queues.map(|q| (q.id, settings(q, version))).collect(),
            formed: emptied.map_or(0, |formed| formed.index),
            lives: topology.nodes().map(session_id).collect(),
            up: lives_up(&topology),
        };
        drop(topology);
        lead(group_metadata)
    }

    /// Publishes the version of `topology`, whose lock the caller holds.
    pub(crate) fn store_version(&self, topology: &Topology) {
        self.version
            .store(self.version_of(topology), Ordering::Release);
        self.changed.notify_waiters();
    }

    fn version_of(&self, topology: &Topology) -> u64 {
        // Each term only increases, so the sum changes whenever one of them does.
        self.version_epoch.load(Ordering::Acquire) + topology.version() + topology.access_version()
    }

    /// Records which routes, queues and shovels a command has changed. Call it before
    /// [`Self::store_version`].
    pub(crate) fn record_changes(&self, command: &Command, outcome: &Outcome, topology: &Topology) {
        self.queue_changes.lock().record(outcome);
        let version = self.version_of(topology);
        self.route_changes
            .write()
            .record(version, command, outcome, topology);
        if self.shovel_changes.lock().record(command) {
            self.shovels_changed.notify_one();
        }
        let may_set_limits = match command {
            Command::SetVhostLimits(_) | Command::SetParameter(_) => true,
            Command::PutVhost(put) => !put.limits.is_empty(),
            _ => false,
        };
        if may_set_limits && outcome.access_changed {
            self.vhost_limits_changed.notify_one();
        }
    }

    pub(crate) fn route_changes(&self) -> RwLockReadGuard<'_, RouteChanges> {
        self.route_changes.read()
    }
}
