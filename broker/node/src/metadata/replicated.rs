//! Applies the committed commands and the snapshots of a cluster's metadata group.

use leveret_queue::SessionId;
use leveret_replication::digests::{CheckId, ReplicaDigest};
use leveret_replication::proposals::{Applied, NumberedCommand};
use leveret_topology::{Refusal, Topology};

use crate::Node;
pub use crate::machines::{MetadataHost, MetadataMachine, NowMs, QueueMachine};

impl MetadataHost for Node {
    fn life(&self) -> Option<SessionId> {
        self.cluster().map(|cluster| cluster.session_id())
    }

    fn encoded(&self) -> Vec<u8> {
        self.topology().snapshot()
    }

    fn take_command(&self, index: u64, numbered: &NumberedCommand) {
        self.apply_command(index, numbered);
    }

    fn try_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        self.try_apply_command(index, numbered)
    }

    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String) {
        if let Some(cluster) = self.cluster() {
            let refused = Err(Refusal::precondition(error));
            cluster.proposals().applied(index, session, number, refused);
        }
    }

    fn has_removed(&self, node: u64) -> bool {
        self.topology().forgotten_node(node).is_some()
    }

    fn come_to(&self, index: u64) {
        self.metadata_applied(index);
    }

    fn take_over(&self, index: u64, topology: Topology, sessions: &Applied) {
        self.replace_topology(index, topology);
        self.allow_batches_if_finalized();
        if let Some(cluster) = self.cluster() {
            // This must precede waking the requests that wait for a queue: a snapshot creates no
            // queues in the groups, so the current leader would not find them.
            cluster.metadata_replaced();
            cluster.metadata_applied(index);
            cluster.nodes_changed();
            let last = sessions.last(cluster.session_id());
            cluster.proposals().snapshot_installed(index, last);
        }
    }

    fn told_down(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.handle_marked_down();
        }
    }

    fn node_begun(&self, life: SessionId) {
        if let Some(cluster) = self.cluster() {
            cluster.node_up(life);
        }
    }

    fn nodes_changed(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.nodes_changed();
        }
    }

    fn checked(&self, id: CheckId, look: &dyn Fn() -> ReplicaDigest) {
        if let Some(cluster) = self.cluster() {
            cluster.record_metadata_digest(id, look);
        }
    }
}
