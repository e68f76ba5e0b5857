//! Describes the keys of a queue for operators.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use rustc_hash::FxHashMap;

use super::keys::{KEY_BYTES_MAX, Key, KeyId, Status};
use crate::ConsumerSlot;
use crate::queue::Queue;

/// The most consumers that a [`KeyView`] names.
const HOLDERS_MAX: usize = 8;

/// The totals of a queue's keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySummary {
    /// The keys that have messages, or have used their rate recently.
    pub keys: u64,
    /// The keys whose ready messages wait for a settle.
    pub blocked_keys: u64,
    /// The ready messages whose keys the queue has not read yet.
    pub unindexed: u64,
    /// Indexing waits for memory.
    pub is_index_full: bool,
}

/// The state of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyView {
    /// Its first 255 bytes. It is empty for the messages without a key.
    pub key: Vec<u8>,
    /// Its ready messages.
    pub ready: u64,
    /// The messages that count towards its concurrency.
    pub unsettled: u32,
    /// Its ready messages wait for a settle.
    pub is_blocked: bool,
    /// Its ready messages wait for its rate.
    pub is_rate_limited: bool,
    /// How long it has been worked on without a settle. A requeue does not end that time.
    pub held_for_ms: Option<u64>,
    /// The requeues since its last settle.
    pub requeues: u32,
    /// Its messages that wait for a retry.
    pub retrying: u32,
    /// The slots and handles of up to eight consumers that have its messages.
    pub holders: Vec<(ConsumerSlot, u64)>,
}

/// The keys of a queue that an operator looks for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// The totals.
    pub summary: KeySummary,
    /// The keys with the most messages, in descending order.
    pub largest: Vec<KeyView>,
    /// The keys whose messages wait behind an unsettled or requeued one, the longest first.
    pub blocked: Vec<KeyView>,
}

/// The ids of the `max` lowest items, in ascending order.
fn lowest<T: Ord>(items: impl Iterator<Item = (T, KeyId)>, max: usize) -> Vec<KeyId> {
    let mut kept = BinaryHeap::new();
    for item in items {
        if kept.len() < max {
            kept.push(item);
        } else if let Some(mut highest) = kept.peek_mut().filter(|it| item < **it) {
            *highest = item;
        }
    }
    kept.into_sorted_vec().into_iter().map(|it| it.1).collect()
}

fn view(key: &Key, now_ms: u64) -> KeyView {
    KeyView {
        key: key.name.iter().copied().take(KEY_BYTES_MAX).collect(),
        ready: key.ready.into(),
        unsettled: key.unsettled,
        is_blocked: key.status == Status::Blocked,
        is_rate_limited: key.status == Status::Throttled,
        held_for_ms: (key.held_since_ms > 0).then(|| now_ms.saturating_sub(key.held_since_ms)),
        requeues: key.requeues,
        ..KeyView::default()
    }
}

impl Queue {
    pub fn key_summary(&self) -> Option<KeySummary> {
        let index = self.ready.key_index()?;
        Some(KeySummary {
            keys: index.keys.len() as u64,
            blocked_keys: index.blocked_keys,
            unindexed: self.ready.messages().saturating_sub(index.ready),
            is_index_full: index.is_full && !index.is_complete(),
        })
    }

    pub fn key_report(&self, max: usize, now_ms: u64) -> Option<KeyReport> {
        let index = self.ready.key_index()?;
        let keys = &index.keys;
        let largest = lowest(
            keys.iter()
                .map(|(id, it)| (Reverse(it.ready + it.unsettled), id)),
            max,
        );
        let is_blocked = |it: &Key| it.status == Status::Blocked || it.requeues > 0 && it.ready > 1;
        let blocked = keys.iter().filter(|(_, it)| is_blocked(it));
        let blocked = lowest(blocked.map(|(id, it)| (it.held_since_ms, id)), max);
        let ids = largest.iter().chain(&blocked);
        let mut views: FxHashMap<_, _> = ids.map(|id| (*id, view(&keys[*id], now_ms))).collect();
        for (at, consumer) in self.consumers.iter() {
            let slot = ConsumerSlot {
                index: at,
                generation: consumer.generation,
            };
            let holder = (slot, consumer.spec.handle);
            for id in consumer.held().filter_map(|hot| index.key_of(hot.seq)) {
                if let Some(KeyView { holders, .. }) = views.get_mut(&id)
                    && holders.len() < HOLDERS_MAX
                    && holders.last() != Some(&holder)
                {
                    holders.push(holder);
                }
            }
        }
        let parked = self.parked.iter().flat_map(|it| it.hot());
        for id in parked.filter_map(|hot| index.key_of(hot.seq)) {
            views.entry(id).and_modify(|view| view.retrying += 1);
        }
        let list = |ids: &[KeyId]| ids.iter().filter_map(|id| views.get(id)).cloned().collect();
        Some(KeyReport {
            summary: self.key_summary()?,
            largest: list(&largest),
            blocked: list(&blocked),
        })
    }
}
