//! Raft groups on tokio and the peer network. The state machine's type is erased, so that
//! openraft's generics are compiled only once.

use std::any::Any;
use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::group::{GroupConfig, RaftGroup, StartError};
use super::network::GroupNetwork;
use super::runtime::NodeRuntime;
use super::snapshot::{SnapshotSink, SnapshotSource};
use super::state_machine::{Committed, PendingCheckpoint, ReplicatedState, Unapplied};
use crate::{LogStore, METADATA_GROUP, RecoveredGroup};

/// A group of a node, whatever its state machine is.
pub type NodeGroup = RaftGroup<NodeRuntime, AnyMachine>;

/// A state machine of whatever kind. A type of its own: openraft's futures cannot be shown to be
/// `Send` over a bare `Box<dyn ReplicatedState>`.
pub struct AnyMachine(pub Box<dyn ReplicatedState>);

impl ReplicatedState for AnyMachine {
    fn apply(&mut self, entries: &mut dyn Iterator<Item = Committed>) {
        self.0.apply(entries);
    }

    fn failure(&self) -> Option<&Unapplied> {
        self.0.failure()
    }

    fn checkpoint(&mut self) -> Vec<u8> {
        self.0.checkpoint()
    }

    fn begin_checkpoint(&mut self) -> Box<dyn PendingCheckpoint> {
        self.0.begin_checkpoint()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.0.restore(state)
    }

    fn snapshot(&mut self) -> Arc<dyn SnapshotSource> {
        self.0.snapshot()
    }

    fn sink(&mut self) -> Box<dyn SnapshotSink> {
        self.0.sink()
    }

    fn install(&mut self, received: Box<dyn Any + Send>) -> io::Result<()> {
        self.0.install(received)
    }
}

/// Starts a group with the node's runtime and network. The member starts no election before
/// [`RaftGroup::guard`] allows it. An only voter would otherwise elect itself at once, even if
/// damage has removed the others from its log.
///
/// # Errors
/// See [`StartError`].
pub async fn start_group(
    config: GroupConfig,
    store: Arc<LogStore>,
    recovered: RecoveredGroup,
    machine: Box<dyn ReplicatedState>,
    network: GroupNetwork,
) -> Result<Arc<NodeGroup>, StartError> {
    let (group, members) = (config.group, network.clone());
    let machine = AnyMachine(machine);
    let raft = RaftGroup::start_electing(false, config, store, recovered, machine, network).await?;
    raft.follow_timings(members.timing_source());
    members.share_leases(&raft);
    // Metadata changes must reach every node before they are answered, so no member is spare.
    if group != METADATA_GROUP {
        members.follow_members(&raft);
    }
    Ok(raft)
}
