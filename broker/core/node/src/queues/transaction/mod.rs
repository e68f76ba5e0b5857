//! Transactions (the AMQP `tx` class): publishes and settlements in several groups that are
//! committed together.
//!
//! If a queue refuses a publish, no settlement applies. The channel then closes, which requeues the
//! messages that the transaction has consumed.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use leveret_cluster::{GroupId, Notify};
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::memory::Area;
use leveret_queue::{EntryBuilder, NewMessage, QueueId, Settle, SettleRange, UnackedRange};
use leveret_replication::session::Refused;
use leveret_storage::AppendError;
use leveret_topology::QueueInfo;
use parking_lot::Mutex;

use crate::clients::pending_reply::{Answer, PendingReply};
use crate::queues::local::QueueGroup;
use crate::queues::settle_slices;
use crate::{Committed, DuplicateChecks, EntrySink, Queues, enqueue_route};

/// The part of a transaction that belongs to one group.
#[derive(Debug, Default)]
pub(super) struct Part {
    pub entry: Option<EntryBuilder>,
    pub settles: Vec<SettleRange>,
}

/// Publishes and settles to be committed together.
#[derive(Debug, Default)]
pub struct Transaction {
    parts: BTreeMap<GroupId, Part>,
    /// The group of each queue at its first publish. Its messages stay in one entry even if it moves.
    groups: rustc_hash::FxHashMap<QueueId, GroupId>,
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
        let mut queues = std::borrow::Cow::Borrowed(queues);
        for at in 0..queues.len() {
            let group = *self
                .groups
                .entry(queues[at].id.0)
                .or_insert(queues[at].group);
            if group != queues[at].group {
                Arc::make_mut(&mut queues.to_mut()[at]).group = group;
            }
        }
        enqueue_route(self, &queues, checks, message)
    }

    /// Adds the settlement of a range of deliveries.
    pub fn settle(&mut self, group: GroupId, queue: u64, how: Settle, range: UnackedRange) {
        self.parts
            .entry(group)
            .or_default()
            .settles
            .push(SettleRange { queue, how, range });
    }

    /// Puts the settlements of moved queues into the parts of their present groups.
    fn regroup_settles(&mut self, queues: &Queues) {
        let mut moved = Vec::new();
        self.parts.retain(|known, part| {
            let has_moved = |settle: &mut SettleRange| {
                self.groups.get(&settle.queue) != Some(known)
                    && queues.group_of(settle.queue, *known) != *known
            };
            moved.extend(
                part.settles
                    .extract_if(.., has_moved)
                    .map(|settle| (*known, settle)),
            );
            part.entry.is_some() || !part.settles.is_empty()
        });
        for (known, SettleRange { queue, how, range }) in moved {
            self.settle(queues.group_of(queue, known), queue, how, range);
        }
    }

    /// Removes and returns the settlements if the transaction publishes, and spans several groups.
    /// They are submitted after all publishes are accepted and committed, so a crash in between
    /// causes a duplicate and never a loss.
    fn take_settles(&mut self) -> Vec<(GroupId, Vec<SettleRange>)> {
        let publishes = self.parts.values().any(|part| part.entry.is_some());
        if self.parts.len() < 2 || !publishes {
            return Vec::new();
        }
        let parts = self.parts.iter_mut();
        let settles = parts.map(|(group, part)| (*group, std::mem::take(&mut part.settles)));
        settles.filter(|(_, settles)| !settles.is_empty()).collect()
    }

    /// The total size of the published entries.
    pub fn bytes(&self) -> u64 {
        let entries = self.parts.values().filter_map(|part| part.entry.as_ref());
        entries.map(|entry| entry.len() as u64).sum()
    }

    /// Sets the enqueue time of all messages. RabbitMQ counts their age from the commit.
    fn set_time(&mut self, now_ms: u64) {
        for entry in self.parts.values_mut().filter_map(|p| p.entry.as_mut()) {
            entry.date(now_ms);
        }
    }
}

impl Queues {
    /// The maximum size of one transaction in bytes.
    pub(crate) fn transaction_bytes_max(&self) -> usize {
        /// Less than one journal record.
        const STANDALONE_MAX: usize = 192 << 20;
        /// Each group's part must fit into one frame between nodes.
        const CLUSTER_MAX: usize = 48 << 20;
        if self.is_replicated() {
            CLUSTER_MAX
        } else {
            STANDALONE_MAX
        }
    }

    /// Checks that the node's open transactions fit into memory, after one has grown to `bytes`.
    ///
    /// They cannot move to disk, and a memory alarm would block the commits that free them. Large
    /// ones are refused first, so that they cannot keep out the small ones.
    ///
    /// # Errors
    /// Returns the limit in bytes that they exceed.
    #[inline]
    pub(crate) fn check_open_transactions(&self, bytes: usize) -> Result<(), u64> {
        let (open, limit) = self.open_transactions(bytes);
        if open <= limit { Ok(()) } else { Err(limit) }
    }

    /// The size of the node's open transactions, and its limit for one that has grown to `bytes`.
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

