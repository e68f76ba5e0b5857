//! Collects a queue's unacknowledged deliveries from the connections that hold them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use leveret_bytes::QueueId;
use leveret_queue::ConsumerSlot;
use leveret_topology::OwnerId;
use parking_lot::Mutex;

/// A delivery that waits for its acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnackedDelivery {
    pub connection: OwnerId,
    pub channel: u16,
    pub slot: ConsumerSlot,
    /// The delivery's number within the slot.
    pub number: u64,
    /// The time of delivery, in seconds of the node's uptime.
    pub at_s: u32,
}

/// An operator's question. A channel answers all open ones when it reports.
#[derive(Debug)]
pub(crate) struct UnackedQuery {
    pub queue: QueueId,
    limit: usize,
    /// If set, only the first delivery of each of these slots counts.
    slots: Option<BTreeSet<u64>>,
    answers: Mutex<Answers>,
}

#[derive(Debug, Default)]
struct Answers {
    counts: BTreeMap<(OwnerId, u16), usize>,
    oldest: Vec<UnackedDelivery>,
}

impl UnackedQuery {
    /// Adds the deliveries of one channel, oldest first, unless it has answered before.
    pub fn add(&self, deliveries: impl Iterator<Item = UnackedDelivery>) {
        let mut seen = BTreeSet::new();
        let mut deliveries = deliveries.filter(|it| {
            let (slots, slot) = (self.slots.as_ref(), it.slot.key());
            slots.is_none_or(|slots| slots.contains(&slot) && seen.insert(slot))
        });
        let oldest: Vec<_> = deliveries.by_ref().take(self.limit).collect();
        let Some(first) = oldest.first() else { return };
        let count = oldest.len() + deliveries.count();
        let mut answers = self.answers.lock();
        if answers
            .counts
            .insert((first.connection, first.channel), count)
            .is_none()
        {
            answers.oldest.extend(oldest);
            answers.oldest.sort_by_key(|delivery| delivery.at_s);
            answers.oldest.truncate(self.limit);
        }
    }

    /// The number of deliveries, and the oldest of them.
    pub fn finish(&self) -> (usize, Vec<UnackedDelivery>) {
        let answers = std::mem::take(&mut *self.answers.lock());
        (answers.counts.values().sum(), answers.oldest)
    }
}

/// The open questions of a node.
#[derive(Debug, Default)]
pub(crate) struct UnackedQueries(Mutex<Vec<Weak<UnackedQuery>>>);

impl UnackedQueries {
    /// Opens a question, until the result is dropped.
    pub fn ask(&self, queue: QueueId, limit: usize) -> Arc<UnackedQuery> {
        self.add(queue, limit, None)
    }

    /// Like [`Self::ask`], for one delivery of each [`ConsumerSlot::key`] in `slots`.
    pub fn ask_for_slots(&self, queue: QueueId, slots: BTreeSet<u64>) -> Arc<UnackedQuery> {
        self.add(queue, slots.len(), Some(slots))
    }

    fn add(&self, queue: QueueId, limit: usize, slots: Option<BTreeSet<u64>>) -> Arc<UnackedQuery> {
        let query = Arc::new(UnackedQuery {
            queue,
            limit,
            slots,
            answers: Mutex::default(),
        });
        let mut all = self.0.lock();
        all.retain(|query| query.strong_count() > 0);
        all.push(Arc::downgrade(&query));
        query
    }

    pub fn open(&self) -> Vec<Arc<UnackedQuery>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
