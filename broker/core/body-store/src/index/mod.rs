//! Stores the queues' index in files, so that a checkpoint writes only what changed and the index
//! leaves memory.
//!
//! A checkpoint of a queue group has three steps:
//!
//! 1. [`IndexStore::encode`] writes the new blocks of the group's index to an index file and pages
//!    them out. It returns the group's state, which names blocks by file and slot.
//! 2. The caller durably replaces the group's checkpoint with that state.
//! 3. [`IndexStore::written`] removes the group's index files that the state does not name.
//!
//! Index files are immutable and durable before a checkpoint names them, so a crash at any point
//! leaves the old checkpoint or the new one, with all its files.

mod load;
mod save;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock, Weak};

use leveret_bytes::GroupId;
use leveret_cluster::LogStore;
use leveret_queue::checkpoint::{BlockAddress, Load, Locate};
use leveret_queue::{Block, BlockFile, EntryError, QueueState};
use leveret_storage::checkpoint;
use leveret_storage::index_file::{IndexFile, IndexId};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;

pub use self::load::{LoadError, decode, verify};
use self::save::{Rebuilt, Saver};

/// An index file as the blocks that are paged out to it see it.
struct Paged(IndexFile);

impl BlockFile for Paged {
    fn read(&self, slot: u32) -> Arc<[u8]> {
        match self.0.read(slot) {
            Ok(bytes) => bytes.into(),
            // Going on without the block would drop its messages. A panic ends the process.
            Err(error) => panic!(
                "cannot read a queue's index: {error}. Check the disk, then run `leveret check`"
            ),
        }
    }

    fn is_cached(&self, slot: u32) -> bool {
        self.0.is_cached(slot)
    }
}

/// The file and slot to which a block is paged out.
fn file_of(block: &Block) -> Option<(Arc<Paged>, u32)> {
    let (file, slot) = block.file()?;
    let file: Arc<dyn Any + Send + Sync> = file;
    Some((file.downcast().ok()?, slot))
}

/// What a group's last [`IndexStore::encode`] left for the following steps.
#[derive(Default)]
struct Encoded {
    /// A hash of the state.
    hash: u64,
    /// The index files that the state names.
    named: BTreeSet<IndexId>,
    rebuilt: Rebuilt,
}

/// The index files of a node.
#[derive(Default)]
pub struct IndexStore {
    store: OnceLock<Weak<LogStore>>,
    groups: Mutex<HashMap<GroupId, Encoded>>,
    /// Files whose blocks the next checkpoint writes again.
    damaged: Mutex<BTreeSet<IndexId>>,
}

impl std::fmt::Debug for IndexStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IndexStore")
    }
}

impl IndexStore {
    /// Starts to keep index files beside the checkpoints of `store`. Removes those of groups
    /// without a checkpoint, which a conversion into a cluster member leaves behind.
    pub fn attach(&self, store: &Arc<LogStore>) {
        let _ = self.store.set(Arc::downgrade(store));
        let (disk, dir) = store.checkpoint_dir();
        let names = checkpoint::list(disk, dir).unwrap_or_default();
        for id in names.iter().filter_map(|name| IndexId::parse(name)) {
            // The suffix also matches a checkpoint that a conversion has staged.
            let own = format!("group-{}", id.group);
            if !names.iter().any(|name| name.ends_with(&own)) {
                // The next start tries again if this fails.
                let _ = disk.remove(&id.path(dir));
            }
        }
    }

    fn store(&self) -> Option<Arc<LogStore>> {
        self.store.get()?.upgrade()
    }

    /// Saves the index of `queues`, and returns what `encode` makes of them with the blocks' addresses.
    /// Blocks that cannot be saved are embedded in the result. Blocks for the disk: do not call it
    /// under a group's lock.
    pub fn encode<'a>(
        &self,
        group: GroupId,
        queues: impl Iterator<Item = &'a QueueState>,
        encode: impl FnOnce(Locate<'_>) -> Vec<u8>,
    ) -> Vec<u8> {
        let Some(store) = self.store() else {
            return encode(&|_| None);
        };
        let levels = queues.flat_map(|queue| &queue.levels);
        let blocks: Vec<&Arc<Block>> = levels.flat_map(|level| level.blocks()).collect();
        let last = self.groups.lock().remove(&group).unwrap_or_default();
        let damaged = self.damaged.lock().clone();
        let mut saver = Saver::new(&store, group, last);
        if let Err(error) = saver.save(&blocks, &damaged) {
            tracing::warn!(
                group = group.0,
                %error,
                "cannot write an index file; no message is lost, but memory and checkpoints grow \
                 until a write succeeds. Check the free disk space and the open-file limit"
            );
        }
        let named = Mutex::new(BTreeSet::new());
        let locate = |block: &Block| {
            let (file, slot) = saver.stored(block)?;
            named.lock().insert(file.0.id());
            let file = file.0.id().number;
            Some(BlockAddress { file, slot })
        };
        let state = encode(&locate);
        let encoded = Encoded {
            hash: FxBuildHasher.hash_one(&state[..]),
            named: named.into_inner(),
            rebuilt: saver.into_rebuilt(),
        };
        self.groups.lock().insert(group, encoded);
        state
    }

    /// Removes the group's index files that `state` does not name. `state` must be the group's
    /// durable checkpoint, and no [`IndexStore::encode`] of the group may run meanwhile.
    pub fn written(&self, group: GroupId, state: &[u8]) {
        let hash = FxBuildHasher.hash_one(state);
        let groups = self.groups.lock();
        let last = groups.get(&group).filter(|last| last.hash == hash);
        let (Some(named), Some(store)) = (last.map(|last| last.named.clone()), self.store()) else {
            return;
        };
        drop(groups);
        let (disk, dir) = store.checkpoint_dir();
        for file in disk.list(dir).unwrap_or_default() {
            // This includes the temporary file of a write that a crash interrupted.
            let id = (file.split_once(".checkpoint")).and_then(|(name, _)| IndexId::parse(name));
            if let Some(id) = id.filter(|id| id.group == group && !named.contains(id)) {
                // The next checkpoint tries again if this fails, or if a crash brings the file back.
                let _ = disk.remove(&dir.join(&file));
                self.damaged.lock().remove(&id);
            }
        }
    }

    /// Drops what is known of a group whose checkpoint and index files were deleted.
    pub fn forget(&self, group: GroupId) {
        self.groups.lock().remove(&group);
        self.damaged.lock().retain(|id| id.group != group);
    }

    /// Makes the next checkpoint replace the damaged index file with the checkpoint name `name`.
    /// Other names are ignored.
    pub fn rewrite(&self, name: &str) {
        self.damaged.lock().extend(IndexId::parse(name));
    }

    /// Like [`decode`], with this node's index files.
    ///
    /// # Errors
    /// See [`LoadError`].
    pub fn decode<T>(
        &self,
        group: GroupId,
        read: impl FnOnce(Load<'_>) -> Result<T, EntryError>,
    ) -> Result<T, LoadError> {
        let Some(store) = self.store() else {
            return Ok(read(&mut |_| None)?);
        };
        let (disk, dir) = store.checkpoint_dir();
        decode(disk, dir, group, read)
    }
}
