//! The order of the ready messages within each key.
//!
//! A *lane* is the doubly linked list of one key and one priority. A message joins it only at
//! either end, so that no list is ever searched. Other requeued messages wait in a sorted set.

use std::collections::{BTreeMap, BTreeSet};

use super::keys::{Key, KeyId};
use super::slots::{Slot, Slots, State};
use crate::Seq;

/// The ends of a lane. Both are 0 if it is empty.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lane {
    pub first: Seq,
    last: Seq,
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    pub slots: Slots,
    /// The lanes above priority 0 that have messages.
    upper: BTreeMap<(KeyId, u8), Lane>,
    unlinked: BTreeSet<(KeyId, u8, Seq)>,
}

impl Lanes {
    /// Stores the slot of a message of `key` as ready.
    pub fn insert(&mut self, key: &mut Key, seq: Seq, mut slot: Slot) {
        let lane = match slot.priority {
            0 => &mut key.lane,
            priority => self.upper.entry((slot.key, priority)).or_default(),
        };
        (slot.state, slot.previous, slot.next) = (State::Linked, 0, 0);
        if seq > lane.last {
            slot.previous = lane.last;
        } else if seq < lane.first {
            slot.next = lane.first;
        } else {
            slot.state = State::Unlinked;
            self.unlinked.insert((slot.key, slot.priority, seq));
        }
        if slot.state == State::Linked {
            relink(&mut self.slots, lane, &slot, seq, seq);
        }
        self.slots.insert(seq, slot);
    }

    /// Takes a ready message out of the order. The caller replaces or removes its slot.
    #[inline(always)]
    pub fn remove(&mut self, key: &mut Key, seq: Seq, slot: &Slot) {
        let place = (slot.key, slot.priority);
        if slot.state == State::Unlinked {
            self.unlinked.remove(&(slot.key, slot.priority, seq));
        } else if slot.priority == 0 {
            unlink(&mut self.slots, &mut key.lane, seq, slot);
        } else if let Some(lane) = self.upper.get_mut(&place) {
            unlink(&mut self.slots, lane, seq, slot);
            if lane.first == 0 {
                self.upper.remove(&place);
            }
        }
    }

    /// The priority and the number of a key's next message.
    #[inline]
    pub fn next(&self, id: KeyId, key: &Key) -> Option<(u8, Seq)> {
        if self.upper.is_empty() && self.unlinked.is_empty() {
            (key.lane.first != 0).then_some((0, key.lane.first))
        } else {
            self.search(id, key)
        }
    }

    fn search(&self, id: KeyId, key: &Key) -> Option<(u8, Seq)> {
        let unlinked = |low, high| self.unlinked.range((id, low, 0)..=(id, high, Seq::MAX));
        let oldest = |priority| {
            let lane = match priority {
                0 => Some(&key.lane),
                _ => self.upper.get(&(id, priority)),
            };
            let linked = lane.map(|it| it.first).filter(|seq| *seq != 0);
            let other = unlinked(priority, priority).next().map(|it| it.2);
            Some((priority, linked.into_iter().chain(other).min()?))
        };
        key.requeued_priority.and_then(oldest).or_else(|| {
            let linked = self.upper.range((id, 0)..=(id, u8::MAX)).next_back();
            let other = unlinked(0, u8::MAX).next_back().map(|it| it.1);
            oldest(linked.map(|((_, it), _)| *it).max(other).unwrap_or(0))
        })
    }

    pub fn memory_bytes(&self) -> usize {
        self.slots.memory_bytes() + 48 * self.upper.len() + 32 * self.unlinked.len()
    }
}

/// Takes a message out of its lane. The first one leaves without a visit to its successor's slot,
/// which is rarely in the processor's cache.
#[inline]
fn unlink(slots: &mut Slots, lane: &mut Lane, seq: Seq, slot: &Slot) {
    if lane.first != seq {
        return relink(slots, lane, slot, slot.next, slot.previous);
    }
    lane.first = slot.next;
    if slot.next == 0 {
        lane.last = 0;
    }
}

/// Points the slot's predecessor to `next`, and its successor to `previous`.
fn relink(slots: &mut Slots, lane: &mut Lane, slot: &Slot, next: Seq, previous: Seq) {
    if slot.previous == 0 {
        lane.first = next;
    } else if let Some(before) = slots.get_mut(slot.previous) {
        before.next = next;
    }
    if slot.next == 0 {
        lane.last = previous;
    } else if let Some(after) = slots.get_mut(slot.next) {
        after.previous = previous;
    }
}
