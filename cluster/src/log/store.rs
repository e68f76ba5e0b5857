//! Opens a node's journal, checkpoints and pager, and recovers the groups from them.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use bytes::Bytes;
use leveret_bytes::{DataFeature, GroupId, HasDataVersion, Location, MemberId};
use leveret_host::sync::WaitMutex;
use leveret_storage::checkpoint::{self, CheckpointError, Covers};
use leveret_storage::disk::{DirLock, Disk};
use leveret_storage::index_file::IndexId;
use leveret_storage::{
    Failure, Journal, JournalConfig, JournalError, Record, RecordKind, RecoveryReport, ReplayError,
    SyncPolicy,
};

use super::continuity;
use crate::raft::checkpoint::Head;
use crate::raft::flush::FlushQueue;
use crate::raft::log_index::LogIndex;
use crate::raft::types::LogId;
use crate::version::{self, Version};
use crate::{DurableWatch, GroupLog, is_placed, is_raft};

/// Location and settings of a node's storage.
#[derive(Debug, Clone)]
pub struct LogStoreConfig {
    /// The data directory; `journal`, `paging` and `checkpoints` are created in it.
    pub dir: PathBuf,
    /// Size of a segment in bytes, a multiple of 4096.
    pub segment_size_bytes: u32,
    /// Milliseconds that an append without a waiter may stay unsynced.
    pub sync_interval_ms: u64,
}

/// Receives the recovered state of a node's groups at start-up.
pub trait Replica {
    /// Restores a group from its checkpoint. Called for all groups before any entry is replayed.
    ///
    /// # Errors
    /// The state cannot be decoded.
    fn restore(&mut self, group: GroupId, state: &[u8]) -> Result<(), ReplayError>;

    /// Checks the files that a Raft group's checkpoint refers to. The group restores it later.
    ///
    /// # Errors
    /// A file is missing or damaged.
    fn verify(&mut self, _checkpoint: &checkpoint::Checkpoint) -> Result<(), CheckpointError> {
        Ok(())
    }

    /// Applies an entry that no checkpoint covers. Entries arrive in journal order.
    ///
    /// # Errors
    /// The entry cannot be decoded.
    fn replay(&mut self, group: GroupId, record: Record) -> Result<(), ReplayError>;
}

/// The result of recovery.
#[derive(Debug)]
pub struct Recovered {
    /// The result of recovering the journal.
    pub report: RecoveryReport,
    /// Next index of every group that has been seen.
    next_index: HashMap<GroupId, u64>,
    raft: HashMap<GroupId, RecoveredGroup>,
}

impl Recovered {
    /// Whether recovery found a record or checkpoint of this Raft group.
    pub fn has_raft(&self, group: GroupId) -> bool {
        self.raft.contains_key(&group)
    }

    /// The member id under which the recovered log of a Raft group was written.
    pub fn raft_member(&self, group: GroupId) -> Option<MemberId> {
        self.raft.get(&group).and_then(|found| found.index.member())
    }

    /// The placed groups of which this node has a replica, by id.
    pub fn placed_groups(&self) -> Vec<GroupId> {
        let groups = self.raft.keys().copied();
        let mut placed: Vec<GroupId> = groups.filter(|group| is_placed(*group)).collect();
        placed.sort_unstable();
        placed
    }

    /// The recovered log of each Raft group.
    pub(crate) fn raft_logs(&mut self) -> impl Iterator<Item = (GroupId, &mut LogIndex)> {
        self.raft
            .iter_mut()
            .map(|(group, found)| (*group, &mut found.index))
    }

    /// Takes the recovered state for starting a Raft group. It is empty for a group that is new on
    /// this node.
    pub fn take_raft(&mut self, group: GroupId) -> RecoveredGroup {
        self.raft.remove(&group).unwrap_or_default()
    }
}

/// The recovered state of one Raft group.
#[derive(Clone, Debug, Default)]
pub struct RecoveredGroup {
    /// The group's log index and vote.
    pub index: LogIndex,
    /// The last checkpoint: the Raft header and the serialized state machine.
    pub checkpoint: Option<(Head, Bytes)>,
    /// The journal location at which replay starts after that checkpoint.
    pub replay_from: Location,
    /// Locations of the [`STAGED`] records at or after `replay_from`.
    pub staged: Vec<Location>,
}

