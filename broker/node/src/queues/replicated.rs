//! The replicated side of [`GroupHandle`](super::GroupHandle).
//!
//! Client operations go through this node's session to the group's leader, which may be this node.
//! Metadata changes and timers go to this node's replica.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::{GroupId, Notify};
use leveret_config::LeaderLocator;
use leveret_queue::ConsumerSpec;
use leveret_replication::blocking::{LONG_BYTES, run_blocking};
use leveret_replication::leader::ReplicatedGroup;
use leveret_replication::session::{Refused, Session};
use leveret_topology::{Outcome, QueueId, Refusal};
use rustc_hash::FxBuildHasher;

use super::settle_slices;
use crate::cluster::{ClusterNode, Mirrored};
use crate::outbox::Outbox;
use crate::pending_reply::PendingReply;
use crate::{CommitPoint, Node, Receipt, Submission};

/// Delay before the delete of a queue that still has to go is proposed again.
const DELETE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A replicated queue group, as seen from this node.
#[derive(Clone, Copy)]
pub(crate) struct GroupMember<'a> {
    pub(super) cluster: &'a ClusterNode,
    pub(super) member: &'a Mirrored,
}

impl<'a> GroupMember<'a> {
    /// This node's session with the group's leader.
    #[inline]
    pub(super) fn session(self) -> &'a Arc<Session> {
        &self.member.session
    }

    /// This node's replica of the group.
    pub(crate) fn replica(self) -> &'a Arc<ReplicatedGroup> {
        &self.member.group
    }

    /// Adds a new queue. It may have come with a new placed group, which this node must start.
    pub(super) fn create(self, queue: u64, settings: leveret_queue::Settings, now_ms: u64) {
        self.replica().create(queue, settings, now_ms);
        if leveret_cluster::is_placed(self.replica().id()) && self.session().leader().is_none() {
            self.cluster.directory.changed();
        }
    }

    /// The leader's node id, unless there is none or this node is in a minority and cannot know.
    pub(super) fn leader(self) -> Option<u64> {
        let leader = self.session().leader()?;
        (!self.is_cut_off()).then_some(leader.node)
    }

    /// Whether this node lacks the majority of the metadata group or of this group.
    pub(super) fn is_cut_off(self) -> bool {
        self.cluster.is_cut_off() || self.cluster.is_waiting(self.replica().id())
    }

    /// Hands a submission to the session, which wakes `outbox` when it is committed.
    #[inline]
    pub(super) fn submit(self, submission: Submission<'_>, outbox: &Arc<Outbox>) -> Receipt {
        let Submission {
            entry,
            settles,
            is_awaited,
            ..
        } = submission;
        let refused = Refused::default();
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
            session.submit_for_client(entry, settles, Some(waker), Some(&refused), is_awaited);
        let commit = match number {
            0 => CommitPoint::Now,
            _ => CommitPoint::Group {
                id: self.replica().id(),
                number,
            },
        };
        Receipt {
            commit,
            refused_later: Some(refused),
            ..Receipt::default()
        }
    }

    /// Asks the leader to attach a consumer, which is released again if nobody takes the answer.
    pub(super) fn attach(
        self,
        queue: u64,
        spec: ConsumerSpec,
        cancel_on_failover: bool,
        reply: &Arc<PendingReply>,
    ) {
        reply.track_orphan(self.replica().id(), self.cluster.orphans());
        self.session()
            .attach(queue, spec, cancel_on_failover, reply);
    }
}

impl Node {
    /// The replicated group with this id. `None` on a standalone node.
    #[inline]
    pub(super) fn replicated_group(&self, id: GroupId) -> Option<GroupMember<'_>> {
        let cluster = self.cluster()?;
        let member = cluster.mirrored(id)?;
        Some(GroupMember { cluster, member })
    }

    /// This node's session with a replicated group. `None` for a local group.
    #[inline]
    pub fn session(&self, group: GroupId) -> Option<&Arc<Session>> {
        self.cluster()?.session(group)
    }

    /// The group for a new reply queue of one of this node's clients: a non-durable queue that is
    /// exclusive or expires. Returns `None` if the queue is placed like any other.
    ///
    /// The client that declares such a queue consumes from it, so a local leader saves each message
    /// a hop. More groups than workers would add entries and no parallelism.
    pub fn reply_queue_group(&self, name: &str) -> Option<GroupId> {
        let cluster = self.cluster().filter(|_| self.leads_reply_queues())?;
        let workers = cluster.runtime()?.metrics().num_workers();
        cluster.choose_own_group(FxBuildHasher.hash_one(name) >> 32, false, workers)
    }

    /// Whether reply queues prefer this node as their leader: no other locator is configured.
    pub(crate) fn leads_reply_queues(&self) -> bool {
        let mut given = self.config.given.iter();
        let is_chosen = given.any(|(key, _)| key.ends_with("_locator"));
        !is_chosen || self.config.queues.leader_locator == LeaderLocator::ClientLocal
    }

    /// Proposes the delete of a replicated queue that this node leads, because it is unused or a
    /// client deleted it conditionally. The group defers requests for the queue meanwhile.
    pub fn delete_unused_replicated(
        self: &Arc<Self>,
        cluster: &ClusterNode,
        group: GroupId,
        id: u64,
    ) {
        let Some(mirrored) = cluster.mirrored(group) else {
            return;
        };
        let replica = Arc::clone(&mirrored.group);
        let command = self.delete_command(id).map(|(_, command)| command);
        let Some(command) = command.filter(|_| replica.should_delete(id)) else {
            return self.finish_delete(replica, id);
        };
        let node = Arc::downgrade(self);
        let on_done = move |result: Result<Outcome, Refusal>| {
            let Some(node) = node.upgrade() else { return };
            match result {
                Ok(_) if node.topology().queue_by_id(QueueId(id)).is_some() => {
                    return replica.retry_delete(id);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(queue = id, %error, "a queue was not deleted");
                }
            }
            node.finish_delete(replica, id);
        };
        // Never proposed again: if this node is cut off first, a new leader may have put the queue
        // back in use.
        cluster
            .proposals()
            .propose_once(&command, Box::new(on_done));
    }

    /// Reports the end of a delete proposal to the group, and schedules a retry if the group asks
    /// for one.
    fn finish_delete(&self, group: Arc<ReplicatedGroup>, id: u64) {
        if !group.delete_finished(id, self.now_ms())
            && let Some(runtime) = self.cluster().and_then(|cluster| cluster.runtime())
        {
            leveret_host::spawn_on(runtime, async move {
                tokio::time::sleep(DELETE_RETRY_DELAY).await;
                group.retry_delete(id);
            });
        }
    }
}
