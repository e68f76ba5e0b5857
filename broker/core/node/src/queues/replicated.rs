//! The replicated side of [`GroupHandle`](super::GroupHandle).
//!
//! Client operations go through this node's session to the group's leader, which may be this node.
//! Metadata changes and timers go to this node's replica.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_cluster::Notify;
use leveret_cluster::raft::types::raft_term;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::{ConsumerSlot, ConsumerSpec, DeadLetter};
use leveret_replication::leader::{DeleteStep, ReplicatedGroup};
use leveret_replication::session::{GroupSession, Refused};
use leveret_topology::{Command, Outcome, QueueInfo, Refusal};

use super::settle_slices;
use crate::clients::outbox::Outbox;
use crate::clients::pending_reply::PendingReply;
use crate::replicas::groups::HostedGroup;
use crate::replicas::mode::ClusterParts;
use crate::replicas::rpc::query::{Nodes, Query};
use crate::{CommitPoint, Queues, Receipt, Submission};

/// Delay before the delete of a queue that still has to go is proposed again.
const DELETE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a blocking read waits for a majority, before its caller looks for the leader again.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A replicated queue group, as seen from this node.
#[derive(Clone, Copy)]
pub(crate) struct GroupMember<'a> {
    pub(crate) cluster: &'a ClusterParts,
    pub(super) member: &'a HostedGroup,
}

impl<'a> GroupMember<'a> {
    /// This node's session with the group's leader.
    #[inline]
    pub(super) fn session(self) -> &'a Arc<GroupSession> {
        &self.member.session
    }

    /// This node's replica of the group.
    pub(crate) fn replica(self) -> &'a Arc<ReplicatedGroup> {
        &self.member.group
    }

    /// Adds a new queue. It may have come with a new placed group, which this node must start.
    pub(super) fn create(self, queue: QueueId, settings: leveret_queue::Settings, now_ms: u64) {
        self.replica().create(queue, settings, now_ms);
        if leveret_cluster::is_placed(self.replica().id()) && self.session().leader().is_none() {
            self.cluster.directory.changed();
        }
    }

    /// The leader's node id, unless there is none or this node is in a minority and cannot know.
    pub(crate) fn leader(self) -> Option<NodeId> {
        let leader = self.session().leader()?;
        (!self.is_cut_off()).then_some(leader.node)
    }

    /// Whether a majority confirms that this node leads the group. It blocks for a round trip, so
    /// runtime threads must not call it.
    pub(crate) fn is_confirmed_leader(self) -> bool {
        let Some(raft) = self.member.raft.get() else {
            return false;
        };
        let term = raft_term(self.replica().leader_term());
        let (sender, outcome) = crossbeam_channel::bounded(1);
        leveret_host::spawn_on(self.cluster.rpc.runtime(), async move {
            // The caller may have timed out.
            let _ = sender.send(raft.confirm_leadership(term).await);
        });
        leveret_host::sync::receive(&outcome, CONFIRMATION_TIMEOUT) == Some(true)
    }

    /// Whether this node lacks the majority of the metadata group or of this group.
    pub(super) fn is_cut_off(self) -> bool {
        self.cluster.detector.is_cut_off()
            || self.cluster.majorities.is_waiting(self.replica().id())
    }

    /// Hands a submission to the session, which wakes `outbox` when it is committed.
    #[inline]
    pub(super) fn send_to_leader(
        self,
        submission: Submission<'_>,
        outbox: &Arc<Outbox>,
    ) -> Receipt {
        let Submission {
            entry,
            settles,
            is_awaited,
            ..
        } = submission;
        let refused = entry.as_ref().map(|_| Refused::default());
        let waker: Arc<dyn Notify> = outbox.clone();
        let session = self.session();
        let last_slice;
        let mut settles = settles;
        if settle_slices::are_many(settles) {
            // Each slice is a batch of its own. The last one goes with the publishes.
            let mut slices = settle_slices::split(settles, |_| false);
            last_slice = slices.pop().unwrap_or_default();
            settles = &last_slice;
            run_blocking(LONG_BYTES, || {
                for slice in &slices {
                    session.submit(None, slice, None, None);
                }
            });
        }
        let number =
            session.submit_for_client(entry, settles, Some(waker), refused.as_ref(), is_awaited);
        let commit = match number {
            0 => CommitPoint::Now,
            _ => CommitPoint::Group {
                id: self.replica().id(),
                number,
            },
        };
        Receipt {
            commit,
            refused_later: refused,
            ..Receipt::default()
        }
    }

    /// Asks the leader to attach a consumer, which is released again if nobody takes the answer.
    pub(super) fn attach(
        self,
        queue: QueueId,
        spec: ConsumerSpec,
        cancel_on_failover: bool,
        reply: &Arc<PendingReply>,
    ) {
        self.track_orphan(reply);
        self.session()
            .attach(queue, spec, cancel_on_failover, reply);
    }

    /// Has an attached consumer released if its connection ends before it takes the answer.
    pub(super) fn track_orphan(self, reply: &PendingReply) {
        reply.track_orphan(self.replica().id(), self.cluster.groups.orphans());
    }
}