/// The index of a [`RecordKind::Relocated`] record whose messages arrived with a Raft snapshot.
/// Records that a replica relocated itself have index 0.
pub const STAGED: u64 = 1;

/// How a store is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mode {
    /// If set, the metadata group and the replicated queue groups are Raft groups (`is_raft`);
    /// otherwise no group is.
    pub clustered: bool,
    /// For tests: the journals have no threads and no clock, and [`LogStore::step`] does their
    /// work.
    pub manual: bool,
}

/// Why the store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The journal or the pager cannot be opened.
    #[error("{}{}", .0, super::advice::for_journal(.0))]
    Journal(#[from] JournalError),
    /// A state machine rejected its checkpoint.
    #[error("checkpoint of group {group}: {source}")]
    Restore {
        /// The group whose checkpoint was rejected.
        group: GroupId,
        /// The state machine's error.
        source: ReplayError,
    },
    /// A checkpoint file cannot be read.
    #[error("{}{}", .0, super::advice::for_checkpoint(.0))]
    Checkpoint(#[from] CheckpointError),
    /// A checkpoint and the journal come from different data directories.
    #[error(
        "the checkpoint of group {0} belongs to another journal. Restore the whole data \
         directory from one backup, or replace the node"
    )]
    OtherJournal(GroupId),
}

/// The open store of a node.
pub struct LogStore {
    /// Lock on the checkpoint directory. Declared first so that it is released before the journal's
    /// lock: a process that can take that one can take this one too.
    _lock: Box<dyn DirLock>,
    journal: Arc<Journal>,
    pager: Arc<Journal>,
    watch: Arc<DurableWatch>,
    flushes: Arc<FlushQueue>,
    disk: Arc<dyn Disk>,
    checkpoints: PathBuf,
    mode: Mode,
    /// Whether [`LogStore::finish_round`] has ever completed on this data directory.
    round_finished: AtomicBool,
    data_dir: PathBuf,
    data_version: AtomicU16,
    /// Held while the data version is written.
    raising_version: WaitMutex<()>,
    /// Held from the snapshot of a local group until its checkpoint is complete.
    pub(super) checkpointing: WaitMutex<()>,
}

impl std::fmt::Debug for LogStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogStore({})", self.checkpoints.display())
    }
}

impl HasDataVersion for LogStore {
    #[inline]
    fn data_version(&self) -> u16 {
        LogStore::data_version(self)
    }
}

impl LogStore {
    /// Opens the store of a standalone node, restores every group's checkpoint and replays the
    /// entries after it.
    ///
    /// `failed` is called once, on the journal's writer thread, when the journal is poisoned. The
    /// node must then stop.
    ///
    /// # Errors
    /// See [`OpenError`]. If the journal is damaged, nothing on disk was changed.
    pub fn open(
        config: &LogStoreConfig,
        disk: Arc<dyn Disk>,
        replica: &mut dyn Replica,
        failed: Box<dyn Fn(&Failure) + Send + Sync>,
    ) -> Result<(LogStore, Recovered), OpenError> {
        LogStore::open_as(config, Mode::default(), disk, replica, failed)
    }