    /// Commits to local groups atomically: locks the groups in ascending order, appends their
    /// records to the journal as one unit, then applies them.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. No publish was applied.
    pub fn commit(&self, transaction: Transaction, now_ms: u64) -> Result<Committed, AppendError> {
        let mut parts = Vec::new();
        for (id, part) in transaction.parts {
            if let Some(group) = self.group(id) {
                parts.push((group.as_ref(), part));
            }
        }
        let (committed, follow_up) = QueueGroup::commit(parts, self.base.store.journal(), now_ms)?;
        self.run_follow_up(follow_up, now_ms);
        Ok(committed)
    }

    /// Commits a client's transaction. The answer may come later, through `reply`.
    ///
    /// In a cluster the commit is atomic per group only. Publishes go first, then settlements, and
    /// the answer comes when all groups have committed. As in RabbitMQ, a node that dies earlier
    /// can leave the transaction applied in some groups and not in others.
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
        if self.is_replicated() {
            if transaction
                .parts
                .keys()
                .any(|id| self.session(*id).is_none())
            {
                let text = "a queue of the transaction is not available on this node yet";
                return Some(Answer::Unavailable(text.to_owned()));
            }
            self.commit_replicated(transaction, reply);
            return None;
        }
        let bytes = transaction.bytes();
        if bytes > 0 && !self.base.store.journal().has_room(bytes) {
            return Some(Answer::Unavailable(crate::DISK_FULL.to_owned()));
        }
        Some(match self.commit(transaction, now_ms) {
            Ok(committed) => Answer::Committed(committed),
            Err(error) => Answer::Unavailable(error.to_string()),
        })
    }

    /// Submits each part to its group. `reply` is answered when all have committed.
    fn commit_replicated(
        self: &Arc<Self>,
        mut transaction: Transaction,
        reply: &Arc<PendingReply>,
    ) {
        transaction.regroup_settles(self);
        let pending = Arc::new_cyclic(|pending| PendingCommit {
            queues: Arc::downgrade(self),
            reply: Arc::clone(reply),
            this: pending.clone(),
            settles: Mutex::new(transaction.take_settles()),
            parts: Mutex::new(None),
        });
        let mut parts = Vec::with_capacity(transaction.parts.len());
        for (group, part) in transaction.parts {
            if let Some(session) = self.session(group) {
                self.base
                    .blocker
                    .block_if_alarmed(group, part.entry.as_ref(), reply.outbox());
                let waker: Arc<dyn Notify> = pending.clone();
                let refused = Refused::default();
                let number = session.submit_transaction(part.entry, &part.settles, waker, &refused);
                parts.push((group, number, refused));
            }
        }
        *pending.parts.lock() = Some(parts);
        pending.notify();
    }
}

/// A replicated transaction that waits for its groups to commit.
struct PendingCommit {
    queues: Weak<Queues>,
    reply: Arc<PendingReply>,
    /// A reference to itself, to be notified when the deferred settlements commit.
    this: Weak<PendingCommit>,
    /// Settlements that are submitted, and added to `parts`, once all publishes have committed.
    settles: Mutex<Vec<(GroupId, Vec<SettleRange>)>>,
    /// For each submission: its group, its session number and its refusals. `None` until all are
    /// submitted, and again after completion.
    parts: Mutex<Option<Vec<(GroupId, u64, Refused)>>>,
}

impl Notify for PendingCommit {
    fn notify(&self) {
        let Some(queues) = self.queues.upgrade() else {
            return;
        };
        let mut parts = self.parts.lock();
        let is_committed =
            |(group, number, _): &(GroupId, u64, Refused)| queues.committed(*group) >= *number;
        let Some(mut done) = parts.take_if(|parts| parts.iter().all(is_committed)) else {
            return;
        };
        drop(parts);
        let settles = std::mem::take(&mut *self.settles.lock());
        let refused = done
            .iter()
            .any(|(_, _, refused)| !refused.lock().is_empty());
        if !settles.is_empty() && !refused {
            for (group, settles) in settles {
                if let (Some(session), Some(pending)) = (queues.session(group), self.this.upgrade())
                {
                    let waker: Arc<dyn Notify> = pending;
                    let number = session.submit(None, &settles, Some(waker), None);
                    done.push((group, number, Refused::default()));
                }
            }
            *self.parts.lock() = Some(done);
            return self.notify();
        }
        self.reply
            .answer(Answer::Committed(Committed { at: None, refused }));
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::ConsumerSlot;

    use super::*;

    /// The groups whose settlements are deferred until the publishes have committed.
    fn deferred(publishes: &[GroupId], settles: &[GroupId]) -> Vec<GroupId> {
        let mut transaction = Transaction::default();
        for group in publishes {
            let part = transaction.parts.entry(*group).or_default();
            part.entry = Some(EntryBuilder::default());
        }
        for group in settles {
            let range = UnackedRange {
                slot: ConsumerSlot::from_key(1),
                first: 1,
                count: 1,
            };
            transaction.settle(*group, 5, Settle::Ack, range);
        }
        let taken = transaction.take_settles().into_iter();
        taken.map(|(group, _)| group).collect()
    }

    /// Otherwise a node crash could acknowledge a message and lose what was published for it.
    #[test]
    fn settlements_wait_for_publishes_in_other_groups() {
        assert_eq!(deferred(&[512], &[256]), [256]);
        assert_eq!(deferred(&[256, 512], &[256]), [256]);
        // A single group commits both atomically.
        assert!(deferred(&[256], &[256]).is_empty());
        assert!(deferred(&[], &[256, 512]).is_empty());
    }
}
