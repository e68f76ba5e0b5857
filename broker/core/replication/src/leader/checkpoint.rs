//! The group's checkpoint: copied under the group's lock, and encoded without it.

use std::io;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_cluster::raft::state_machine::PendingCheckpoint;
use leveret_queue::Replica;

use super::ReplicatedGroup;
use super::refusals::Refusals;
use crate::staging::decode_records;

/// The state of a group at one applied index. The replica shares its index with the group's.
struct Captured {
    staged_records: Vec<u8>,
    replica: Replica,
}

struct Pending(Arc<ReplicatedGroup>, Captured);

impl PendingCheckpoint for Pending {
    fn encode(&mut self) -> Vec<u8> {
        self.0.share_index();
        self.0.encode_captured(&self.1)
    }

    fn written(&mut self, state: &[u8]) {
        self.0.store.index().written(self.0.id, state);
    }
}

/// The part of a checkpoint that is the encoded replica.
pub(crate) fn replica_bytes(checkpoint: &[u8]) -> io::Result<&[u8]> {
    let (_, rest) = decode_records(checkpoint)?;
    let replica = rest.get(8..);
    replica.ok_or_else(|| io::Error::other("a checkpoint is too short"))
}

impl ReplicatedGroup {
    /// Encodes a checkpoint: the locations of staged records (`Staging::encode_records`, empty if
    /// there are none), `reserved u64`, then the replica. It may write and name index files.
    pub fn checkpoint(&self) -> Vec<u8> {
        self.encode_captured(&self.capture_state())
    }

    /// Like [`ReplicatedGroup::checkpoint`], but leaves the encoding and the disk to the caller's
    /// choice of thread.
    pub fn begin_checkpoint(self: &Arc<Self>) -> Box<dyn PendingCheckpoint> {
        Box::new(Pending(Arc::clone(self), self.capture_state()))
    }

    fn capture_state(&self) -> Captured {
        let state = self.state.lock();
        Captured {
            staged_records: self.staging.encode_records(),
            replica: state.replica.clone(),
        }
    }

    fn encode_captured(&self, captured: &Captured) -> Vec<u8> {
        let queues = captured.replica.queues().map(|(_, queue)| queue);
        self.store.index().encode(self.id, queues, |locate| {
            let replica = captured.replica.encode_with(locate);
            [&captured.staged_records[..], &[0; 8], &replica].concat()
        })
    }

    /// Makes a leader's queue machine use the replica's blocks in place of those that it has built
    /// since the last call. Paging the replica's blocks out then frees the index of both.
    fn share_index(&self) {
        let mut queues: Vec<QueueId> = match &self.state.lock().leading {
            Some(leading) => leading.machine.queues().map(|q| q.id()).collect(),
            None => return,
        };
        while !queues.is_empty() {
            let mut guard = self.state.lock();
            let state = &mut *guard;
            let Some(leading) = state.leading.as_mut() else {
                return;
            };
            leading.machine.share_index(&state.replica, &mut queues);
        }
    }

    /// Restores the replica from the output of [`ReplicatedGroup::checkpoint`].
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid checkpoint, or an index file is unreadable.
    pub fn restore(&self, bytes: &[u8]) -> io::Result<()> {
        let (bytes, index) = (replica_bytes(bytes)?, self.store.index());
        let replica = index.decode(self.id, |load| Replica::decode_with(bytes, load));
        let replica = replica.map_err(io::Error::other)?;
        let mut state = self.state.lock();
        *self.refusals.lock() = Refusals::from_checkpoint(&replica);
        state.replica = replica;
        Ok(())
    }
}