    /// Like [`LogStore::open`], in the given mode. Of a Raft group, `replica` receives only
    /// [`RecordKind::Relocated`] records; [`Recovered::take_raft`] returns its log and checkpoint.
    ///
    /// # Errors
    /// As [`LogStore::open`].
    pub fn open_as(
        config: &LogStoreConfig,
        mode: Mode,
        disk: Arc<dyn Disk>,
        replica: &mut dyn Replica,
        failed: Box<dyn Fn(&Failure) + Send + Sync>,
    ) -> Result<(LogStore, Recovered), OpenError> {
        let checkpoints = config.dir.join("checkpoints");
        let raft_group = |group| mode.clustered && is_raft(group);
        // Lock before reading the checkpoints. The journal's lock is taken too late for that: a
        // process that is shutting down could still replace them and remove the segments they need.
        let lock = lock_dir(&checkpoints, &disk)?;
        let data_version = version::read(&*disk, &config.dir)?;
        let mut raft = HashMap::new();
        let (restored, round) = restore(&checkpoints, &disk, &raft_group, replica, &mut raft)?;
        let mut next_index: HashMap<GroupId, u64> =
            restored.iter().map(|c| (c.group, c.index + 1)).collect();
        let covers: HashMap<GroupId, Location> =
            restored.iter().map(|c| (c.group, c.location)).collect();
        // A group without a checkpoint needs the whole journal. Every group has one after the first
        // round. A standalone node writes the metadata checkpoint last in a round; a cluster node
        // writes a marker, and a Raft group writes a checkpoint before it starts.
        let all_checkpointed = if mode.clustered {
            round
        } else {
            covers.contains_key(&crate::METADATA_GROUP)
        };
        let from = if all_checkpointed {
            covers.values().copied().min().unwrap_or(Location::ZERO)
        } else {
            Location::ZERO
        };
        let watch = Arc::new(DurableWatch::default());
        let flushes = Arc::new(FlushQueue::default());
        let (waiters, flushed) = (Arc::clone(&watch), Arc::clone(&flushes));
        let events = Box::new(move |progress: leveret_storage::Progress| {
            waiters.advance(progress.durable);
            flushed.advance(progress.written, progress.durable);
            if let Some(failure) = &progress.failed {
                failed(failure);
                waiters.abandon();
                flushed.fail(failure);
            }
        });
        let journal_config = JournalConfig {
            segment_size_bytes: config.segment_size_bytes,
            sync: SyncPolicy::Always {
                interval_ms: config.sync_interval_ms.max(1),
            },
            ..JournalConfig::new(config.dir.join("journal"))
        };
        let mut replay = |record: Record| {
            let group = record.header.group;
            let covered = covers.get(&group).copied().unwrap_or(Location::ZERO);
            if raft_group(group) {
                if record.location < covered || (is_placed(group) && !covers.contains_key(&group)) {
                    return Ok(());
                }
                let found: &mut RecoveredGroup = raft.entry(group).or_default();
                found.index.replay(&record)?;
                if record.header.kind == RecordKind::GroupDropped {
                    found.checkpoint = None;
                    found.staged.clear();
                }
                return match record.header.kind {
                    RecordKind::Relocated if record.header.index == STAGED => {
                        found.staged.push(record.location);
                        Ok(())
                    }
                    RecordKind::Relocated => replica.replay(group, record),
                    _ => Ok(()),
                };
            }
            if record.header.kind != RecordKind::Entry {
                return Ok(());
            }
            let next = next_index.entry(group).or_insert(1);
            *next = (*next).max(record.header.index + 1);
            // The journal replays a transaction's records completely or not at all.
            if record.location < covered {
                return Ok(());
            }
            replica.replay(group, record)
        };
        let open = if mode.manual {
            Journal::open_manual
        } else {
            Journal::open
        };
        let (journal, report) = open(journal_config, Arc::clone(&disk), events, from, &mut replay)?;
        if let Some(other) = restored.iter().find(|c| c.journal != journal.uuid()) {
            return Err(OpenError::OtherJournal(other.group));
        }
        if DataFeature::LogContinuity.is_in(data_version) {
            continuity::check_start(&raft, &covers, &checkpoints)?;
            continuity::check_tail(&raft, &config.dir, report.end)?;
        }
        if DataFeature::Watermark.is_in(data_version) {
            super::watermark::resume(&journal, &config.dir, mode)?;
        }
        // Recovered records are already on disk, but the first progress event only follows the
        // first write.
        flushes.advance(journal.written(), journal.durable());
        let pager_config = JournalConfig {
            segment_size_bytes: config.segment_size_bytes,
            sync: SyncPolicy::Never,
            ..JournalConfig::new(config.dir.join("paging"))
        };
        let (pager, _) = open(
            pager_config,
            Arc::clone(&disk),
            Box::new(|_| {}),
            Location::ZERO,
            &mut |_| Ok(()),
        )?;
        let store = LogStore {
            _lock: lock,
            journal,
            pager,
            watch,
            flushes,
            disk,
            checkpoints,
            mode,
            round_finished: AtomicBool::new(round),
            data_dir: config.dir.clone(),
            data_version: AtomicU16::new(data_version),
            raising_version: WaitMutex::new(()),
            checkpointing: WaitMutex::new(()),
        };
        let recovered = Recovered {
            report,
            next_index,
            raft,
        };
        Ok((store, recovered))
    }

