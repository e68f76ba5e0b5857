//! One queue's keys at its leader, with a hash index. They include the keys of messages that are
//! admitted and not committed yet.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use rustc_hash::FxHashMap;

use super::log::{KeyLog, Seen};
use super::{DUPLICATES, EVICTED, Key, KeyStats, Scope, SeenKeys};
use crate::entry::keys::KeyRecord;
use crate::memory::{Area, Charge};
use crate::{QueueId, Seq};

/// The size to which a set may grow although the node's keys use all the memory that they may.
const KEYS_WHEN_FULL: u32 = 256;

/// The newest message of each key.
type Index = FxHashMap<Key, Seq>;

/// One set of keys.
#[derive(Debug)]
struct KeySet {
    log: KeyLog,
    /// Built at the first lookup, so that a new leader pays only for the sets that are in use.
    index: Option<Index>,
    charge: Charge,
    duplicates: u64,
    evicted: u64,
}

/// Removes a key from the index, unless a later message has it too. Returns whether it did.
fn unindex(index: &mut Option<Index>, seen: &Seen) -> bool {
    let index = index.as_mut();
    let index = index.filter(|index| index.get(&seen.key) == Some(&seen.seq));
    index.is_some_and(|index| index.remove(&seen.key).is_some())
}

impl KeySet {
    fn new(log: KeyLog) -> KeySet {
        KeySet {
            log,
            index: None,
            charge: Charge::new(Area::Deduplication, 0),
            duplicates: 0,
            evicted: 0,
        }
    }

    fn index(&mut self) -> &mut Index {
        self.index.get_or_insert_with(|| {
            let mut index = Index::with_capacity_and_hasher(self.log.len(), Default::default());
            index.extend(self.log.iter().map(|seen| (seen.key, seen.seq)));
            index
        })
    }

    fn recharge(&mut self) {
        if self.log.is_empty() {
            self.index = None;
            self.charge.set(0);
        } else if let Some(index) = &mut self.index {
            if index.len() * 8 + 64 < index.capacity() {
                index.shrink_to(index.len() * 2);
            }
            // A table is at most 7/8 full, and has one control byte for each bucket.
            let buckets = index.capacity() * 8 / 7;
            self.charge.set(buckets * (size_of::<(Key, Seq)>() + 1));
        }
    }

    fn find_original(&mut self, key: Key, now_ms: u64) -> Option<Seq> {
        let seq = self.index().get(&key).copied();
        self.recharge();
        let seen = self.log.get(seq?)?;
        if seen.expires_ms() <= now_ms {
            return None;
        }
        self.duplicates += 1;
        DUPLICATES.fetch_add(1, Ordering::Relaxed);
        Some(seen.seq)
    }

    /// Adds a key, as a replica does for an Insert record with this capacity.
    fn insert(&mut self, seen: Seen, capacity: u32, now_ms: u64) {
        self.index().insert(seen.key, seen.seq);
        self.log.push(seen);
        let mut evicted = 0;
        self.log.evict(capacity, |old| {
            evicted += u64::from(unindex(&mut self.index, old) && old.expires_ms() > now_ms);
        });
        if evicted > 0 {
            self.evicted += evicted;
            EVICTED.fetch_add(evicted, Ordering::Relaxed);
        }
        self.recharge();
    }

    fn remove(&mut self, seqs: Range<Seq>) {
        self.log.remove(seqs, |old| {
            unindex(&mut self.index, old);
        });
        self.recharge();
    }
}

/// The sets of one queue.
#[derive(Debug, Default)]
pub(crate) struct QueueKeys(BTreeMap<Scope, KeySet>);

impl QueueKeys {
    /// Starts from a queue's replicated keys.
    pub fn adopt(queue: QueueId, seen: &SeenKeys) -> QueueKeys {
        let set = |(scope, log): (Scope, &KeyLog)| (scope, KeySet::new(log.clone()));
        QueueKeys(seen.of(queue).map(set).collect())
    }

    /// Adds these keys to `seen`, without copying them.
    pub fn share(&self, queue: QueueId, seen: &mut SeenKeys) {
        for (scope, set) in &self.0 {
            seen.set(queue, *scope, set.log.clone());
        }
    }

    /// Returns the message of which the checked one is a duplicate, and counts the duplicate.
    pub fn find_original(&mut self, check: &KeyRecord, now_ms: u64) -> Option<Seq> {
        let set = self.0.get_mut(&check.scope)?;
        set.find_original(check.key, now_ms)
    }

    /// Adds the key of an Insert record. If `is_full`, the set does not grow: this lowers the
    /// record's capacity, so that the replicas evict the same keys.
    pub fn insert(&mut self, record: &mut KeyRecord, is_full: bool, now_ms: u64) {
        let set = self.0.entry(record.scope);
        let set = set.or_insert_with(|| KeySet::new(KeyLog::default()));
        record.capacity = record.capacity.max(1);
        if is_full {
            let held = u32::try_from(set.log.len()).unwrap_or(u32::MAX);
            record.capacity = record.capacity.min(held.max(KEYS_WHEN_FULL));
        }
        set.insert(Seen::of(record), record.capacity, now_ms);
    }

    /// Releases the keys in [`Scope::QUEUED`] of messages that have left the queue.
    #[cold]
    pub fn release(&mut self, left: impl IntoIterator<Item = Range<Seq>>) {
        if let Some(set) = self.0.get_mut(&Scope::QUEUED) {
            left.into_iter().for_each(|seqs| set.remove(seqs));
        }
    }

    /// Releases the key of one message, like [`QueueKeys::release`].
    #[cold]
    pub fn release_one(&mut self, seq: Seq) {
        self.release(std::iter::once(seq..seq.saturating_add(1)));
    }

    /// Removes up to `budget` of the oldest keys that have expired, or whose exchange is deleted.
    /// `trimmed` gets each changed set, and the sequence number below which its keys are gone.
    pub fn sweep(
        &mut self,
        is_deleted: &dyn Fn(u64) -> bool,
        now_ms: u64,
        budget: &mut usize,
        mut trimmed: impl FnMut(Scope, Seq),
    ) {
        self.0.retain(|scope, set| {
            let is_deleted = scope.exchange().is_some_and(is_deleted);
            let is_due = |seen: &&Seen| is_deleted || seen.expires_ms() <= now_ms;
            let due = set.log.iter().take_while(is_due).take(*budget);
            if let Some((at, last)) = due.map(|seen| seen.seq).enumerate().last() {
                let end = last.saturating_add(1);
                *budget -= at + 1;
                set.remove(0..end);
                trimmed(*scope, end);
            }
            !(is_deleted && set.log.is_empty())
        });
    }

    pub fn stats(&self, queue: QueueId) -> impl Iterator<Item = KeyStats> {
        self.0.iter().map(move |(scope, set)| KeyStats {
            queue,
            scope: *scope,
            keys: set.log.len() as u64,
            duplicates: set.duplicates,
            evicted: set.evicted,
        })
    }
}
