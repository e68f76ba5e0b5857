//! An in-memory disk that simulates power cuts for tests. It is deterministic for a given seed.
//!
//! Written and durable bytes are tracked separately, in sectors of 512 bytes. A sync makes a file's
//! bytes durable. [`SimDisk::crash`] resets each dirty sector to any of its versions since the last
//! sync, so unsynced writes can be lost, torn or reordered. Likewise, a create, rename or removal
//! may or may not survive a crash until the directory is synced.
//!
//! A failed sync behaves as in a kernel: an arbitrary part reaches the disk, and the next sync
//! treats the rest as clean. Writes and syncs through handles from before a crash fail. Mappings
//! return copies. A directory exists while it contains a file.

mod file;
mod inode;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{DirLock, Disk, DiskFile, EntryKind, Space};
use file::SimFile;
use inode::{Keep, Random};
use state::{Node, Operation, State, apply_names};

/// The unit that a disk writes atomically.
pub(crate) const SECTOR_BYTES: usize = 512;

/// The default capacity.
const CAPACITY_BYTES: u64 = 1 << 40;

/// A fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A write fails with this kind of error, possibly after a partial write.
    Write(io::ErrorKind),
    /// A file's sync fails with an I/O error.
    Sync,
    /// The power fails. This operation and all later ones fail until [`SimDisk::crash`].
    PowerCut,
}

/// The simulated disk. Clones share the same state.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

impl SimDisk {
    /// An empty disk.
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    /// Simulates a power cut and a reboot. `seed` decides which unsynced changes survive: all for
    /// some seeds (as after a process kill), none for others, and a random subset for most.
    pub fn crash(&self, seed: u64) {
        let mut random = Random(seed);
        let keep = match random.below(8) {
            0 => Keep::All,
            1 => Keep::None,
            _ => Keep::Share(random.next() as u8),
        };
        let mut state = self.state.lock();
        let mut names = std::mem::take(&mut state.durable_names);
        for (_, change) in std::mem::take(&mut state.unsynced_names) {
            if keep.pick(&mut random) {
                apply_names(&mut names, &change);
            }
        }
        for node in names.values() {
            let mut node = node.lock();
            node.settle(&mut random, keep);
            node.current = node.durable.clone();
        }
        state.names.clone_from(&names);
        state.durable_names = names;
        state.faults.clear();
        state.power_cut = false;
        state.locked.clear();
        state.boot += 1;
    }

    /// Simulates a process kill, and cancels the scheduled faults. Written data stay readable, but
    /// do not become durable. After a [`Fault::PowerCut`], this models a kill at that operation.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.power_cut = false;
        state.faults.clear();
        state.file_faults.clear();
        state.locked.clear();
        state.boot += 1;
    }

    /// Cancels the scheduled faults.
    pub fn calm(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        state.file_faults.clear();
    }

    /// Makes the `n`-th operation from now fail, counted from 1. A write fault counts writes, a
    /// sync fault counts syncs, and a power cut counts changes of every kind.
    pub fn fail(&self, n: u64, fault: Fault) {
        let mut state = self.state.lock();
        let done = match fault {
            Fault::PowerCut => state.operations,
            Fault::Write(_) => state.writes,
            Fault::Sync => state.syncs,
        };
        state.faults.push((done + n, fault));
    }

    /// Makes the next operation of the fault's kind on the file at `path` fail, regardless of
    /// operations on other files. Returns `false` if the file does not exist.
    pub fn fail_next_on(&self, path: &Path, fault: Fault) -> bool {
        let mut state = self.state.lock();
        let Some(node) = state.names.get(path).cloned() else {
            return false;
        };
        state.file_faults.push((node, fault));
        true
    }

    /// The number of writes, syncs, creates, renames and removals so far.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Whether a [`Fault::PowerCut`] happened and no [`SimDisk::crash`] since.
    pub fn power_is_cut(&self) -> bool {
        self.state.lock().power_cut
    }

    /// Limits the total size of all files.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = Some(bytes);
    }

    /// Makes each write need free space, even within the allocated part of a file.
    pub fn set_copy_on_write(&self, is_on: bool) {
        self.state.lock().copies_on_write = is_on;
    }

    /// The paths of all files, in order.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.state.lock().names.keys().cloned().collect()
    }

    /// An independent disk with the current contents of all files, as a volume snapshot has them.
    pub fn copy(&self) -> SimDisk {
        let copy = SimDisk::new();
        for (path, node) in &self.state.lock().names {
            copy.set_content(path, &node.lock().current);
        }
        copy
    }

    /// Returns the current contents of a file.
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        let node = self.state.lock().names.get(path).cloned()?;
        let content = node.lock().current.clone();
        Some(content)
    }

    /// Durably replaces the contents of a file, creating it if necessary.
    pub fn set_content(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state.lock();
        let node = state.names.entry(path.to_path_buf()).or_default().clone();
        state
            .durable_names
            .insert(path.to_path_buf(), Arc::clone(&node));
        let mut node = node.lock();
        node.current = bytes.to_vec();
        node.durable = bytes.to_vec();
        node.versions.clear();
    }

    /// Durably flips one bit of a file. Returns `false` if the file is missing or too short.
    pub fn flip_bit(&self, path: &Path, bit: usize) -> bool {
        let Some(mut content) = self.content(path) else {
            return false;
        };
        let Some(byte) = content.get_mut(bit / 8) else {
            return false;
        };
        *byte ^= 1 << (bit % 8);
        self.set_content(path, &content);
        true
    }

    /// Makes reads of these bytes of a file fail with an I/O error. An empty range ends that, and
    /// so does overwriting them from their start.
    pub fn set_unreadable(&self, path: &Path, range: Range<usize>) {
        let node = self.state.lock().names.get(path).cloned();
        if let Some(node) = node {
            node.lock().unreadable = range;
        }
    }

    fn file(&self, node: Node, boot: u64) -> Arc<dyn DiskFile> {
        Arc::new(SimFile {
            disk: self.clone(),
            node,
            boot,
        })
    }

    /// Counts an operation that uses no file handle, and fails it if a fault is due.
    fn step(&self, operation: Operation) -> io::Result<parking_lot::MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        let boot = state.boot;
        state.step(boot, operation)?;
        Ok(state)
    }
}

