//! The commit of a transaction at cluster version 9, while a node of 0.6.0 may lead a group.
//!
//! Each group commits its own part. The settlements follow the publishes, unless a queue refuses
//! one, so a failure in between repeats a consumed message instead of losing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use leveret_cluster::{GroupId, Notify};
use leveret_queue::transaction::Failure;
use leveret_queue::{EntryBuilder, SettleRange};
use leveret_replication::session::Refused;
use parking_lot::Mutex;

use super::{Part, Transaction};
use crate::clients::pending_reply::{Answer, PendingReply};
use crate::{Committed, Queues};

/// Divides a transaction by the present groups of its queues.
fn divide(queues: &Queues, transaction: Transaction) -> BTreeMap<GroupId, Part> {
    let mut parts = BTreeMap::<GroupId, Part>::new();
    for (known, part) in transaction.parts {
        for settle in part.settles {
            let group = queues.group_of(settle.queue, known);
            parts.entry(group).or_default().settles.push(settle);
        }
    }
    if let Some(entry) = transaction.entry.map(|entry| entry.finish(None)) {
        // Each queue is looked up once, because it may move meanwhile.
        let targets = transaction.targets.iter();
        let groups = BTreeMap::from_iter(
            targets.map(|(queue, target)| (*queue, queues.group_of(*queue, target.group))),
        );
        for group in BTreeSet::from_iter(groups.values()) {
            let part = EntryBuilder::part_of(&entry, |queue| groups.get(&queue) == Some(group));
            parts.entry(*group).or_default().entry = part;
        }
    }
    parts
}

/// Submits each part to its group. `reply` is answered when all have committed.
pub(super) fn commit(queues: &Arc<Queues>, transaction: Transaction, reply: &Arc<PendingReply>) {
    let mut parts = divide(queues, transaction);
    let mut later = Vec::new();
    if parts.len() > 1 && parts.values().any(|part| part.entry.is_some()) {
        let settling = (parts.iter_mut()).filter(|(_, part)| !part.settles.is_empty());
        later.extend(settling.map(|(group, part)| (*group, std::mem::take(&mut part.settles))));
    }
    let pending = Arc::new_cyclic(|pending| PendingCommit {
        queues: Arc::downgrade(queues),
        reply: Arc::clone(reply),
        this: pending.clone(),
        settles: Mutex::new(later),
        parts: Mutex::new(None),
    });
    let mut submitted = Vec::with_capacity(parts.len());
    for (group, part) in parts {
        if let Some(session) = queues.session(group) {
            let waker: Arc<dyn Notify> = pending.clone();
            let refused = Refused::default();
            let number = session.submit_transaction(part.entry, &part.settles, waker, &refused);
            submitted.push((group, number, refused));
        }
    }
    *pending.parts.lock() = Some(submitted);
    pending.notify();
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
        let failure = refused.then_some(Failure::Refused);
        self.reply
            .answer(Answer::Committed(Committed { at: None, failure }));
    }
}
