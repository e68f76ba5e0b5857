//! Transactions (the AMQP `tx` class): publishes and settlements that all take effect, or none.
//!
//! A standalone node locks the groups, and journals their parts as one unit. In a cluster, the
//! client's node runs the `coordinator`, and the leader of the group with the commit point runs the
//! `forwarder`. `docs/internals/transactions.md` has the design.

mod coordinator;
mod delete;
mod forwarder;
mod pause;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::MIRRORED_DURABLE;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::memory::Area;
use leveret_queue::{EntryBuilder, Message, NewMessage, Settle, SettleRange, UnackedRange};
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

pub(super) use self::delete::ConditionalDelete;
pub(crate) use self::forwarder::StalledParts;
pub use self::forwarder::WaitingParts;
pub use self::pause::CommitPause;
use crate::clients::pending_reply::{Answer, PendingReply};
use crate::queues::local::QueueGroup;
use crate::queues::route_entries::enqueue_together;
use crate::queues::settle_slices;
use crate::{DuplicateChecks, EntrySink, Queues, enqueue_route};

/// A cluster member's state for transactions.
#[derive(Default)]
pub(crate) struct Transactions {
    /// The number of this process's latest transaction.
    latest: AtomicU64,
    pub(super) forwarder: forwarder::Forwarder,
}

/// The part of a transaction that belongs to one group.
#[derive(Debug, Default)]
pub(super) struct Part {
    pub entry: Option<EntryBuilder>,
    pub settles: Vec<SettleRange>,
}

/// A replicated queue that a transaction publishes to.
#[derive(Clone, Copy, Debug)]
struct Target {
    /// Its group at the first publish.
    group: GroupId,
    /// The size of the bodies that it gets.
    bytes: usize,
    may_refuse_duplicates: bool,
}

/// The location of a message in a [`Transaction`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageAt {
    /// The local group whose entry has the message, or `None` for the entry of replicated queues.
    group: Option<GroupId>,
    offset: usize,
}

/// Publishes and settles to be committed together.
#[derive(Debug, Default)]
pub struct Transaction {
    /// The settles, and the publishes to local groups.
    parts: BTreeMap<GroupId, Part>,
    /// The publishes to replicated queues. A message is in it once, however many groups get it.
    entry: Option<EntryBuilder>,
    targets: FxHashMap<QueueId, Target>,
    /// The groups and numbers of uncommitted batches that may have the channel's publishes from
    /// before its transaction mode. The transaction's messages must not overtake those.
    pub(crate) earlier_batches: Vec<(GroupId, u64)>,
}

impl EntrySink for Transaction {
    /// A group commits one entry atomically, so a transaction never starts a second one.
    fn entry_for(&mut self, group: GroupId, _: &[QueueId]) -> &mut EntryBuilder {
        let part = self.parts.entry(group).or_default();
        part.entry.get_or_insert_default()
    }
}

impl Transaction {
    /// Adds a routed message, with the route's checks for duplicates. Returns `false` if the
    /// transaction would address more queues than one entry can hold.
    #[must_use]
    pub(crate) fn publish_checked(
        &mut self,
        queues: &[Arc<QueueInfo>],
        checks: Option<&DuplicateChecks>,
        message: &NewMessage<'_>,
    ) -> bool {
        if queues.iter().any(|queue| queue.group < MIRRORED_DURABLE) {
            return enqueue_route(self, queues, checks, message);
        }
        let bytes: usize = message.body.iter().map(|part| part.len()).sum();
        for queue in queues {
            let target = self.targets.entry(queue.id).or_insert(Target {
                group: queue.group,
                bytes: 0,
                may_refuse_duplicates: false,
            });
            target.bytes += bytes;
            target.may_refuse_duplicates |=
                checks.is_some_and(|checks| checks.may_refuse(queue.id));
        }
        enqueue_together(self.entry.get_or_insert_default(), queues, checks, message)
    }

    /// The location that the next message gets, if it is routed to `queues`.
    pub(crate) fn next_location(&mut self, queues: &[Arc<QueueInfo>]) -> MessageAt {
        let mut groups = queues.iter().map(|queue| queue.group);
        let group = groups.find(|group| *group < MIRRORED_DURABLE);
        let entry = match group {
            Some(group) => self.entry_for(group, &[]),
            None => self.entry.get_or_insert_default(),
        };
        let offset = entry.next_offset();
        MessageAt { group, offset }
    }

    /// A copy of a published message.
    pub(crate) fn copy_message(&self, at: MessageAt) -> Option<Message> {
        let entry = match at.group {
            Some(group) => &self.parts.get(&group)?.entry,
            None => &self.entry,
        };
        entry.as_ref()?.copy_message(at.offset)
    }

