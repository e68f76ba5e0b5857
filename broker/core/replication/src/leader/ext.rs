//! The operations of a group that only Leveret's own crates call.

use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_queue::internal::cached_run_after;
use leveret_queue::{QueueId, Replica, Run, Seq};

use super::host::LeaderHost;
use super::{DeleteStep, ReplicatedGroup};
use crate::BodyStore;
use crate::protocol::{SessionId, ToLeader};
use crate::session::Leader;

/// Further operations of a [`ReplicatedGroup`].
pub trait GroupExt {
    /// Creates a follower from a replica, usually that of a checkpoint. `node` is this node's id.
    fn with_host(
        id: GroupId,
        node: u64,
        replica: Replica,
        store: Arc<BodyStore>,
        host: Arc<dyn LeaderHost>,
    ) -> Self;

    /// Handles a message that a local or remote session addressed to `leader`.
    fn handle_message(&self, session: SessionId, leader: Leader, msg: ToLeader, now_ms: u64);

    /// Answers the reads that waited for [`LeaderHost::confirm_leadership`].
    fn leadership_confirmed(&self, leader: Leader, now_ms: u64);

    /// Like [`ReplicatedGroup::prepare_delete`], but keeps a pinned queue that is merely unused.
    fn prepare_delete_unless(&self, is_pinned: bool, id: QueueId, now_ms: u64) -> DeleteStep;

    /// The first run of a stream that ends after `seq`, in this node's replica. It never waits
    /// for the disk.
    fn run_after(&self, stream: QueueId, seq: Seq) -> Option<Run>;

    /// The number of a stream's newest message in this node's replica.
    fn last_seq(&self, stream: QueueId) -> Option<Seq>;
}

impl GroupExt for ReplicatedGroup {
    fn with_host(
        id: GroupId,
        node: u64,
        replica: Replica,
        store: Arc<BodyStore>,
        host: Arc<dyn LeaderHost>,
    ) -> Self {
        ReplicatedGroup::follower(id, node, replica, store, host)
    }

    #[inline]
    fn handle_message(&self, session: SessionId, leader: Leader, msg: ToLeader, now_ms: u64) {
        self.receive_message(session, leader, msg, now_ms);
    }

    fn leadership_confirmed(&self, leader: Leader, now_ms: u64) {
        self.answer_reads(leader, now_ms);
    }

    fn prepare_delete_unless(&self, is_pinned: bool, id: QueueId, now_ms: u64) -> DeleteStep {
        self.next_delete_step(is_pinned, id, now_ms)
    }

    fn run_after(&self, stream: QueueId, seq: Seq) -> Option<Run> {
        let state = self.state.lock();
        cached_run_after(state.replica.queue(stream)?.levels.first()?, seq)
    }

    fn last_seq(&self, stream: QueueId) -> Option<Seq> {
        let state = self.state.lock();
        Some(state.replica.queue(stream)?.levels.first()?.last()?.end() - 1)
    }
}