impl Queues {
    /// Rises whenever queues have moved to other groups. It is 0 until then.
    #[inline]
    pub(crate) fn moves_version(&self) -> u64 {
        self.cluster()
            .map_or(0, |cluster| cluster.groups.forwarding.version())
    }

    /// The present group of a queue that is or was in `known`.
    #[inline]
    pub(crate) fn group_of(&self, queue: QueueId, known: GroupId) -> GroupId {
        self.cluster().map_or(known, |cluster| {
            cluster.groups.forwarding.group_of(queue, known)
        })
    }

    /// The group whose session has a consumer of `queue`, even if that queue is deleted.
    pub(crate) fn group_of_consumer(&self, queue: &QueueInfo, slot: ConsumerSlot) -> GroupId {
        self.cluster().map_or(queue.group, |cluster| {
            let forwarding = &cluster.groups.forwarding;
            forwarding.group_of_consumer(slot, queue.id, queue.group)
        })
    }

    /// The replicated group with this id. `None` on a standalone node.
    #[inline]
    pub(crate) fn replicated_group(&self, id: GroupId) -> Option<GroupMember<'_>> {
        let cluster = self.cluster()?;
        let member = cluster.groups.hosted(id)?;
        Some(GroupMember { cluster, member })
    }

    /// The nodes that a query can reach.
    pub(crate) fn nodes(&self) -> Nodes<'_> {
        self.mode.nodes()
    }

    /// The answer of a queue's leader. It repeats the query as [`Self::retry_on_leader`] does, and
    /// gives each attempt `attempt_timeout`.
    pub(crate) fn ask_leader<Q: Query>(
        &self,
        part: &Q::Part,
        queue: &leveret_topology::QueueInfo,
        query: &Q,
        timeout: Duration,
        attempt_timeout: Duration,
    ) -> Option<Q::Answer> {
        let mut answer = None;
        self.retry_on_leader(queue, timeout, &mut |leader| {
            answer = self.nodes().ask(part, leader, query, attempt_timeout);
            answer.is_some()
        });
        answer
    }

    /// Calls `attempt` with the node that serves a queue until it returns true. A change of leader
    /// therefore only delays an operator's request.
    ///
    /// Gives up after `timeout`, and at once if the queue is deleted or lacks a majority. Blocks, so
    /// runtime threads must not call it.
    pub(crate) fn retry_on_leader(
        &self,
        queue: &leveret_topology::QueueInfo,
        timeout: Duration,
        attempt: &mut dyn FnMut(NodeId) -> bool,
    ) {
        let (deadline, mut pause) = (leveret_host::now() + timeout, Duration::from_millis(1));
        loop {
            let is_done = match self.replicated_group(self.group_of(queue.id, queue.group)) {
                Some(group) if group.is_cut_off() => return,
                Some(group) => group.leader().is_some_and(&mut *attempt),
                None => attempt(self.nodes().own_id()),
            };
            let is_late = leveret_host::now() >= deadline || self.base.stop().is_requested();
            if is_done || is_late || self.base.topology().queue_by_id(queue.id).is_none() {
                return;
            }
            leveret_host::thread::sleep(pause);
            pause = (2 * pause).min(Duration::from_millis(50));
        }
    }

    /// This node's session with a replicated group. `None` for a local group.
    #[inline]
    pub fn session(&self, group: GroupId) -> Option<&Arc<GroupSession>> {
        self.cluster()?.groups.session(group)
    }

    /// Proposes the delete of a replicated queue that this node leads, because it is unused or a
    /// client has deleted it. The group defers requests for the queue meanwhile.
    pub(crate) fn delete_unused_replicated(self: &Arc<Self>, group: GroupId, id: QueueId) {
        let Some(GroupMember { cluster, member }) = self.replicated_group(group) else {
            return;
        };
        let replica = Arc::clone(&member.group);
        let queues = Arc::downgrade(self);
        let Some((queue, mut delete)) = self.delete_command(id) else {
            // The queue is gone. The requests for it wait until their nodes know that too.
            let index = self.base.topology.latest_command();
            return cluster
                .groups
                .proposals()
                .await_propagation(index, move || {
                    if let Some(queues) = queues.upgrade() {
                        queues.finish_delete(replica, id);
                    }
                });
        };
        if queue.group != group {
            // The group's log has removed the queue because it has moved.
            return self.finish_delete(replica, id);
        }
        // A placed group can commit on a node that is cut off from the cluster. That node does not
        // see the declares and gets of other nodes' clients, so it must not let the queue expire.
        if !cluster.leases.has_metadata_lease(self.base.now_ms()) {
            replica.restart_expiry(id, self.base.now_ms());
        }
        let is_pinned = self.base.topology().is_pinned(&queue);
        match replica.prepare_delete(id, is_pinned, self.base.now_ms()) {
            DeleteStep::Propose => {}
            DeleteStep::AwaitCommit => return,
            DeleteStep::End => delete.keeps_letters = true,
            DeleteStep::Keep => return self.finish_delete(replica, id),
        }
        let on_done = move |result: Result<Outcome, Refusal>| {
            let Some(queues) = queues.upgrade() else {
                return;
            };
            match result {
                Ok(_) if queues.base.topology().queue_by_id(id).is_some() => {
                    return replica.retry_delete(id);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(queue = id.0, %error, "a queue was not deleted");
                }
            }
            queues.finish_delete(replica, id);
        };
        // Only the group's current leader retries a dropped proposal.
        cluster
            .groups
            .proposals()
            .propose_once(&Command::DeleteQueue(delete), Box::new(on_done));
    }

    /// Reports the end of a delete proposal to the group, and schedules a retry if the group asks
    /// for one.
    fn finish_delete(&self, group: Arc<ReplicatedGroup>, id: QueueId) {
        if !group.delete_finished(id, self.base.now_ms())
            && let Some(runtime) = self.cluster().map(|cluster| cluster.rpc.runtime())
        {
            leveret_host::spawn_on(runtime, async move {
                tokio::time::sleep(DELETE_RETRY_DELAY).await;
                group.retry_delete(id);
            });
        }
    }

    /// Publishes a replicated queue's dead letter.
    pub(crate) fn dead_letter_replicated(self: &Arc<Self>, dead: DeadLetter) {
        self.dead_letters.dead_letter_replicated(self, dead);
    }

    /// Finds the target groups of dead letters that have stalled. The cluster's tick calls this.
    pub(crate) fn watch_dead_letters(&self) {
        self.dead_letters.in_flight.watch(self);
    }
}
