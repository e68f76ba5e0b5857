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

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Advice, DirLock, Disk, DiskFile, EntryKind, Mapping, Space};

/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;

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

/// The kind of an operation. Faults are scheduled by a count for each kind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Write,
    Sync,
    Other,
}

/// A file's current and durable contents, and the unsynced versions between them.
#[derive(Default)]
struct Inode {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// The versions of each dirty sector since the last sync, oldest first.
    versions: BTreeMap<usize, Vec<Vec<u8>>>,
    /// Bytes whose reads fail with an I/O error.
    unreadable: Range<usize>,
}

/// Like `Vec::resize` with zeros, but also fast without optimisation.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

impl Inode {
    fn resize(&mut self, len: usize) {
        resize(&mut self.current, len);
        self.versions
            .retain(|sector, _| sector * SECTOR_BYTES < len);
    }

    fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if end > self.current.len() {
            resize(&mut self.current, end);
        }
        self.current[offset..end].copy_from_slice(bytes);
        for sector in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            let start = sector * SECTOR_BYTES;
            let stop = self.current.len().min(start + SECTOR_BYTES);
            let content = self.current[start..stop].to_vec();
            self.versions.entry(sector).or_default().push(content);
        }
    }

    /// Makes the dirty sectors durable. Sectors of a failed sync are no longer dirty.
    fn sync(&mut self) {
        let len = self.current.len();
        resize(&mut self.durable, len);
        for sector in std::mem::take(&mut self.versions).into_keys() {
            let start = (sector * SECTOR_BYTES).min(len);
            let stop = len.min(start + SECTOR_BYTES);
            self.durable[start..stop].copy_from_slice(&self.current[start..stop]);
        }
    }

    /// Makes a random subset of the unsynced writes durable, and marks all sectors clean.
    fn settle(&mut self, random: &mut Random, keep: Keep) {
        let len = if keep.pick(random) {
            self.current.len()
        } else {
            self.durable.len()
        };
        resize(&mut self.durable, len);
        for (sector, mut versions) in std::mem::take(&mut self.versions) {
            if !keep.pick(random) {
                continue;
            }
            let index = if keep == Keep::All {
                versions.len() - 1
            } else {
                random.below(versions.len())
            };
            let content = versions.swap_remove(index);
            let start = sector * SECTOR_BYTES;
            let stop = len.min(start + content.len());
            if start < stop {
                self.durable[start..stop].copy_from_slice(&content[..stop - start]);
            }
        }
    }
}

/// How many of the unsynced changes survive a crash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keep {
    All,
    None,
    /// Each change survives with this probability, out of 256.
    Share(u8),
}

impl Keep {
    fn pick(self, random: &mut Random) -> bool {
        match self {
            Keep::All => true,
            Keep::None => false,
            Keep::Share(share) => random.below(256) < usize::from(share),
        }
    }
}

/// Splitmix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }
}

type Node = Arc<Mutex<Inode>>;
/// An atomic directory change: each path with its new inode, or `None` if it is removed.
type NameChange = Vec<(PathBuf, Option<Node>)>;

#[derive(Default)]
struct State {
    names: BTreeMap<PathBuf, Node>,
    durable_names: BTreeMap<PathBuf, Node>,
    /// Each change, with the directory whose sync makes it durable.
    unsynced_names: Vec<(PathBuf, NameChange)>,
    faults: Vec<(u64, Fault)>,
    /// Faults of the next operation on one file.
    file_faults: Vec<(Node, Fault)>,
    power_cut: bool,
    operations: u64,
    writes: u64,
    syncs: u64,
    locked: Vec<PathBuf>,
    /// The number of crashes and kills so far. Each one invalidates earlier handles.
    life: u64,
    capacity: Option<u64>,
}

impl State {
    /// Counts the operation, and fails it if a fault is due.
    fn step(&mut self, life: u64, operation: Operation) -> io::Result<()> {
        if life != self.life || self.power_cut {
            return Err(io::Error::other("the power is cut"));
        }
        self.operations += 1;
        self.writes += u64::from(operation == Operation::Write);
        self.syncs += u64::from(operation == Operation::Sync);
        let counts = (self.operations, self.writes, self.syncs);
        let due = self.faults.iter().position(|(at, fault)| match fault {
            Fault::PowerCut => *at == counts.0,
            Fault::Write(_) => operation == Operation::Write && *at == counts.1,
            Fault::Sync => operation == Operation::Sync && *at == counts.2,
        });
        match due.map(|index| self.faults.swap_remove(index).1) {
            None => Ok(()),
            Some(fault) => Err(self.fault(fault)),
        }
    }

