//! A map from sequence numbers to what the key index knows about each message.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;

use rustc_hash::FxHashMap;

use super::keys::KeyId;
use crate::Seq;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Ready, and linked into its lane.
    Linked,
    /// Ready, and older than the end of its lane when it became ready.
    Unlinked,
    /// Unacked, waiting for a retry, or reserved by a job.
    Out,
    /// Settled, but it holds its key until that is committed.
    Settling,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    /// The neighbours of a linked message, or 0.
    pub previous: Seq,
    pub next: Seq,
    pub key: KeyId,
    /// Its level in the ready list.
    pub level: u8,
    /// Its priority among the messages. Several levels may have the same.
    pub priority: u8,
    pub state: State,
}

/// The slots of up to 64 consecutive numbers. An absent number costs one bit.
#[derive(Debug, Default)]
struct Chunk {
    present: u64,
    slots: VecDeque<Slot>,
}

fn bit(seq: Seq) -> u64 {
    1 << (seq % 64)
}

impl Chunk {
    fn rank(&self, seq: Seq) -> usize {
        (self.present & (bit(seq) - 1)).count_ones() as usize
    }

    fn position(&self, seq: Seq) -> Option<usize> {
        (self.present & bit(seq) != 0).then(|| self.rank(seq))
    }
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    chunks: FxHashMap<u64, Chunk>,
    /// The sum of the chunks' capacities.
    capacity: usize,
}

impl Slots {
    pub fn get(&self, seq: Seq) -> Option<&Slot> {
        let chunk = self.chunks.get(&(seq / 64))?;
        chunk.slots.get(chunk.position(seq)?)
    }

    pub fn get_mut(&mut self, seq: Seq) -> Option<&mut Slot> {
        let chunk = self.chunks.get_mut(&(seq / 64))?;
        chunk.slots.get_mut(chunk.position(seq)?)
    }

    /// Adds or replaces a slot.
    pub fn set(&mut self, seq: Seq, slot: Slot) {
        let chunk = self.chunks.entry(seq / 64).or_default();
        if let Some(at) = chunk.position(seq) {
            chunk.slots[at] = slot;
            return;
        }
        self.capacity -= chunk.slots.capacity();
        match chunk.present < bit(seq) {
            true => chunk.slots.push_back(slot),
            false => chunk.slots.insert(chunk.rank(seq), slot),
        }
        chunk.present |= bit(seq);
        self.capacity += chunk.slots.capacity();
    }

    pub fn remove(&mut self, seq: Seq) {
        // A chunk shrinks when this many quarters are left. Only a backlog is worth the copies.
        let quarters = if self.chunks.len() > 1024 { 3 } else { 1 };
        let Entry::Occupied(mut entry) = self.chunks.entry(seq / 64) else {
            return;
        };
        let chunk = entry.get_mut();
        match chunk.position(seq) {
            Some(0) => chunk.slots.pop_front(),
            Some(at) => chunk.slots.remove(at),
            None => return,
        };
        chunk.present &= !bit(seq);
        self.capacity -= chunk.slots.capacity();
        if chunk.present != 0 {
            if chunk.slots.len() * 4 <= chunk.slots.capacity() * quarters {
                chunk.slots.shrink_to_fit();
            }
            self.capacity += chunk.slots.capacity();
            return;
        }
        entry.remove();
        if self.chunks.capacity() > 8 * self.chunks.len().max(16) {
            self.chunks.shrink_to(2 * self.chunks.len());
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.chunks.values().flat_map(|chunk| &chunk.slots)
    }

    pub fn memory_bytes(&self) -> usize {
        self.capacity * size_of::<Slot>() + self.chunks.capacity() * size_of::<(u64, Chunk)>()
    }
}