    /// The mode in which the store was opened.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// The version of the data directory. Builds that do not support it refuse the directory.
    pub fn data_version(&self) -> Version {
        self.data_version.load(Ordering::Acquire)
    }

    /// Durably raises the data version, unless it is at least `version` already. Blocks.
    ///
    /// # Errors
    /// An I/O error.
    pub fn raise_data_version(&self, version: Version) -> Result<(), CheckpointError> {
        let _raising = self.raising_version.lock();
        if version > self.data_version() {
            // The file comes first, because a directory of this version without it has lost it.
            if DataFeature::Watermark.is_in(version) {
                let kept = self.journal.keep_watermark();
                kept.map_err(|source| CheckpointError::Io {
                    action: "write the watermark file in",
                    path: self.data_dir.join("journal"),
                    source,
                })?;
            }
            version::write(&*self.disk, &self.data_dir, version)?;
            self.data_version.store(version, Ordering::Release);
        }
        Ok(())
    }

    /// Writes the file that holds the data version again, and makes the next round rewrite its
    /// marker, after one of them was damaged. Blocks.
    ///
    /// # Errors
    /// An I/O error.
    pub fn rewrite_markers(&self) -> Result<(), CheckpointError> {
        self.round_finished.store(false, Ordering::Relaxed);
        let _raising = self.raising_version.lock();
        version::write(&*self.disk, &self.data_dir, self.data_version())
    }

    /// Runs one cycle of the journal's and the pager's writer, in a store with [`Mode::manual`].
    /// Writes and syncs the records that have a waiter, or all records if `force` is set. Returns
    /// whether there was any work.
    pub fn step(&self, force: bool) -> bool {
        self.journal.step(force) | self.pager.step(force)
    }

    /// Creates the log of a group that is not replicated. The group must own it.
    pub fn group_log(&self, group: GroupId, recovered: &Recovered) -> GroupLog {
        let next = recovered.next_index.get(&group).copied().unwrap_or(1);
        GroupLog::new(group, next, Arc::clone(&self.journal))
    }

    /// The disk and the directory of the checkpoints.
    pub fn checkpoint_dir(&self) -> (&dyn Disk, &Path) {
        (&*self.disk, &self.checkpoints)
    }

    /// The journal.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// The pager: a journal that never syncs and is empty at start-up.
    pub fn pager(&self) -> &Arc<Journal> {
        &self.pager
    }

    /// The waiters for durable journal locations.
    pub fn watch(&self) -> &Arc<DurableWatch> {
        &self.watch
    }

    /// The ordered queue of Raft flush callbacks that wait for the journal's writer.
    pub fn flushes(&self) -> &Arc<FlushQueue> {
        &self.flushes
    }

    /// Writes a Raft group's checkpoint. `data` is a [`Head`] followed by the state as of
    /// `applied`; replay resumes at `replay_from`. Every record that `data` reflects must be
    /// durable. Blocks for two fsyncs.
    ///
    /// # Errors
    /// An I/O error; the previous checkpoint remains.
    pub fn write_raft_checkpoint(
        &self,
        group: GroupId,
        replay_from: Location,
        applied: Option<LogId>,
        data: &[u8],
    ) -> Result<(), CheckpointError> {
        let covers = Covers {
            journal: self.journal.uuid(),
            location: replay_from,
            group,
            index: applied.map_or(0, |id| id.index),
            term: applied.map_or(0, |id| id.leader_id.term.0),
        };
        let name = checkpoint_name(group);
        checkpoint::write(&*self.disk, &self.checkpoints, &name, &covers, data)
    }

    /// Durably deletes this node's replica of a placed group, which must have stopped: its
    /// checkpoint, and then its index files. Blocks.
    ///
    /// # Errors
    /// An I/O error; the replica may remain.
    pub fn remove_placed_group(&self, group: GroupId) -> Result<(), CheckpointError> {
        let (disk, dir) = self.checkpoint_dir();
        checkpoint::remove(disk, dir, &checkpoint_name(group))?;
        for name in checkpoint::list(disk, dir)? {
            if let Some(id) = IndexId::parse(&name).filter(|id| id.group == group) {
                // The next start removes index files without a checkpoint.
                let _ = disk.remove(&id.path(dir));
            }
        }
        Ok(())
    }