    /// As [`State::step`], for an operation on a file that may have a fault of its own.
    fn step_on(&mut self, life: u64, operation: Operation, node: &Node) -> io::Result<()> {
        self.step(life, operation)?;
        let due = self.file_faults.iter().position(|(of, fault)| {
            Arc::ptr_eq(of, node)
                && match fault {
                    Fault::PowerCut => true,
                    Fault::Write(_) => operation == Operation::Write,
                    Fault::Sync => operation == Operation::Sync,
                }
        });
        match due.map(|index| self.file_faults.swap_remove(index).1) {
            None => Ok(()),
            Some(fault) => Err(self.fault(fault)),
        }
    }

    /// Triggers `fault` and returns its error.
    fn fault(&mut self, fault: Fault) -> io::Error {
        match fault {
            Fault::Write(kind) => kind.into(),
            Fault::Sync => io::Error::other("simulated I/O error"),
            Fault::PowerCut => {
                self.power_cut = true;
                io::Error::other("the power is cut")
            }
        }
    }

    fn change_names(&mut self, path: &Path, change: NameChange) {
        apply_names(&mut self.names, &change);
        let dir = path.parent().unwrap_or(path);
        self.unsynced_names.push((dir.to_path_buf(), change));
    }

    fn available(&self) -> u64 {
        let Some(capacity) = self.capacity else {
            return CAPACITY_BYTES;
        };
        let used: u64 = self
            .names
            .values()
            .map(|node| node.lock().current.len() as u64)
            .sum();
        capacity.saturating_sub(used)
    }
}

fn apply_names(names: &mut BTreeMap<PathBuf, Node>, change: &NameChange) {
    for (path, node) in change {
        match node {
            Some(node) => names.insert(path.clone(), Arc::clone(node)),
            None => names.remove(path),
        };
    }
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
        state.life += 1;
    }

    /// Simulates a process kill, and cancels the scheduled faults. Written data stay readable, but
    /// do not become durable. After a [`Fault::PowerCut`], this models a kill at that operation.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.power_cut = false;
        state.faults.clear();
        state.file_faults.clear();
        state.locked.clear();
        state.life += 1;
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

    /// Makes reads of these bytes of a file fail with an I/O error. An empty range ends that.
    pub fn set_unreadable(&self, path: &Path, range: Range<usize>) {
        let node = self.state.lock().names.get(path).cloned();
        if let Some(node) = node {
            node.lock().unreadable = range;
        }
    }

    fn file(&self, node: Node, life: u64) -> Arc<dyn DiskFile> {
        Arc::new(SimFile {
            disk: self.clone(),
            node,
            life,
        })
    }

    /// Counts an operation that uses no file handle, and fails it if a fault is due.
    fn step(&self, operation: Operation) -> io::Result<parking_lot::MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        let life = state.life;
        state.step(life, operation)?;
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
        Ok(self.file(node, state.life))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        let node = state
            .names
            .get(path)
            .cloned()
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(node, state.life))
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
        let (disk, life) = (self.clone(), state.life);
        Ok(Box::new(SimLock {
            disk,
            dir: dir.to_path_buf(),
            life,
        }))
    }
}

struct SimLock {
    disk: SimDisk,
    dir: PathBuf,
    life: u64,
}

impl DirLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        if state.life == self.life {
            state.locked.retain(|locked| *locked != self.dir);
        }
    }
}

struct SimFile {
    disk: SimDisk,
    node: Node,
    life: u64,
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.node.lock().current.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.state.lock().step(self.life, Operation::Other)?;
        self.node.lock().resize(len as usize);
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<bool> {
        let mut state = self.disk.state.lock();
        let grows = len.saturating_sub(self.node.lock().current.len() as u64);
        if grows > state.available() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.step(self.life, Operation::Other)?;
        self.node.lock().resize(len as usize);
        Ok(true)
    }

    fn write_all_at(&self, buffers: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        let parts: Vec<&[u8]> = buffers.iter().map(|buffer| &**buffer).collect();
        let bytes = parts.concat();
        let mut state = self.disk.state.lock();
        let offset = offset as usize;
        let len = self.node.lock().current.len();
        let grows = (offset + bytes.len()).saturating_sub(len) as u64;
        let outcome = if grows > state.available() {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            state.step_on(self.life, Operation::Write, &self.node)
        };
        if outcome.is_err() && self.life == state.life && bytes.len() <= len.saturating_sub(offset)
        {
            // Write a prefix of random length, seeded by the operation count.
            let part = Random(state.operations).below(bytes.len() + 1);
            self.node.lock().write(&bytes[..part], offset);
        } else if outcome.is_ok() {
            self.node.lock().write(&bytes, offset);
        }
        outcome
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let node = self.node.lock();
        let start = offset as usize;
        if start < node.unreadable.end && node.unreadable.start < start + buffer.len() {
            return Err(rustix::io::Errno::IO.into());
        }
        let part = node.current.get(start..start + buffer.len());
        buffer.copy_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let outcome = state.step_on(self.life, Operation::Sync, &self.node);
        let mut node = self.node.lock();
        match &outcome {
            Ok(()) => node.sync(),
            // After a power cut, `crash` decides which writes survive.
            Err(_) if state.power_cut || self.life != state.life => {}
            Err(_) => node.settle(&mut Random(state.operations), Keep::Share(128)),
        }
        outcome
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        if len > self.len()? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Arc::new(SimMapping {
            node: Arc::clone(&self.node),
        }))
    }
}

