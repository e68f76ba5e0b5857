//! A set's keys in the order of their messages.
//!
//! The keys lie in copy-on-write chunks, so the copy for a checkpoint or a new leader costs one
//! pointer for every 256 keys.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::Key;
use crate::Seq;
use crate::entry::keys::KeyRecord;
use crate::memory::{Area, Charge};

const CHUNK_KEYS: usize = 256;
/// The most keys that one insert evicts. A set approaches a lowered capacity at this rate.
const EVICTED_MAX: usize = 256;
/// The expiry of a key without a time limit.
const NEVER: u64 = u64::MAX >> 1;

/// The key of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub seq: Seq,
    pub key: Key,
    /// The expiry in milliseconds. The top bit marks the key of a message that is not journaled.
    expiry: u64,
}

impl Seen {
    pub fn new(seq: Seq, key: Key, expires_ms: u64, is_transient: bool) -> Seen {
        let expiry = expires_ms.min(NEVER) | (u64::from(is_transient) << 63);
        Seen { seq, key, expiry }
    }

    /// The key that an Insert record adds.
    pub fn of(record: &KeyRecord) -> Seen {
        let (seq, expires_ms) = (record.number, record.time_ms);
        Seen::new(seq, record.key, expires_ms, record.is_transient)
    }

    pub fn expires_ms(&self) -> u64 {
        self.expiry & NEVER
    }

    /// Whether a restart loses the message. The key must then be lost too.
    pub fn is_transient(&self) -> bool {
        self.expiry > NEVER
    }

    /// The key as checkpoints and digests have it.
    pub fn words(&self) -> [u64; 4] {
        [self.seq, self.expires_ms(), self.key.0[0], self.key.0[1]]
    }
}

/// Neighbouring keys; never empty.
#[derive(Clone, Debug)]
struct Chunk {
    keys: VecDeque<Seen>,
    charge: Charge,
}

impl Chunk {
    fn recharge(&mut self) {
        if self.keys.len() * 4 < self.keys.capacity() {
            self.keys.shrink_to(self.keys.len() * 2);
        }
        let bytes = size_of::<Chunk>() + self.keys.capacity() * size_of::<Seen>();
        self.charge.set(bytes);
    }

    /// The position of the first key at or after `seq`.
    fn position(&self, seq: Seq) -> usize {
        self.keys.partition_point(|seen| seen.seq < seq)
    }
}

/// Keys, ascending by sequence number.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyLog {
    chunks: VecDeque<Arc<Chunk>>,
    len: usize,
}

impl KeyLog {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = &Seen> {
        self.chunks.iter().flat_map(|chunk| &chunk.keys)
    }

    /// The keys of the messages from `first` on.
    pub fn iter_from(&self, first: Seq) -> impl Iterator<Item = &Seen> {
        let chunks = self.chunks.range(self.position(first)..);
        chunks.flat_map(move |chunk| chunk.keys.range(chunk.position(first)..))
    }

    /// The position of the first chunk with a key at or after `seq`.
    fn position(&self, seq: Seq) -> usize {
        let is_before = |chunk: &Arc<Chunk>| chunk.keys.back().is_some_and(|last| last.seq < seq);
        self.chunks.partition_point(is_before)
    }

    /// The key of a message.
    pub fn get(&self, seq: Seq) -> Option<&Seen> {
        let chunk = self.chunks.get(self.position(seq))?;
        let found = chunk.keys.get(chunk.position(seq));
        found.filter(|seen| seen.seq == seq)
    }

    /// Appends a key. Returns `false`, and adds nothing, unless its message follows the last one.
    pub fn push(&mut self, seen: Seen) -> bool {
        let last = self.chunks.back().map(|chunk| &chunk.keys);
        if last.is_some_and(|keys| keys.back().is_some_and(|last| last.seq >= seen.seq)) {
            return false;
        }
        if last.is_none_or(|keys| keys.len() >= CHUNK_KEYS) {
            self.chunks.push_back(Arc::new(Chunk {
                keys: VecDeque::new(),
                charge: Charge::new(Area::Deduplication, 0),
            }));
        }
        if let Some(chunk) = self.chunks.back_mut().map(Arc::make_mut) {
            chunk.keys.push_back(seen);
            chunk.recharge();
            self.len += 1;
        }
        true
    }

    /// Removes the oldest keys beyond `capacity`, and passes each to `removed`.
    pub fn evict(&mut self, capacity: u32, removed: impl FnMut(&Seen)) {
        let excess = self.len.saturating_sub(capacity as usize).min(EVICTED_MAX);
        let last = self.iter().take(excess).last().map(|seen| seen.seq);
        if let Some(last) = last {
            self.remove(0..last.saturating_add(1), removed);
        }
    }

    /// Removes the keys of the messages in `seqs`, and passes each to `removed`.
    pub fn remove(&mut self, seqs: Range<Seq>, mut removed: impl FnMut(&Seen)) {
        let mut at = self.position(seqs.start);
        while let Some(chunk) = self.chunks.get_mut(at) {
            let found = chunk.position(seqs.start)..chunk.position(seqs.end);
            if found.is_empty() {
                return;
            }
            self.len -= found.len();
            chunk.keys.range(found.clone()).for_each(&mut removed);
            if found.len() == chunk.keys.len() {
                self.chunks.remove(at);
            } else {
                let chunk = Arc::make_mut(chunk);
                chunk.keys.drain(found);
                chunk.recharge();
                at += 1;
            }
        }
    }
}

impl FromIterator<Seen> for KeyLog {
    fn from_iter<I: IntoIterator<Item = Seen>>(keys: I) -> KeyLog {
        let mut log = KeyLog::default();
        for seen in keys {
            log.push(seen);
        }
        log
    }
}
