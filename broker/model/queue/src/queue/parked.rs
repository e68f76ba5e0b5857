//! Messages that are out of the ready list until a time. They stay live at their locations, so the
//! log does not change when a message is parked.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use leveret_bytes::Location;
use rustc_hash::FxHashMap;

use super::delay_queue::Front;
use crate::ready::Hot;
use crate::{Seq, Store};

/// The largest message that stays in memory although it is on disk.
const KEPT_BYTES_MAX: usize = 4096;
/// The approximate memory of a parked message without its content.
const OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
struct Item {
    hot: Hot,
    due_ms: u64,
    memory_bytes: usize,
}

/// A queue's parked messages, by sequence number and by due time.
#[derive(Debug, Default)]
pub(crate) struct Parked {
    items: BTreeMap<Seq, Item>,
    order: BTreeSet<(u64, Seq)>,
    body_bytes: u64,
    memory_bytes: usize,
    /// Restored messages that are still in the ready list, and their retry times. The lowest
    /// sequence number is last.
    pub(super) restored: Vec<(Seq, u64)>,
    /// Retry times may come from a clock that was ahead.
    pub(super) may_be_late: bool,
    /// The steady time at which those messages have waited for the queue's longest delay.
    pub(super) release_late_ms: Option<u64>,
    /// The due time and number from which on the messages have been checked for being late.
    pub(super) checked_from: Option<(u64, Seq)>,
    /// The message that was last seen at the front of each lane of a delay queue.
    pub(super) fronts: FxHashMap<u8, Front>,
}

impl Parked {
    pub fn len(&self) -> u64 {
        self.items.len() as u64
    }

    pub fn body_bytes(&self) -> u64 {
        self.body_bytes
    }

    /// An upper estimate of the memory of the messages.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Parks a message. A small one is copied out of its entry, which saves reading the whole record
    /// again for it.
    pub(super) fn insert(&mut self, mut hot: Hot, due_ms: u64, store: &dyn Store) {
        let is_on_disk = hot.location.is_some();
        hot.message = hot.message.take().and_then(|message| {
            match (message.encoded_len() <= KEPT_BYTES_MAX, is_on_disk) {
                (false, true) => None,
                (true, true) if store.memory_tight() => None,
                (true, _) => message.copied().or(Some(message)),
                (false, false) => Some(message),
            }
        });
        let content = hot.message.as_ref().map_or(0, |it| it.encoded_len());
        let item = Item {
            hot,
            due_ms,
            memory_bytes: OVERHEAD_BYTES + content,
        };
        self.body_bytes += u64::from(item.hot.size);
        self.memory_bytes += item.memory_bytes;
        self.order.insert((due_ms, item.hot.seq));
        self.items.insert(item.hot.seq, item);
    }

    pub fn remove(&mut self, seq: Seq) -> Option<Hot> {
        let item = self.items.remove(&seq)?;
        self.order.remove(&(item.due_ms, seq));
        self.body_bytes -= u64::from(item.hot.size);
        self.memory_bytes -= item.memory_bytes;
        Some(item.hot)
    }

    /// Moves the messages with numbers in `seqs` to `out`.
    pub(super) fn take(&mut self, seqs: Range<Seq>, out: &mut Vec<Hot>) {
        let found: Vec<Seq> = self.items.range(seqs).map(|(seq, _)| *seq).collect();
        out.extend(found.into_iter().filter_map(|seq| self.remove(seq)));
    }

    /// The earliest due time.
    pub(super) fn first_due_ms(&self) -> Option<u64> {
        self.order.first().map(|(due_ms, _)| *due_ms)
    }

    /// The earliest and the latest due time.
    pub fn due_span_ms(&self) -> Option<(u64, u64)> {
        Some((self.order.first()?.0, self.order.last()?.0))
    }

    /// Takes the message that is due first, if that is no later than `until_ms`.
    pub(super) fn pop_due(&mut self, until_ms: u64) -> Option<Hot> {
        let (_, seq) = *self.order.first().filter(|(at, _)| *at <= until_ms)?;
        self.remove(seq)
    }

    /// The due time and number of the last message before `checked_from`.
    pub(super) fn last_unchecked(&self) -> Option<(u64, Seq)> {
        let end = self.checked_from.unwrap_or((u64::MAX, Seq::MAX));
        self.order.range(..end).next_back().copied()
    }

    /// Takes the message that is due last.
    pub(super) fn pop_last(&mut self) -> Option<Hot> {
        let (_, seq) = *self.order.last()?;
        self.remove(seq)
    }

    /// The messages in the order of their sequence numbers.
    pub fn hot(&self) -> impl Iterator<Item = &Hot> {
        self.items.values().map(|item| &item.hot)
    }

    pub(super) fn range(&self, seqs: Range<Seq>) -> impl Iterator<Item = &Hot> {
        self.items.range(seqs).map(|(_, item)| &item.hot)
    }

    pub(super) fn due_ms(&self, seq: Seq) -> Option<u64> {
        self.items.get(&seq).map(|item| item.due_ms)
    }

    pub fn hot_mut(&mut self) -> impl Iterator<Item = &mut Hot> {
        self.items.values_mut().map(|item| &mut item.hot)
    }

    /// The messages in the order of their due times.
    pub(super) fn by_due_time(&self) -> impl Iterator<Item = &Hot> {
        let items = self.order.iter().filter_map(|(_, seq)| self.items.get(seq));
        items.map(|item| &item.hot)
    }

    /// The due times of the journaled messages.
    pub(super) fn due_times(&self) -> impl Iterator<Item = (Seq, u64)> {
        let items = self.items.values();
        let journaled = items.filter(|item| item.hot.location.is_journaled());
        journaled.map(|item| (item.hot.seq, item.due_ms))
    }

    /// Points to where a message is now. Returns `false` if it is not parked.
    pub(super) fn relocate(&mut self, seq: Seq, to: Location) -> bool {
        let found = self.items.get_mut(&seq);
        found.map(|item| item.hot.moved(to)).is_some()
    }
}
