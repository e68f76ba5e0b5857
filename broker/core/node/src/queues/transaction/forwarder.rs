//! Finishes the transactions of the groups that this node leads.
//!
//! One task sends each item of an outbox to its groups, through this node's sessions and in the order
//! of the outbox. Each group has a line of its own, so one without a majority delays no other. The
//! task also resolves the holds of transactions whose client's node has gone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::Notify;
use leveret_cluster::raft::types::LastingTerm;
use leveret_host::Age;
use leveret_host::blocking::run_blocking;
use leveret_queue::EntryBuilder;
use leveret_queue::transaction::{OutboxItem, OutboxPosition};
use leveret_replication::StepAction;
use leveret_replication::leader::{OrphanedHold, PendingItem};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::Queues;
use crate::replicas::rpc::query::LIST_TIMEOUT;

/// How often the task checks the parts that wait, and the items that wait for the metadata.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A part that has waited this long leaves its line if all its queues are deleted.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of committed transactions that a queue has not stored yet.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct WaitingParts {
    /// The number of those transactions.
    pub transactions: u64,
    /// The size of the parts that begin with this queue. A part for several queues counts once.
    pub bytes: u64,
    /// The age of the oldest, in milliseconds.
    pub age_ms: u64,
}

/// An item's home and position.
type ItemKey = (GroupId, OutboxPosition);

/// One group's part of an item, which a session has until that group commits it.
struct Sent {
    /// The number of its batch.
    number: u64,
    key: ItemKey,
    item: Arc<OutboxItem>,
    queues: Vec<QueueId>,
    /// The size of its publishes, or 0 if it ends a hold.
    bytes: usize,
    since: Instant,
}

#[derive(Default)]
struct Lines {
    by_group: BTreeMap<GroupId, VecDeque<Sent>>,
    /// The number of each item's parts in the lines.
    unfinished: BTreeMap<ItemKey, usize>,
}

impl Lines {
    fn push(&mut self, group: GroupId, sent: Sent) {
        *self.unfinished.entry(sent.key).or_default() += 1;
        self.by_group.entry(group).or_default().push_back(sent);
    }

    /// Counts a part as done, and returns whether it was its item's last.
    fn end_part(&mut self, key: ItemKey) -> bool {
        let left = self.unfinished.remove(&key).unwrap_or(1) - 1;
        if left > 0 {
            self.unfinished.insert(key, left);
        }
        left == 0
    }
}

#[derive(Default)]
struct Wakeup(tokio::sync::Notify);

impl Notify for Wakeup {
    fn notify(&self) {
        self.0.notify_one();
    }
}

/// The state of the task.
#[derive(Default)]
pub(in crate::queues) struct Forwarder {
    /// The groups that have new work.
    changed: Mutex<BTreeSet<GroupId>>,
    wakeup: Arc<Wakeup>,
    /// No other lock is taken while this one is held.
    lines: Mutex<Lines>,
}

impl Forwarder {
    /// Has the task take a group's work. The caller may hold any lock.
    pub fn group_changed(&self, group: GroupId) {
        self.changed.lock().insert(group);
        self.wakeup.notify();
    }
}

crate::queries! {
    /// The queues for which the node has stalled parts of transactions.
    pub(crate) struct StalledParts;
    fn answer(&self, queues: &Queues) -> Option<Vec<(QueueId, WaitingParts)>> {
        let stalled = queues.waiting_parts(STALL_TIMEOUT).into_iter();
        Some(stalled.map(|((_, queue), parts)| (queue, parts)).collect())
    }
}