    /// Adds the settlement of a range of deliveries.
    pub fn settle(&mut self, group: GroupId, queue: QueueId, how: Settle, range: UnackedRange) {
        self.parts
            .entry(group)
            .or_default()
            .settles
            .push(SettleRange { queue, how, range });
    }

    /// The total size of the published entries.
    pub fn bytes(&self) -> u64 {
        let local = self.parts.values().filter_map(|part| part.entry.as_ref());
        local
            .chain(&self.entry)
            .map(|entry| entry.len() as u64)
            .sum()
    }

    /// Sets the enqueue time of all messages. RabbitMQ counts their age from the commit.
    fn set_time(&mut self, now_ms: u64) {
        let local = self
            .parts
            .values_mut()
            .filter_map(|part| part.entry.as_mut());
        for entry in local.chain(&mut self.entry) {
            entry.date(now_ms);
        }
    }
}

impl Queues {
    /// The last batch of each of this node's sessions that has uncommitted ones.
    pub(crate) fn uncommitted_batches(&self) -> Vec<(GroupId, u64)> {
        let groups = (self.cluster().into_iter()).flat_map(|cluster| cluster.groups.all_groups());
        let last = groups.map(|member| (member.group.id(), member.session.submitted()));
        last.filter(|(group, number)| self.committed(*group) < *number)
            .collect()
    }

    /// The maximum size of one transaction in bytes.
    pub(crate) fn transaction_bytes_max(&self) -> usize {
        /// Less than one journal record.
        const STANDALONE_MAX: usize = 192 << 20;
        /// The whole transaction must fit into one frame between nodes.
        const CLUSTER_MAX: usize = 48 << 20;
        if self.is_replicated() {
            CLUSTER_MAX
        } else {
            STANDALONE_MAX
        }
    }

    /// The size of the node's open transactions, and its limit for one that has grown to `bytes`.
    ///
    /// They cannot move to disk and raise no memory alarm, so this is their only bound. Large ones
    /// are refused first, so that they cannot keep out the small ones.
    #[inline]
    pub(crate) fn open_transactions(&self, bytes: usize) -> (u64, u64) {
        /// The limit under a very low watermark.
        const LIMIT_MIN: u64 = 16 << 20;
        /// The size from which a transaction counts as large.
        const LARGE_BYTES: usize = 1 << 20;
        let eighths = if bytes < LARGE_BYTES { 6 } else { 5 };
        let limit = self.base.bodies().memory_budget().watermark() / 8 * eighths;
        (Area::Transactions.bytes() as u64, limit.max(LIMIT_MIN))
    }

    /// Commits a client's transaction. The answer may come later, through `reply`.
    pub(crate) fn commit_for(
        self: &Arc<Self>,
        mut transaction: Transaction,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        transaction.set_time(now_ms);
        let parts = transaction.parts.values();
        let settles: usize = parts.map(|part| part.settles.len()).sum();
        if settles <= settle_slices::MESSAGES_MAX as usize {
            return self.commit_now(transaction, now_ms, reply);
        }
        run_blocking(LONG_BYTES, || {
            for part in transaction.parts.values_mut() {
                settle_slices::join(&mut part.settles);
            }
            self.commit_now(transaction, now_ms, reply)
        })
    }

    fn commit_now(
        self: &Arc<Self>,
        transaction: Transaction,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        if !self.is_replicated() {
            return Some(self.commit_local(transaction, now_ms));
        }
        let Some(cluster) = self.cluster() else {
            let text = "this node has not joined its cluster yet";
            return Some(Answer::Unavailable(text.to_owned()));
        };
        for target in transaction.targets.values() {
            let entry = transaction.entry.as_ref();
            if self.base.blocker.is_group_blocked(target.group) {
                (self.base.blocker).block_if_alarmed(target.group, entry, reply.outbox());
                break;
            }
        }
        let commit = coordinator::commit(Arc::clone(self), transaction, Arc::clone(reply));
        leveret_host::spawn_on(cluster.rpc.runtime(), commit);
        None
    }

    /// Commits to local groups: locks the groups in ascending order, appends their records to the
    /// journal as one unit, then applies them.
    fn commit_local(&self, transaction: Transaction, now_ms: u64) -> Answer {
        let (bytes, journal) = (transaction.bytes(), self.base.store.journal());
        if bytes > 0 && !journal.has_room(bytes) {
            return Answer::Unavailable(crate::DISK_FULL.to_owned());
        }
        let mut parts = Vec::new();
        for (id, part) in transaction.parts {
            if let Some(group) = self.group(id) {
                parts.push((group.as_ref(), part));
            }
        }
        match QueueGroup::commit(parts, journal, now_ms) {
            Ok((committed, follow_up)) => {
                self.run_follow_up(follow_up, now_ms);
                Answer::Committed(committed)
            }
            Err(error) => Answer::Unavailable(error.to_string()),
        }
    }
}