struct SimMapping {
    node: Node,
}

impl Mapping for SimMapping {
    fn slice(&self, range: Range<usize>) -> Option<Bytes> {
        self.node
            .lock()
            .current
            .get(range)
            .map(Bytes::copy_from_slice)
    }

    fn advise(&self, _range: Range<usize>, _advice: Advice) -> io::Result<()> {
        Ok(())
    }

    fn in_use(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(file: &dyn DiskFile, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(&mut [IoSlice::new(bytes)], offset)
    }

    #[test]
    fn crash_keeps_synced_writes_and_any_subset_of_the_rest() {
        let path = Path::new("d/f");
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let disk = SimDisk::new();
            let file = disk.create(path).unwrap();
            write(&*file, &[1; 1024], 0).unwrap();
            file.sync_data().unwrap();
            disk.sync_dir(Path::new("d")).unwrap();
            write(&*file, &[2; 1024], 0).unwrap();
            write(&*file, &[3; 512], 512).unwrap();
            disk.crash(seed);
            let content = disk.content(path).unwrap();
            assert!(content[..512].iter().all(|b| *b == content[0]));
            assert!(content[512..].iter().all(|b| *b == content[512]));
            outcomes.insert((content[0], content[512]));
            assert!(
                write(&*file, &[4], 0).is_err(),
                "a handle of the life before"
            );
        }
        let all = [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (2, 3)];
        assert_eq!(outcomes, all.into());
    }

    #[test]
    fn rename_is_durable_after_directory_sync() {
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..100 {
            let disk = SimDisk::new();
            disk.set_content(Path::new("d/a"), b"old");
            let file = disk.create(Path::new("d/b")).unwrap();
            write(&*file, b"new", 0).unwrap();
            file.sync_data().unwrap();
            disk.rename(Path::new("d/b"), Path::new("d/a")).unwrap();
            if seed % 2 == 0 {
                disk.sync_dir(Path::new("d")).unwrap();
            }
            disk.crash(seed);
            let content = disk.content(Path::new("d/a")).unwrap();
            outcomes.insert((seed % 2 == 0, content));
        }
        let (old, new) = (b"old".to_vec(), b"new".to_vec());
        assert_eq!(
            outcomes,
            [(true, new.clone()), (false, new), (false, old)].into()
        );
    }

    #[test]
    fn files_move_with_their_directory_and_a_copy_stays_unchanged() {
        let path = Path::new;
        for seed in 0..20 {
            let disk = SimDisk::new();
            disk.create(path("d/a")).unwrap();
            let copy = disk.copy();
            disk.rename(path("d/a"), path("e/partial/a")).unwrap();
            disk.rename(path("e/partial"), path("e/whole")).unwrap();
            disk.sync_dir(path("e")).unwrap();
            disk.crash(seed);
            assert_eq!(disk.paths(), [path("e/whole/a")]);
            assert_eq!(disk.kind(path("e/whole")).unwrap(), Some(EntryKind::Other));
            assert_eq!(disk.kind(path("e/partial")).unwrap(), None);
            assert_eq!(copy.paths(), [path("d/a")]);
        }
    }

    #[test]
    fn retry_of_failed_sync_succeeds_without_persisting_data() {
        let disk = SimDisk::new();
        let file = disk.create(Path::new("d/f")).unwrap();
        disk.sync_dir(Path::new("d")).unwrap();
        write(&*file, &[1; 64 * 512], 0).unwrap();
        disk.fail(1, Fault::Sync);
        assert!(file.sync_data().is_err());
        file.sync_data().unwrap();
        assert_eq!(disk.content(Path::new("d/f")).unwrap(), [1; 64 * 512]);
        disk.crash(1);
        let content = disk.content(Path::new("d/f")).unwrap();
        assert!(
            content.len() != 64 * 512 || content.contains(&0),
            "the second sync did not help"
        );
    }
}
