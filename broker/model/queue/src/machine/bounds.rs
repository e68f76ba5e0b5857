//! Passes the records of delivery bounds (`queue::bounds`) to a standalone node's journal.

use std::collections::BTreeMap;

use leveret_bytes::{Location, QueueId};

use super::{Effects, Machine};
use crate::EntryBuilder;
use crate::entry::EntryReader;

/// An entry whose first queue has this id withdraws all bounds of its group. No queue has it.
const ALL_QUEUES: QueueId = QueueId(0);

/// The records of a group's delivery bounds. They are numbered from 1.
#[derive(Debug)]
pub struct BoundLog {
    /// Queues may begin to log bounds. That needs data version 8, disk space and running timers.
    pub is_enabled: bool,
    /// The fewest messages of a level that lie below a new bound. It must be at least 2.
    pub step_min: u64,
    /// The entries that the driver has to append, in order and behind the settles.
    pub entries: Vec<EntryBuilder>,
    /// The number of the latest record.
    pub latest: u64,
    /// The number of the last record that the driver knows to be durable.
    pub durable: u64,
    /// Deliveries wait for a record, or soon will. The driver resets this.
    pub wants_sync: bool,
    /// The bound of the group's streams, which needs no record.
    pub streams: StreamSyncs,
}

/// The streams of a standalone node deliver only durable messages.
#[derive(Debug, Default)]
pub struct StreamSyncs {
    /// The end of the journal's durable records. Without it, streams deliver all applied messages.
    pub durable_end: Option<Location>,
    /// The driver must run each of these streams once its record is durable.
    pub waiting: BTreeMap<QueueId, Location>,
    /// `waiting` has a new record. The driver resets this.
    pub has_new_wait: bool,
}

impl Default for BoundLog {
    fn default() -> Self {
        BoundLog {
            is_enabled: false,
            step_min: 64,
            entries: Vec::new(),
            latest: 0,
            durable: 0,
            wants_sync: false,
            streams: StreamSyncs::default(),
        }
    }
}

impl BoundLog {
    /// The log of the group that has these effects.
    #[inline]
    pub fn of(effects: &mut Effects) -> &mut BoundLog {
        &mut effects.bounds
    }

    /// Adds a record, and returns its number.
    pub(crate) fn add(&mut self, queue: QueueId, notes: &[u8]) -> u64 {
        let mut entry = self
            .entries
            .pop_if(|entry| entry.has_slots(1))
            .unwrap_or_default();
        entry.notes(queue, notes);
        self.entries.push(entry);
        self.latest += 1;
        self.latest
    }
}

impl Machine {
    /// Disables the log, and replaces its entries with a small one that withdraws all bounds of the
    /// group. Before the end of a replay, that entry must be durable before anything is delivered.
    pub fn withdraw_bounds(&mut self, effects: &mut Effects) {
        let log = &mut effects.bounds;
        log.is_enabled = false;
        log.entries.clear();
        if !self.forget_replayed_bounds()
            && self.queues.values().all(|queue| queue.bounds.is_none())
        {
            return;
        }
        let record = log.add(ALL_QUEUES, &[]);
        for bounds in self
            .queues
            .values_mut()
            .filter_map(|queue| queue.bounds.as_mut())
        {
            bounds.withdraw(record);
        }
    }

    /// Returns whether there were any.
    fn forget_replayed_bounds(&mut self) -> bool {
        let all = self.replay_notes.0.values_mut();
        all.filter_map(|notes| notes.bounds.take()).count() > 0
    }

    pub(super) fn replay_withdrawal(&mut self, reader: &EntryReader<'_>) {
        if reader.queue(0) == Some(ALL_QUEUES) {
            self.forget_replayed_bounds();
        }
    }
}
