//! The work that transactions leave to a leader's node: the items of the group's outbox, and the
//! holds whose client's node has gone.
//!
//! The node takes the items in the order of their positions, and reports each when all its groups
//! have committed it. Each era hands out all items that the replica still has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::Replica;
use leveret_queue::transaction::{OutboxItem, OutboxPosition, Record, TransactionId};
use rustc_hash::FxHashMap;

use super::ReplicatedGroup;
use super::state::LeaderState;
use super::transactions::Inquiry;
use crate::protocol::{FromLeader, SessionId};

/// A committed transaction's work for other groups.
#[derive(Clone, Debug)]
pub struct PendingItem {
    /// Its place in the outbox.
    pub position: OutboxPosition,
    /// The transaction.
    pub id: TransactionId,
    /// The work.
    pub item: Arc<OutboxItem>,
    /// The targets that have not stored their messages yet.
    pub targets: Vec<QueueId>,
}

/// The memory that an item takes until it is forwarded.
fn weight(item: &OutboxItem) -> usize {
    /// An allowance for its copies' headers, and for the task and the requests that wait for it.
    const OVERHEAD_BYTES: usize = 2048;
    item.entry.len() + OVERHEAD_BYTES
}

/// A hold whose outcome only its home can tell, because the client's node has gone.
#[derive(Clone, Copy, Debug)]
pub struct OrphanedHold {
    /// The queue with the hold.
    pub queue: QueueId,
    /// The transaction.
    pub id: TransactionId,
    /// The transaction's home.
    pub home: GroupId,
}

/// The result of [`ReplicatedGroup::take_transaction_work`].
#[derive(Debug, Default)]
pub struct TransactionWork {
    /// The next items, in order.
    pub items: Vec<PendingItem>,
    /// A further item names a queue that this node's metadata lack. The node must ask again.
    pub awaits_metadata: bool,
    /// The holds that the node must resolve.
    pub orphans: Vec<OrphanedHold>,
}

/// One era's view of the outbox.
#[derive(Default)]
pub(super) struct TransactionOutbox {
    /// The applied items that are not forwarded yet, by the numbers of their positions.
    items: BTreeMap<u64, PendingItem>,
    bytes: usize,
    /// The requests that wait for each of these items.
    waiters: FxHashMap<TransactionId, Vec<Inquiry>>,
    /// The number of the last position that `items` has had, and of the last that the node has taken.
    listed: u64,
    taken: u64,
    /// The holds must be searched for orphans.
    may_have_orphans: bool,
    /// The orphans that the node has taken.
    orphans: BTreeSet<(QueueId, TransactionId)>,
}

impl TransactionOutbox {
    /// The size that the outbox would have with a further item.
    pub fn bytes_with(&self, item: &OutboxItem) -> usize {
        self.bytes + weight(item)
    }

    /// Adds the replica's new items, and returns whether there are any.
    #[inline]
    pub fn follow(&mut self, replica: &Replica) -> bool {
        let stored = replica.transactions();
        if stored.latest().number <= self.listed {
            return false;
        }
        for (position, id, item) in stored.items_after(self.listed) {
            self.bytes += weight(item);
            self.waiters.entry(id).or_default();
            let pending = PendingItem {
                position,
                id,
                item: Arc::clone(item),
                targets: item.targets(),
            };
            self.items.insert(position.number, pending);
        }
        self.listed = stored.latest().number;
        !self.items.is_empty()
    }

    /// Makes a request wait for its transaction's item. Returns `false` if there is none.
    pub fn add_waiter(&mut self, inquiry: Inquiry) -> bool {
        let waiters = self.waiters.get_mut(&inquiry.id);
        waiters.map(|waiters| waiters.push(inquiry)).is_some()
    }

    /// Whether the items up to position `latest` are forwarded, except those for `unavailable` groups.
    pub fn is_drained(&self, latest: u64, unavailable: &[GroupId]) -> bool {
        let is_delayed = |pending: &PendingItem| {
            (pending.item.groups.iter()).any(|group| unavailable.contains(group))
        };
        latest <= self.listed && self.items.values().all(is_delayed)
    }

    /// Whether an item up to position `latest` may have a message that `queue` has not stored.
    pub fn may_publish_to(&self, queue: QueueId, latest: u64) -> bool {
        let mut items = self.items.values();
        latest > self.listed || items.any(|pending| pending.targets.contains(&queue))
    }
}

impl ReplicatedGroup {
    /// Has the node look for holds whose sessions are gone.
    pub(super) fn review_holds(&self, leading: &mut LeaderState) {
        if leading.machine.open_holds().next().is_some() {
            leading.transactions.outbox.may_have_orphans = true;
            self.host.transactions_changed(self.id);
        }
    }

    /// Takes the work that has come up since the last call. There is none unless this node leads.
    pub fn take_transaction_work(&self) -> TransactionWork {
        let mut work = TransactionWork::default();
        let mut state = self.state.lock();
        let Some(leading) = state.leading.as_deref_mut() else {
            return work;
        };
        let outbox = &mut leading.transactions.outbox;
        let known = self.metadata.load(Ordering::SeqCst);
        for (number, pending) in outbox.items.range(outbox.taken + 1..) {
            if (pending.targets.iter().chain(&pending.item.holds))
                .any(|queue| *queue > QueueId(known))
            {
                work.awaits_metadata = true;
                break;
            }
            outbox.taken = *number;
            work.items.push(pending.clone());
        }
        // A session has time to reattach until the deliveries resume.
        if !leading.machine.is_armed() && std::mem::take(&mut outbox.may_have_orphans) {
            let orphans = (leading.machine.open_holds())
                .filter(|(_, id, _)| !leading.peers.contains_key(&id.session));
            let taken = std::mem::take(&mut outbox.orphans);
            for (queue, id, home) in orphans {
                outbox.orphans.insert((queue, id));
                if !taken.contains(&(queue, id)) {
                    work.orphans.push(OrphanedHold { queue, id, home });
                }
            }
        }
        work
    }

    /// Records that the ascending `queues` have stored their messages of an item.
    pub fn part_forwarded(&self, position: OutboxPosition, queues: &[QueueId]) {
        if let Some(leading) = self.state.lock().leading.as_deref_mut()
            && let Some(pending) = leading.transactions.outbox.items.get_mut(&position.number)
            && pending.position == position
        {
            (pending.targets).retain(|queue| queues.binary_search(queue).is_err());
        }
    }

    /// Removes an item that all its groups have committed, and answers the requests for it.
    pub fn item_forwarded(&self, position: OutboxPosition, now_ms: u64) {
        let mut guard = self.state.lock();
        let serving = guard.leading.as_deref_mut();
        // After a frozen leader, the next one forwards the item again.
        let Some(leading) = serving.filter(|leading| !leading.is_frozen) else {
            return;
        };
        let outbox = &mut leading.transactions.outbox;
        let number = position.number;
        if (outbox.items.get(&number)).is_some_and(|pending| pending.position == position)
            && let Some(pending) = outbox.items.remove(&number)
        {
            outbox.bytes -= weight(&pending.item);
            for Inquiry {
                session, request, ..
            } in outbox.waiters.remove(&pending.id).unwrap_or_default()
            {
                let outcome = Ok(());
                self.send(leading, session, FromLeader::Outcome { request, outcome });
            }
            let mut records = Vec::new();
            Record::Forwarded { number }.encode(&mut records);
            leading.batch.records(SessionId::LEADER, 0, records);
            leading.propose_soon(now_ms);
        }
        self.unlock_and_flush(guard, now_ms);
    }
}
