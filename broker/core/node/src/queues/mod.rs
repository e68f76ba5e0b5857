//! Queue groups, and the one interface in front of the local and the replicated kind.
//!
//! Every queue belongs to one group. A standalone node keeps its queues in local groups (`local`),
//! which apply an operation at once under the group's lock. A cluster keeps them in replicated
//! groups (`replicated`), where an operation travels to the leader and is answered later.
//! `GroupHandle` chooses between the two with one `match` per operation or batch.
//!
//! This folder may use `replicas`, `base` and `clients`.

pub(crate) mod amended;
pub(crate) mod attributes;
mod availability;
mod becoming_durable;
pub(crate) mod changes;
mod dead_letter;
pub(crate) mod dedup;
pub(crate) mod delayed;
pub(crate) mod follow_up;
pub(crate) mod group_choice;
mod handle;
pub(crate) mod history_gates;
mod key_sweep;
pub(crate) mod local;
mod own_route;
mod packed_sender;
pub(crate) mod partitions;
mod replicated;
pub(crate) mod reports;
mod requests;
pub(crate) mod route_entries;
pub(crate) mod routing_keys;
pub(crate) mod search;
mod settle_slices;
mod shared_group;
pub(crate) mod streams;
pub(crate) mod subscription;
mod timers;
pub(crate) mod transaction;
pub(crate) mod transport;
pub(crate) mod vhost_bytes;
pub(crate) mod x_death;

use std::sync::{Arc, Weak};

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{ConsumerSlot, Waiter};
use leveret_storage::AppendError;

use self::dead_letter::DeadLetters;
use self::follow_up::FollowUp;
pub(crate) use self::handle::GroupHandle;
pub(crate) use self::key_sweep::KeySweeper;
use self::local::QueueGroup;
pub(crate) use self::own_route::{OwnMessage, route_own_checked};
use self::replicated::GroupMember;
use crate::base::{Base, CLUSTER_MESSAGE_BYTES_MAX};
use crate::clients::outbox::Outbox;
use crate::replicas::mode::{ClusterParts, Mode};
use crate::{CommitPoint, Receipt, ReplyRoutes, Submission};

/// Receives the local queues that lost their last consumer or expired.
pub(crate) trait UnusedQueues: Send + Sync {
    /// Deletes the queue if it is still unused.
    fn delete_unused(&self, id: QueueId);
}

/// Handles the damage that a read of a local queue has found.
pub(crate) trait ReadRepair: Send + Sync {
    /// Whether a read has failed since there were `failures` of them, and can be repeated now.
    fn resolves_failed_read(&self, failures: u64) -> bool;
}

/// The queues of a node, local or replicated.
pub struct Queues {
    base: Arc<Base>,
    groups: Vec<Arc<QueueGroup>>,
    mode: Arc<Mode>,
    /// The memory of the blocks that the replays of streams hold.
    pub(crate) replay_bytes: Arc<std::sync::atomic::AtomicUsize>,
    pub(crate) history_gates: history_gates::Gates,
    /// A dead letter can be addressed to a consumer of direct replies.
    pub(crate) reply_routes: Arc<ReplyRoutes>,
    dead_letters: DeadLetters,
    transactions: transaction::Transactions,
    stalls: availability::Stalls,
    backlogs: becoming_durable::Backlogs,
    unused: Weak<dyn UnusedQueues>,
    read_repair: Weak<dyn ReadRepair>,
}

impl std::fmt::Debug for Queues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Queues({})", self.base.name)
    }
}

impl Queues {
    pub(crate) fn new(
        base: &Arc<Base>,
        mode: &Arc<Mode>,
        groups: Vec<Arc<QueueGroup>>,
        unused: Weak<dyn UnusedQueues>,
        read_repair: Weak<dyn ReadRepair>,
    ) -> Queues {
        Queues {
            base: Arc::clone(base),
            groups,
            mode: Arc::clone(mode),
            replay_bytes: Arc::default(),
            history_gates: Default::default(),
            reply_routes: Arc::default(),
            dead_letters: DeadLetters::new(base),
            transactions: Default::default(),
            stalls: Default::default(),
            backlogs: Default::default(),
            unused,
            read_repair,
        }
    }

    #[inline]
    pub(crate) fn cluster(&self) -> Option<&ClusterParts> {
        self.mode.member()
    }

