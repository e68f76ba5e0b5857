//! The queues of a group by id, with a record of which have changed.
//!
//! Periodic work keeps a [`Cursor`], and visits only the queues that were borrowed mutably, added
//! or removed since then. Each such query ends a *round*. A queue is recorded once in a round, so
//! a message costs one comparison.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, IterMut, ValuesMut};
use std::ops::Deref;

use leveret_bytes::QueueId;
use rustc_hash::FxHashMap;

/// The record has this many entries more than there are queues. A reader that is further behind
/// visits all queues, which then costs less.
const SPARE_CHANGES: usize = 256;

/// How far a reader has followed the changes of a group's queues. The default precedes all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// Distinguishes the machines of a group, which each leader builds again.
    pub table: u64,
    /// The first round that the reader has not seen.
    pub round: u64,
}

/// The queues that a reader has to visit.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// Their ids, each once. Some may be those of removed queues.
    pub ids: Vec<QueueId>,
    /// `ids` are all queues of the group, and the reader must forget any others.
    pub is_complete: bool,
}

/// A queue in a [`QueueTable`].
pub(crate) trait Tracked {
    /// The last round in which the queue was recorded; 0 for a new queue.
    fn changed_in(&mut self) -> &mut u64;

    /// An estimate of the bytes of its messages in the journal.
    fn backlog_bytes(&self) -> u64;
}

#[derive(Clone, Debug, Default)]
struct Record {
    /// Nothing is recorded in round 0, before the first query.
    round: u64,
    /// The last round of which changes may be missing.
    forgotten: u64,
    changes: VecDeque<(u64, QueueId)>,
}

impl Record {
    #[cold]
    fn add(&mut self, id: QueueId, queues: usize) {
        while self.changes.len() >= queues + SPARE_CHANGES
            && let Some((round, _)) = self.changes.pop_front()
        {
            self.forgotten = self.forgotten.max(round);
        }
        if self.round > self.forgotten {
            self.changes.push_back((self.round, id));
        }
    }

    fn add_all(&mut self) {
        (self.forgotten, self.changes) = (self.round, VecDeque::new());
    }
}

/// The sum of [`Tracked::backlog_bytes`] before a round, with the terms that are not 0.
#[derive(Clone, Debug, Default)]
struct Backlog {
    round: u64,
    by_queue: FxHashMap<QueueId, u64>,
    bytes: u64,
}

/// A map of queues. It is read as the map itself, and changed only through its own methods.
#[derive(Clone, Debug)]
pub(crate) struct QueueTable<T> {
    queues: FxHashMap<QueueId, T>,
    record: Record,
    id: Option<u64>,
    backlog: Backlog,
}

impl<T> Default for QueueTable<T> {
    fn default() -> Self {
        QueueTable {
            queues: FxHashMap::default(),
            record: Record::default(),
            id: None,
            backlog: Backlog::default(),
        }
    }
}

impl<T> Deref for QueueTable<T> {
    type Target = FxHashMap<QueueId, T>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.queues
    }
}

impl<'a, T> IntoIterator for &'a mut QueueTable<T> {
    type Item = (&'a QueueId, &'a mut T);
    type IntoIter = IterMut<'a, QueueId, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.record.add_all();
        self.queues.iter_mut()
    }
}

impl<T: Tracked> QueueTable<T> {
    #[inline]
    pub fn get_mut(&mut self, id: &QueueId) -> Option<&mut T> {
        let count = self.queues.len();
        let queue = self.queues.get_mut(id)?;
        if *queue.changed_in() != self.record.round {
            *queue.changed_in() = self.record.round;
            self.record.add(*id, count);
        }
        Some(queue)
    }

    /// Borrows a queue for periodic work, which would otherwise find it changed each time.
    pub fn get_unrecorded(&mut self, id: QueueId) -> Option<&mut T> {
        self.queues.get_mut(&id)
    }

    /// Makes all readers visit a queue.
    pub fn record(&mut self, id: QueueId) {
        self.record.add(id, self.queues.len());
    }