impl Queues {
    /// Runs the task. It never returns.
    pub(in crate::queues) async fn forward_transactions(self: &Arc<Self>) {
        let forwarder = &self.transactions.forwarder;
        let mut checked = (leveret_host::now(), self.base.topology.version());
        loop {
            let changed = std::mem::take(&mut *forwarder.changed.lock());
            let lagging = Vec::from_iter(changed.into_iter().filter(|home| !self.take_work(*home)));
            let mut done = self.take_committed();
            if checked.0.age() >= STALL_TIMEOUT {
                done.extend(self.take_deleted(&mut checked.1));
                checked.0 = leveret_host::now();
            }
            for sent in done {
                self.report_forwarded(&sent);
            }
            let is_idle = lagging.is_empty() && forwarder.lines.lock().unfinished.is_empty();
            forwarder.changed.lock().extend(lagging);
            let woken = forwarder.wakeup.0.notified();
            if is_idle {
                woken.await;
            } else {
                _ = tokio::time::timeout(POLL_INTERVAL, woken).await;
            }
        }
    }

    /// Starts a group's new work. Returns `false` if some of it waits for the metadata.
    fn take_work(self: &Arc<Self>, home: GroupId) -> bool {
        let Some(group) = self.replicated_group(home) else {
            return true;
        };
        let work = group.replica().take_transaction_work();
        for pending in work.items {
            run_blocking(pending.item.entry.len(), || self.forward(home, &pending));
        }
        for orphan in work.orphans {
            leveret_host::spawn(Arc::clone(self).resolve(orphan));
        }
        !work.awaits_metadata
    }

    /// Submits an item's parts, unless this node has done so in an earlier era.
    fn forward(&self, home: GroupId, pending: &PendingItem) {
        let PendingItem {
            position, id, item, ..
        } = pending;
        let forwarder = &self.transactions.forwarder;
        let key = (home, *position);
        if forwarder.lines.lock().unfinished.contains_key(&key) {
            return;
        }
        let topology = self.base.topology();
        // The home counts the messages of a deleted queue, whose group may have no majority.
        let group_of = |queue| {
            let info = topology.queue_by_id(queue);
            info.map_or(home, |info| info.group)
        };
        let mut targets = BTreeMap::<GroupId, Vec<QueueId>>::new();
        for &queue in &pending.targets {
            targets.entry(group_of(queue)).or_default().push(queue);
        }
        let holds = Vec::from_iter(item.holds.iter().map(|queue| (group_of(*queue), *queue)));
        drop(topology);
        let wakeup = || Some(Arc::clone(&forwarder.wakeup) as Arc<dyn Notify>);
        let push = |(group, number), queues, bytes| {
            let sent = Sent {
                number,
                key,
                item: Arc::clone(item),
                queues,
                bytes,
                since: leveret_host::now(),
            };
            forwarder.lines.lock().push(group, sent);
        };
        for (group, mut queues) in targets {
            queues.sort_unstable();
            if let Some((session, mut part)) = self.session(group).zip(self.part_for(item, &queues))
            {
                position.add_receipts(&mut part);
                let bytes = part.len();
                let number = session.submit(Some(part), &[], wakeup(), None);
                push((group, number), queues, bytes);
            }
        }
        for (group, queue) in holds {
            if let Some(session) = self.session(group) {
                push(session.decide((queue, *id), true, wakeup()), vec![queue], 0);
            }
        }
    }

    /// An item's publishes for the ascending `queues`. Their time in the outbox does not count
    /// towards a TTL.
    fn part_for(&self, item: &OutboxItem, queues: &[QueueId]) -> Option<EntryBuilder> {
        let is_wanted = |queue| queues.binary_search(&queue).is_ok();
        let mut part = EntryBuilder::part_of(&item.entry, is_wanted)?;
        part.date(self.base.now_ms());
        Some(part)
    }

    /// Takes the parts that their groups have committed.
    fn take_committed(&self) -> Vec<Sent> {
        let mut done = Vec::new();
        let mut lines = self.transactions.forwarder.lines.lock();
        lines.by_group.retain(|group, line| {
            let committed = self.committed(*group);
            while let Some(sent) = line.pop_front_if(|sent| sent.number <= committed) {
                done.push(sent);
            }
            !line.is_empty()
        });
        done
    }