    /// Whether the queues are those of a cluster, even one that the node has yet to find.
    #[inline]
    pub fn is_replicated(&self) -> bool {
        !self.mode.is_standalone()
    }

    pub(crate) fn dead_letters(&self) -> &DeadLetters {
        &self.dead_letters
    }

    /// The group with this id, if the node has one.
    #[inline]
    pub(crate) fn group_handle(&self, id: GroupId) -> Option<GroupHandle<'_>> {
        match self.replicated_group(id) {
            Some(group) => Some(GroupHandle::Replicated(group)),
            None => Some(GroupHandle::Local(self, self.group(id)?)),
        }
    }

    /// All groups, the local ones first.
    pub(crate) fn group_handles(&self) -> impl Iterator<Item = GroupHandle<'_>> {
        let local = self
            .groups
            .iter()
            .map(|group| GroupHandle::Local(self, group));
        let replicated = self.cluster().into_iter().flat_map(|cluster| {
            let members = cluster.groups.all_groups();
            members.map(|member| GroupHandle::Replicated(GroupMember { cluster, member }))
        });
        local.chain(replicated)
    }

    /// The highest number of a [`CommitPoint::Group`] that `group` has committed. A local group
    /// never returns such a point, so it counts as having committed all.
    #[inline]
    pub(crate) fn committed(&self, group: GroupId) -> u64 {
        self.session(group)
            .map_or(u64::MAX, |session| session.committed())
    }

    /// Submits publishes and settlements to a group, for the connection that owns `outbox`. A
    /// replicated commit wakes the outbox. The caller must hold no lock of the node.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. The entry was not applied.
    #[inline]
    pub(crate) fn submit(
        &self,
        group: GroupId,
        submission: Submission<'_>,
        outbox: &Arc<Outbox>,
        now_ms: u64,
    ) -> Result<Receipt, AppendError> {
        let entry = submission.entry.as_ref();
        self.base.blocker.block_if_alarmed(group, entry, outbox);
        match self.group_handle(group) {
            Some(GroupHandle::Local(_, group)) => {
                self.submit_local(group, submission, Some(outbox), now_ms)
            }
            Some(GroupHandle::Replicated(group)) => Ok(group.send_to_leader(submission, outbox)),
            None => Ok(Receipt::default()),
        }
    }

    /// Whether a submission is durable or committed.
    pub(crate) fn has_reached(&self, point: CommitPoint) -> bool {
        match point {
            CommitPoint::Now => true,
            CommitPoint::Journal(at) => at < self.base.durable(),
            CommitPoint::Group { id, number } => self.committed(id) >= number,
        }
    }

    /// Detaches a consumer whose channel has closed, and requeues its unacknowledged messages.
    pub fn release(&self, group: GroupId, queue: QueueId, slot: ConsumerSlot, now_ms: u64) {
        if let Some(group) = self.group_handle(group) {
            group.release(queue, slot, now_ms);
        }
    }

    /// Resumes consumers that waited for outbox credit or for a prefetch window.
    pub fn resume(&self, waiters: impl IntoIterator<Item = Waiter>, now_ms: u64) {
        let mut follow_up = FollowUp::default();
        for waiter in waiters {
            match self.replicated_group(waiter.group) {
                Some(group) => group.session().resume(waiter.consumer),
                None => follow_up.wakes.push(waiter),
            }
        }
        self.run_follow_up(follow_up, now_ms);
    }

    /// The local group with this id.
    #[inline]
    pub(crate) fn group(&self, id: GroupId) -> Option<&Arc<QueueGroup>> {
        self.groups.get((id.0 as usize).checked_sub(1)?)
    }

    /// All local queue groups.
    pub fn groups(&self) -> &[Arc<QueueGroup>] {
        &self.groups
    }

    /// The maximum size of a message body, which must fit into one journal record.
    ///
    /// The limit is lower in a cluster. A leader that briefly loses its majority starts a new era
    /// every 50 ms and is sent all uncommitted data again each time; larger messages would starve
    /// the heartbeats between nodes.
    #[inline]
    pub fn message_bytes_max(&self) -> u64 {
        const STANDALONE_MAX: u64 = leveret_config::STANDALONE_MESSAGE_BYTES_MAX;
        let configured = self.base.current_config.message_bytes_max();
        if self.is_replicated() {
            configured.min(CLUSTER_MESSAGE_BYTES_MAX)
        } else {
            configured.min(STANDALONE_MAX)
        }
    }
}