    /// Records durably that every group has a checkpoint, so replay need not start at the beginning
    /// of the journal. Only the first call on a cluster node writes anything.
    ///
    /// # Errors
    /// An I/O error.
    pub fn finish_round(&self) -> Result<(), CheckpointError> {
        if !self.mode.clustered || self.round_finished.load(Ordering::Relaxed) {
            return Ok(());
        }
        let covers = Covers {
            journal: self.journal.uuid(),
            location: Location::ZERO,
            group: GroupId(0),
            index: 0,
            term: 0,
        };
        checkpoint::write(&*self.disk, &self.checkpoints, ROUND_NAME, &covers, &[])?;
        self.round_finished.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Writes the checkpoint of a group that is not replicated. `state` reflects every entry below
    /// `covers`, and those entries must be durable. `next_index` is the index of the following
    /// entry.
    ///
    /// # Errors
    /// An I/O error; the previous checkpoint remains.
    pub fn write_checkpoint(
        &self,
        group: GroupId,
        covers: Location,
        next_index: u64,
        state: &[u8],
    ) -> Result<(), CheckpointError> {
        let covers = Covers {
            journal: self.journal.uuid(),
            location: covers,
            group,
            index: next_index.saturating_sub(1),
            term: 0,
        };
        checkpoint::write(
            &*self.disk,
            &self.checkpoints,
            &checkpoint_name(group),
            &covers,
            state,
        )
    }

    /// Writes and syncs pending records, and stops the journal's threads.
    pub fn close(&self) {
        self.journal.close();
        self.pager.close();
    }
}

/// Name of the marker checkpoint that [`LogStore::finish_round`] writes.
const ROUND_NAME: &str = "round";

fn checkpoint_name(group: GroupId) -> String {
    format!("group-{group}")
}

/// Creates the checkpoint directory and locks it for this process.
fn lock_dir(dir: &Path, disk: &Arc<dyn Disk>) -> Result<Box<dyn DirLock>, JournalError> {
    let locked = disk.create_dir_all(dir).and_then(|()| disk.lock(dir));
    locked.map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => JournalError::InUse {
            dir: dir.to_path_buf(),
        },
        _ => JournalError::Io {
            action: "lock",
            path: dir.to_path_buf(),
            source,
        },
    })
}

/// Restores all checkpoints, the metadata group's first because it defines the other groups'
/// queues. Also returns whether the marker of a finished round exists.
fn restore(
    dir: &Path,
    disk: &Arc<dyn Disk>,
    raft_group: &dyn Fn(GroupId) -> bool,
    replica: &mut dyn Replica,
    raft: &mut HashMap<GroupId, RecoveredGroup>,
) -> Result<(Vec<Covers>, bool), OpenError> {
    // A killed process may have left a checkpoint whose name is not durable yet. Segments are
    // removed on the strength of these checkpoints, so sync the directory first.
    disk.sync_dir(dir).map_err(|source| JournalError::Io {
        action: "sync",
        path: dir.to_path_buf(),
        source,
    })?;
    let names = checkpoint::list(&**disk, dir)?;
    let round = names.iter().any(|name| name == ROUND_NAME);
    let mut groups: Vec<GroupId> = names
        .iter()
        .filter_map(|name| name.strip_prefix("group-")?.parse().map(GroupId).ok())
        .filter(|group| *group != version::MARKER_GROUP)
        .collect();
    groups.sort_unstable();
    let mut restored = Vec::with_capacity(groups.len());
    for group in groups {
        let read = checkpoint::read(&**disk, dir, &checkpoint_name(group))?;
        let Some(checkpoint) = read else { continue };
        let refused = |source| OpenError::Restore { group, source };
        if raft_group(group) {
            replica.verify(&checkpoint)?;
            let (head, state) = Head::decode(&checkpoint.data).map_err(|e| refused(Box::new(e)))?;
            let found = RecoveredGroup {
                index: LogIndex::restored(Some(head.member), head.vote, head.purged),
                checkpoint: Some((head, state)),
                replay_from: checkpoint.covers.location,
                staged: Vec::new(),
            };
            raft.insert(group, found);
        } else {
            replica.restore(group, &checkpoint.data).map_err(refused)?;
        }
        restored.push(checkpoint.covers);
    }
    Ok((restored, round))
}