impl Disk for SimDisk {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside
            .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
            .collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.step(Operation::Other)?;
        if state.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let node = Node::default();
        state.change_names(path, vec![(path.to_path_buf(), Some(Arc::clone(&node)))]);
        Ok(self.file(node, state.boot))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        let node = state
            .names
            .get(path)
            .cloned()
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(node, state.boot))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.step(Operation::Other)?;
        let mut change = Vec::new();
        for (path, node) in &state.names {
            if let Ok(rest) = path.strip_prefix(from) {
                let moved = to.components().chain(rest.components()).collect();
                change.extend([(path.clone(), None), (moved, Some(Arc::clone(node)))]);
            }
        }
        if change.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_names(to, change);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.step(Operation::Other)?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_names(path, vec![(path.to_path_buf(), None)]);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.step(Operation::Other)?;
        let changes = std::mem::take(&mut state.unsynced_names);
        // A move between directories also makes the earlier changes of its paths durable.
        let (mut paths, mut durable) = (BTreeSet::new(), Vec::new());
        for (its_dir, change) in changes.into_iter().rev() {
            if its_dir == dir || change.iter().any(|(path, _)| paths.contains(path)) {
                paths.extend(change.iter().map(|(path, _)| path.clone()));
                durable.push(change);
            } else {
                state.unsynced_names.insert(0, (its_dir, change));
            }
        }
        for change in durable.iter().rev() {
            apply_names(&mut state.durable_names, change);
        }
        Ok(())
    }

    fn kind(&self, path: &Path) -> io::Result<Option<EntryKind>> {
        let names = &self.state.lock().names;
        Ok(match names.get(path) {
            Some(node) => Some(EntryKind::File(node.lock().current.len() as u64)),
            None => names
                .keys()
                .any(|it| it.starts_with(path))
                .then_some(EntryKind::Other),
        })
    }

    fn space(&self, _dir: &Path) -> io::Result<Space> {
        let state = self.state.lock();
        let total_bytes = state.capacity.unwrap_or(CAPACITY_BYTES);
        Ok(Space {
            available_bytes: state.available(),
            total_bytes,
        })
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        let mut state = self.state.lock();
        if state.locked.iter().any(|locked| locked == dir) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.locked.push(dir.to_path_buf());
        let (disk, boot) = (self.clone(), state.boot);
        Ok(Box::new(SimLock {
            disk,
            dir: dir.to_path_buf(),
            boot,
        }))
    }
}

struct SimLock {
    disk: SimDisk,
    dir: PathBuf,
    boot: u64,
}

impl DirLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.boot == self.boot {
            state.locked.retain(|locked| *locked != self.dir);
        }
    }
}