    pub fn values_mut(&mut self) -> ValuesMut<'_, QueueId, T> {
        self.record.add_all();
        self.queues.values_mut()
    }

    pub fn entry(&mut self, id: QueueId) -> Entry<'_, QueueId, T> {
        self.record(id);
        self.queues.entry(id)
    }

    pub fn insert(&mut self, id: QueueId, queue: T) {
        self.entry(id).insert_entry(queue);
    }

    pub fn remove(&mut self, id: &QueueId) -> Option<T> {
        self.record(*id);
        self.queues.remove(id)
    }

    pub fn shrink_to(&mut self, capacity: usize) {
        self.queues.shrink_to(capacity);
        self.record.changes.shrink_to_fit();
        self.backlog.by_queue.shrink_to_fit();
    }

    /// The queues that have changed since `cursor`, which it advances. `new_id` gives the table a
    /// number that no other table of its group has.
    pub fn changed(&mut self, cursor: &mut Cursor, new_id: impl FnOnce() -> u64) -> Changed {
        let table = *self.id.get_or_insert_with(new_id);
        let changed = self.end_round(if cursor.table == table {
            cursor.round
        } else {
            0
        });
        let round = self.record.round;
        *cursor = Cursor { table, round };
        changed
    }

    /// Starts the next round, and returns the changes from round `from` on.
    fn end_round(&mut self, from: u64) -> Changed {
        self.record.round += 1;
        let is_complete = from <= self.record.forgotten;
        let mut ids = Vec::new();
        if is_complete {
            ids.extend(self.queues.keys());
        } else {
            let latest = self.record.changes.iter().rev();
            ids.extend(latest.map_while(|(round, id)| (*round >= from).then_some(id)));
            ids.sort_unstable();
            ids.dedup();
        }
        Changed { ids, is_complete }
    }

    /// The sum of [`Tracked::backlog_bytes`].
    pub fn backlog_bytes(&mut self) -> u64 {
        let changed = self.end_round(self.backlog.round);
        let backlog = &mut self.backlog;
        if changed.is_complete {
            *backlog = Backlog::default();
        }
        backlog.round = self.record.round;
        for id in changed.ids {
            let bytes = self.queues.get(&id).map_or(0, T::backlog_bytes);
            let before = match bytes {
                0 => backlog.by_queue.remove(&id),
                _ => backlog.by_queue.insert(id, bytes),
            };
            backlog.bytes = backlog.bytes + bytes - before.unwrap_or(0);
        }
        backlog.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The round of the last change, and the bytes.
    impl Tracked for (u64, u64) {
        fn changed_in(&mut self) -> &mut u64 {
            &mut self.0
        }

        fn backlog_bytes(&self) -> u64 {
            self.1
        }
    }

    fn table_of(count: u64) -> QueueTable<(u64, u64)> {
        let mut table = QueueTable::default();
        (0..count).for_each(|id| table.insert(QueueId(id), (0, 1)));
        table
    }

    #[test]
    fn reader_visits_only_the_queues_that_changed() {
        let (mut table, mut cursor) = (table_of(1000), Cursor::default());
        assert_eq!(table.changed(&mut cursor, || 1).ids.len(), 1000);
        table.get_mut(&QueueId(7));
        table.remove(&QueueId(9));
        table.get_unrecorded(QueueId(8));
        assert_eq!(table.changed(&mut cursor, || 1).ids, [7, 9].map(QueueId));
        assert_eq!(table.changed(&mut cursor, || 1), Changed::default());
        assert!(table_of(5).changed(&mut cursor, || 2).is_complete);
    }

    #[test]
    fn readers_at_any_pace_miss_no_change() {
        let (mut table, mut random) = (table_of(40), 1_u64);
        let mut readers = [3, 50, 2000].map(|pace| (pace, Cursor::default(), FxHashMap::default()));
        for step in 0..20_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let id = QueueId((random >> 20) % 50);
            match (random >> 40) % 5000 {
                0 => table.values_mut().for_each(|queue| queue.1 += 1),
                1..500 => _ = table.remove(&id),
                500..1500 => table.insert(id, (0, step)),
                _ => table
                    .get_mut(&id)
                    .into_iter()
                    .for_each(|queue| queue.1 = step % 7),
            }
            for (_, cursor, copy) in readers.iter_mut().filter(|reader| step % reader.0 == 0) {
                let changed = table.changed(cursor, || 1);
                copy.retain(|id, _| !changed.is_complete && !changed.ids.contains(id));
                copy.extend(
                    changed
                        .ids
                        .iter()
                        .filter_map(|id| Some((*id, table.get(id)?.1))),
                );
                assert_eq!(
                    *copy,
                    FxHashMap::from_iter(table.iter().map(|(id, queue)| (*id, queue.1)))
                );
                assert_eq!(table.backlog_bytes(), copy.values().sum::<u64>());
            }
            assert!(table.record.changes.len() <= 50 + SPARE_CHANGES);
        }
    }
}
