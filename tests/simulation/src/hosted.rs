//! A group on a node, of whichever level: the model's ([`crate::leader`]), the broker's ([`crate::broker`]) or the metadata ([`crate::metadata`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_cluster::raft::group::RaftGroup;
use leveret_cluster::raft::node::AnyMachine;
use leveret_cluster::raft::types::Term;
use leveret_cluster::silence::{SURE, Silence};
use leveret_queue::{Replica, Store};
use parking_lot::Mutex;

use crate::runtime::NodeRuntime;

/// A node that is not heard for so long is silent.
pub const SILENT_MS: u64 = Silence::SHORTEST.duration().as_millis() as u64;

/// Raft of a group.
pub type Group = RaftGroup<NodeRuntime, AnyMachine>;

/// Where a group's Raft is while it runs.
#[derive(Default)]
pub struct Slot(Mutex<Option<Arc<Group>>>);

impl Slot {
    /// The one that runs.
    pub fn get(&self) -> Option<Arc<Group>> {
        self.0.lock().clone()
    }

    /// This one runs from now on, or none.
    pub fn set(&self, raft: Option<Arc<Group>>) {
        drop(std::mem::replace(&mut *self.0.lock(), raft));
    }
}

/// What a run does with a group of a node.
pub trait Hosted: Send + Sync {
    /// Its number.
    fn group(&self) -> GroupId;

    /// Where its Raft is.
    fn slot(&self) -> &Slot;

    /// Its Raft.
    fn raft(&self) -> Option<Arc<Group>> {
        self.slot().get()
    }

    /// Whether this node is not in the group, and so has no replica.
    fn is_outside(&self) -> bool {
        false
    }

    /// The replica as it is.
    fn replica(&self) -> Replica;

    /// What is equal on all members at the same index.
    fn digest(&self) -> Vec<u8> {
        self.replica().digest()
    }

    /// Another node's process was seen to end.
    fn gone(&self, _node: u64) {}

    /// The term in which this node leads the group.
    fn leads(&self) -> Option<Term>;

    /// Whether nobody else can lead it.
    fn is_sure(&self) -> bool {
        let age = self.raft().and_then(|raft| raft.quorum_age());
        age.is_some_and(|age| age < SURE)
    }

    /// Where its messages are.
    fn store(&self) -> &dyn Store;

    /// Segments that live messages are in.
    fn live_segments(&self, out: &mut BTreeSet<u32>);

    /// Has what lives in these segments written again; `false` if the disk failed.
    fn relocate(&self, _segments: &[u32]) -> bool {
        true
    }
}

/// What a node's clients do with a group.
pub trait Client: Send + Sync {
    /// Nothing is waited for.
    fn is_idle(&self) -> bool;
}
