//! The Raft state machine of a queue group.

use std::any::Any;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::Location;
use leveret_cluster::raft::snapshot::{SnapshotSink, SnapshotSource};
use leveret_cluster::raft::state_machine::{
    Committed, PendingCheckpoint, ReplicatedState, Unapplied,
};
use leveret_cluster::raft::types::lasting_term;
use leveret_replication::leader::ReplicatedGroup;

/// The node's clock, in milliseconds since the Unix epoch.
pub type NowMs = Box<dyn Fn() -> u64 + Send + Sync>;

/// The state machine of a replicated queue group.
pub(crate) struct QueueMachine {
    group: Arc<ReplicatedGroup>,
    now_ms: NowMs,
    generation: u32,
    barrier: Location,
    failure: Option<Unapplied>,
}

impl QueueMachine {
    /// Creates the machine for a replica in the given generation of its group.
    pub fn new(group: Arc<ReplicatedGroup>, now_ms: NowMs, generation: u32) -> QueueMachine {
        QueueMachine {
            group,
            now_ms,
            generation,
            barrier: Location(0),
            failure: None,
        }
    }
}

impl ReplicatedState for QueueMachine {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        let now_ms = (self.now_ms)();
        for entry in entries {
            let location = entry.location;
            if !entry.follows {
                // The log was truncated between the previous entry and this one. No run of messages
                // may span the gap.
                self.barrier = location;
            }
            let index = entry.log_id.index;
            let term = lasting_term(self.generation, entry.log_id.leader_id.term);
            let at = (term, index);
            let applied = self
                .group
                .apply(at, &entry.data, location, self.barrier, now_ms);
            if let Err(error) = applied {
                // The entry may be partly applied, so nothing may be delivered from this state.
                self.group.step_down();
                self.failure = Some(Unapplied {
                    log_id: entry.log_id,
                    reason: error.to_string(),
                });
                return;
            }
        }
    }

    fn failure(&self) -> Option<&Unapplied> {
        self.failure.as_ref()
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.group.checkpoint()
    }

    fn begin_checkpoint(&mut self) -> Box<dyn PendingCheckpoint> {
        self.group.begin_checkpoint()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.group.restore(&state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        leveret_replication::transfer::source(&self.group)
    }

    fn sink(&mut self) -> Box<dyn SnapshotSink> {
        leveret_replication::transfer::sink(&self.group)
    }

    fn install(&mut self, received: Box<dyn Any + Send>) -> io::Result<()> {
        leveret_replication::transfer::install(&self.group, received)
    }
}
