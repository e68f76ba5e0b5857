//! Runs in which a disk is damaged or put back from an older copy, amid the usual faults.
//!
//! The nodes run [`leveret_cluster::repair`]. Besides all that [`crate::judge`] checks:
//!
//! - **No false alarm**: a node whose disk was left alone never counts as recovering, whatever kills
//!   and power cuts it goes through.
//! - **An older copy is recognised.** If it voted nevertheless, a leader would lack applied entries.
//! - **Everything is repaired**: in the end no node is recovering, and each reads all live messages.

mod faults;
mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use parking_lot::Mutex;

pub(crate) use faults::KINDS;
pub(crate) use node::Repairer;

/// What happens to the disks, once in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// Nothing.
    None,
    /// Each node has a bit flipped in a different entry while all are down.
    BitOnEachNode,
    /// Entries of a running node have a bit flipped.
    BitsWhileRunning,
    /// A block of one node's journal is zeroed.
    Block,
    /// A segment of one node is removed.
    Segment,
    /// A checkpoint of one node has a bit flipped.
    Checkpoint,
    /// One node's disk is put back from a copy, and it meets only a node that lags behind.
    OlderCopy,
}

impl Sickness {
    /// Each of them.
    pub const ALL: [Sickness; 7] = [
        Sickness::None,
        Sickness::BitOnEachNode,
        Sickness::BitsWhileRunning,
        Sickness::Block,
        Sickness::Segment,
        Sickness::Checkpoint,
        Sickness::OlderCopy,
    ];
}

/// What the nodes of such a run have in common.
pub struct Repairs {
    sickness: Sickness,
    /// The processes that answer requests.
    processes: Mutex<BTreeMap<u64, Weak<Repairer>>>,
    /// The nodes whose disks were changed.
    sick: Mutex<BTreeSet<u64>>,
    /// The nodes that have been seen recovering.
    recognised: Mutex<BTreeSet<u64>>,
}

impl Repairs {
    pub(crate) fn new(sickness: Sickness) -> Repairs {
        Repairs {
            sickness,
            processes: Mutex::default(),
            sick: Mutex::default(),
            recognised: Mutex::default(),
        }
    }

    /// What is still to be repaired.
    pub(crate) fn ails(&self) -> Option<String> {
        let sick = self.sick.lock().clone();
        if self.sickness == Sickness::OlderCopy && sick != *self.recognised.lock() {
            return Some(format!("the older copy of node {sick:?} is not recognised"));
        }
        let processes = self.processes.lock();
        let mut processes = processes.values().filter_map(Weak::upgrade);
        processes.find_map(|process| process.ails())
    }
}
