//! The state that a disk's handles share: names, scheduled faults and capacity.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::inode::Inode;
use super::{CAPACITY_BYTES, Fault};

/// The kind of an operation. Faults are scheduled by a count for each kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Write,
    Sync,
    Other,
}

pub(super) type Node = Arc<Mutex<Inode>>;
/// An atomic directory change: each path with its new inode, or `None` if it is removed.
pub(super) type NameChange = Vec<(PathBuf, Option<Node>)>;

#[derive(Default)]
pub(super) struct State {
    pub(super) names: BTreeMap<PathBuf, Node>,
    pub(super) durable_names: BTreeMap<PathBuf, Node>,
    /// Each change, with the directory whose sync makes it durable.
    pub(super) unsynced_names: Vec<(PathBuf, NameChange)>,
    pub(super) faults: Vec<(u64, Fault)>,
    /// Faults of the next operation on one file.
    pub(super) file_faults: Vec<(Node, Fault)>,
    pub(super) power_cut: bool,
    pub(super) operations: u64,
    pub(super) writes: u64,
    pub(super) syncs: u64,
    pub(super) locked: Vec<PathBuf>,
    /// The number of crashes and kills so far. Each one invalidates earlier handles.
    pub(super) boot: u64,
    pub(super) capacity: Option<u64>,
    pub(super) copies_on_write: bool,
}

impl State {
    /// Counts the operation, and fails it if a fault is due.
    pub(super) fn step(&mut self, boot: u64, operation: Operation) -> io::Result<()> {
        if boot != self.boot || self.power_cut {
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
    pub(super) fn step_on(
        &mut self,
        boot: u64,
        operation: Operation,
        node: &Node,
    ) -> io::Result<()> {
        self.step(boot, operation)?;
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

    pub(super) fn change_names(&mut self, path: &Path, change: NameChange) {
        apply_names(&mut self.names, &change);
        let dir = path.parent().unwrap_or(path);
        self.unsynced_names.push((dir.to_path_buf(), change));
    }

    pub(super) fn available(&self) -> u64 {
        let Some(capacity) = self.capacity else {
            return CAPACITY_BYTES;
        };
        let used: u64 = self
            .names
            .values()
            .map(|node| node.lock().used_bytes())
            .sum();
        capacity.saturating_sub(used)
    }
}

pub(super) fn apply_names(names: &mut BTreeMap<PathBuf, Node>, change: &NameChange) {
    for (path, node) in change {
        match node {
            Some(node) => names.insert(path.clone(), Arc::clone(node)),
            None => names.remove(path),
        };
    }
}
