//! Group 0's state machine, watched: every node applies the same entries, and comes to the same metadata.

use std::any::Any;
use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use leveret_cluster::raft::snapshot::{SnapshotSink, SnapshotSource};
use leveret_cluster::raft::state_machine::{Committed, Machine, Unapplied};
use leveret_cluster::raft::types::LogId;
use leveret_node::metadata::replicated::{MetadataHost, MetadataMachine};

use super::host::Host;
use crate::judge::Judge;

/// Of so many indexes, one is where the metadata of all nodes are compared. What differs once stays so.
const COMPARED: u64 = 8;

/// See the module.
pub struct Watched {
    machine: MetadataMachine,
    host: Weak<Host>,
    judge: Arc<Judge>,
}

impl Watched {
    /// Of a node that has applied nothing.
    pub fn new(host: &Arc<Host>, judge: &Arc<Judge>) -> Watched {
        Watched {
            machine: MetadataMachine::new(host),
            host: Arc::downgrade(host),
            judge: Arc::clone(judge),
        }
    }
}

impl Watched {
    /// A checkpoint has one session of each node at most, and none of other nodes: else it would grow for ever.
    fn look_at_sessions(&self, host: &Host, checkpoint: &[u8]) {
        // Behind the index.
        let count = checkpoint
            .get(8..12)
            .and_then(|bytes| bytes.try_into().ok());
        let count = count.map_or(0, u32::from_le_bytes) as usize;
        let nodes = host.topology().nodes().count();
        if count > nodes {
            self.judge.fail(format_args!(
                "the checkpoint of node {} has {count} sessions of {nodes} nodes",
                host.id.node
            ));
        }
    }
}

impl Machine for Watched {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        let Some(host) = self.host.upgrade() else {
            return;
        };
        let mut last: Option<(LogId, Bytes)> = None;
        let look = |(id, data): (LogId, Bytes)| {
            let state = id.index.is_multiple_of(COMPARED).then(|| host.encoded());
            self.judge
                .applied_metadata(host.id.node, id, &data, state.as_deref());
        };
        // Whoever asks for an entry has applied the one before.
        let mut watched = entries.inspect(|entry| {
            let before = last.replace((entry.log_id, entry.data.clone()));
            before.into_iter().for_each(look);
        });
        self.machine.apply(&mut watched);
        if let Some((id, data)) = last {
            look((id, data));
            if id.index.is_multiple_of(COMPARED) {
                let state = self.machine.checkpoint();
                self.judge.metadata_are(host.id.node, id.index, &state);
                self.look_at_sessions(&host, &state);
            }
        }
    }

    fn failure(&self) -> Option<&Unapplied> {
        self.machine.failure()
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.machine.checkpoint()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.machine.restore(state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        self.machine.snapshot()
    }

    fn sink(&mut self) -> Box<dyn SnapshotSink> {
        self.machine.sink()
    }

    fn install(&mut self, received: Box<dyn Any + Send>) -> io::Result<()> {
        self.machine.install(received)
    }
}