    /// Takes the stalled parts whose queues are all deleted, and has their homes count them.
    /// `checked` is the version of the topology against which all parts have been checked.
    fn take_deleted(&self, checked: &mut u64) -> Vec<Sent> {
        let version = self.base.topology.version();
        if *checked == version {
            return Vec::new();
        }
        let topology = self.base.topology();
        let exists = |queue: &QueueId| topology.queue_by_id(*queue).is_some();
        let mut deleted = Vec::new();
        let mut is_complete = true;
        for line in self
            .transactions
            .forwarder
            .lines
            .lock()
            .by_group
            .values_mut()
        {
            for sent in std::mem::take(line) {
                let is_deleted = !sent.queues.iter().any(exists);
                if is_deleted && sent.since.age() >= STALL_TIMEOUT {
                    deleted.push(sent);
                } else {
                    is_complete &= !is_deleted;
                    line.push_back(sent);
                }
            }
        }
        drop(topology);
        if is_complete {
            *checked = version;
        }
        for sent in deleted.iter().filter(|sent| sent.bytes > 0) {
            leveret_host::reached("a waiting part of a transaction is deleted with its queue");
            if let Some(session) = self.session(sent.key.0) {
                session.submit(self.part_for(&sent.item, &sent.queues), &[], None, None);
            }
        }
        deleted
    }

    /// Reports a finished part to its home.
    fn report_forwarded(&self, sent: &Sent) {
        let (home, position) = sent.key;
        let is_last = self.transactions.forwarder.lines.lock().end_part(sent.key);
        let Some(group) = self.replicated_group(home) else {
            return;
        };
        if is_last {
            group.replica().item_forwarded(position, self.base.now_ms());
        } else if sent.bytes > 0 {
            group.replica().part_forwarded(position, &sent.queues);
        }
    }

    /// Ends a hold whose client's node has gone. Once the home has answered the fence, the
    /// transaction can no longer commit, or it has committed and the hold knows that.
    async fn resolve(self: Arc<Self>, OrphanedHold { queue, id, home }: OrphanedHold) {
        leveret_host::reached("a hold outlasts its client's node");
        let fence = self.submit_step(home, id, StepAction::Fence, &[]);
        // Only a home that has lost its log fails a fence, and the transaction is lost with that.
        _ = fence.outcome().await;
        let info = (self.base.topology().queue_by_id(queue)).cloned();
        if let Some(session) = info.and_then(|info| self.session(info.group)) {
            session.decide((queue, id), false, None);
        }
    }

    /// The publishes that have waited for `age` in the outboxes that this node leads, by home and
    /// by queue.
    pub(crate) fn waiting_parts(
        &self,
        age: Duration,
    ) -> BTreeMap<(GroupId, QueueId), WaitingParts> {
        let mut waiting = BTreeMap::<_, WaitingParts>::new();
        let lines = self.transactions.forwarder.lines.lock();
        for line in lines.by_group.values() {
            let old = line.iter().take_while(|sent| sent.since.age() >= age);
            for sent in old.filter(|sent| sent.bytes > 0) {
                let mut bytes = sent.bytes as u64;
                for queue in &sent.queues {
                    let parts = waiting.entry((sent.key.0, *queue)).or_default();
                    parts.transactions += 1;
                    parts.bytes += std::mem::take(&mut bytes);
                    parts.age_ms = parts.age_ms.max(sent.since.age().as_millis() as u64);
                }
            }
        }
        drop(lines);
        waiting.retain(|(home, _), _| {
            let group = self.replicated_group(*home);
            group.is_some_and(|group| group.replica().leader_term() > LastingTerm(0))
        });
        waiting
    }

    /// The parts that have waited for a second or more, on all reachable nodes. Blocks.
    pub fn stalled_parts(&self) -> BTreeMap<QueueId, WaitingParts> {
        let answers = self.nodes().ask_all(self, &StalledParts, LIST_TIMEOUT);
        let mut by_queue = BTreeMap::<QueueId, WaitingParts>::new();
        for (queue, parts) in answers.concat() {
            let sum = by_queue.entry(queue).or_default();
            sum.transactions += parts.transactions;
            sum.bytes += parts.bytes;
            sum.age_ms = sum.age_ms.max(parts.age_ms);
        }
        by_queue
    }
}
