//! One queue's keys at its leader, with a hash index. They include the keys of messages that are
//! admitted and not committed yet.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use leveret_bytes::QueueId;
use rustc_hash::FxHashSet;

use super::log::{KeyLog, Seen};
use super::table::KeyTable;
use super::{DUPLICATES, EVICTED, Key, KeyStats, Scope, SeenKeys};
use crate::entry::keys::KeyRecord;
use crate::memory::{Area, Charge};
use crate::tenant::{Budget, TenantCharge};
use crate::{Seq, Store};

/// The size to which a set may grow although the node's keys use all the memory that they may.
const KEYS_WHEN_FULL: u32 = 256;

/// One set of keys.
#[derive(Debug)]
struct KeySet {
    log: KeyLog,
    table: KeyTable,
    /// The sequence number from which `table` may lack keys. A new leader fills it in slices.
    unindexed: Option<Seq>,
    charge: Charge,
    duplicates: u64,
    evicted: u64,
}

impl KeySet {
    fn new(log: KeyLog) -> KeySet {
        KeySet {
            unindexed: (!log.is_empty()).then_some(0),
            log,
            table: KeyTable::default(),
            charge: Charge::new(Area::Deduplication, 0),
            duplicates: 0,
            evicted: 0,
        }
    }

    /// See [`QueueKeys::index`].
    fn index(&mut self, wanted: &FxHashSet<Key>, budget: &mut usize) {
        let Some(first) = self.unindexed else { return };
        let mut keys = self.log.iter_from(first).peekable();
        for seen in keys.by_ref().take(*budget) {
            self.table.add(seen.key, seen.seq);
            *budget -= 1;
        }
        self.unindexed = keys.peek().map(|seen| seen.seq);
        let rest = (!wanted.is_empty()).then_some(keys).into_iter().flatten();
        let found = rest.filter(|seen| wanted.contains(&seen.key));
        found.for_each(|seen| self.table.add(seen.key, seen.seq));
        self.recharge();
    }

    fn recharge(&mut self) {
        if self.log.is_empty() {
            (self.table, self.unindexed) = (KeyTable::default(), None);
        }
        self.charge.set(self.table.memory_bytes());
    }

    /// A transient message is no original of one whose confirm promises that it is on disk.
    fn original(
        &self,
        check: &KeyRecord,
        is_queue_durable: bool,
        clock: &crate::QueueClock,
        now_ms: u64,
    ) -> Option<Seq> {
        // A duplicate of a queued message is refused, and so gets no confirm.
        let is_journaled = is_queue_durable && !check.is_transient && check.scope != Scope::QUEUED;
        let seen = self.log.get(self.table.get(check.key)?)?;
        if clock.to_steady(seen.expires_ms()) <= now_ms || is_journaled && seen.is_transient() {
            return None;
        }
        Some(seen.seq)
    }

    /// Adds a key, as a replica does for an Insert record with this capacity.
    fn insert(&mut self, seen: Seen, capacity: u32, now_ms: u64) {
        self.table.add(seen.key, seen.seq);
        self.log.push(seen);
        let mut evicted = 0;
        self.log.evict(capacity, |old| {
            evicted += u64::from(self.table.remove(old) && old.expires_ms() > now_ms);
        });
        if evicted > 0 {
            self.evicted += evicted;
            EVICTED.fetch_add(evicted, Ordering::Relaxed);
        }
        self.recharge();
    }

    fn remove(&mut self, seqs: Range<Seq>) {
        self.log.remove(seqs, |old| {
            self.table.remove(old);
        });
        self.recharge();
    }
}

/// The sets of one queue.
#[derive(Debug, Default)]
pub(crate) struct QueueKeys {
    sets: BTreeMap<Scope, KeySet>,
    tenant_charge: Option<TenantCharge>,
}

impl QueueKeys {
    /// Starts from a queue's replicated keys.
    pub fn adopt(queue: QueueId, seen: &SeenKeys) -> QueueKeys {
        let set = |(scope, log): (Scope, &KeyLog)| (scope, KeySet::new(log.clone()));
        QueueKeys {
            sets: seen.of(queue).map(set).collect(),
            tenant_charge: None,
        }
    }

    /// Counts the keys against the queue's virtual host. Each sweep updates the count.
    pub fn charge_tenant(&mut self, queue: QueueId, store: &dyn Store) {
        if self.tenant_charge.is_none() {
            let charge = |tenant| TenantCharge::new(tenant, Budget::Deduplication, 0);
            self.tenant_charge = store.tenant(queue).map(charge);
        }
        self.recharge();
    }

    fn recharge(&mut self) {
        if let Some(charge) = &mut self.tenant_charge {
            let bytes = |set: &KeySet| set.table.memory_bytes() + set.log.len() * size_of::<Seen>();
            charge.set(self.sets.values().map(bytes).sum::<usize>() as u64);
        }
    }

    /// Whether the sets may grow although the node's keys have reached `limit`. Shares do not count
    /// the keys of followers, so this also checks the node's total.
    pub fn is_within_share(&self, limit: u64) -> bool {
        let tenant = self.tenant_charge.as_ref().map(|charge| &charge.tenant);
        tenant.is_some_and(|own| own.is_within_share(Budget::Deduplication, limit))
            && (Area::Deduplication.bytes() as u64) < limit.saturating_add(limit / 2)
    }

    /// Adds these keys to `seen`, without copying them.
    pub fn share(&self, queue: QueueId, seen: &mut SeenKeys) {
        for (scope, set) in &self.sets {
            seen.set(queue, *scope, set.log.clone());
        }
    }

    /// Whether every key is in the index.
    pub fn is_indexed(&self) -> bool {
        self.sets.values().all(|set| set.unindexed.is_none())
    }

    /// Adds up to `budget` of the missing keys to the index, and then those that are `wanted`.
    /// Searching a key is far cheaper than indexing it.
    pub fn index(&mut self, wanted: &FxHashSet<Key>, budget: &mut usize) {
        for set in self.sets.values_mut() {
            set.index(wanted, budget);
        }
    }

    /// Returns the message of which the checked one is a duplicate, and counts the duplicate. Unless
    /// every key is indexed, the checked key must have been passed to [`QueueKeys::index`].
    pub fn find_original(
        &mut self,
        check: &KeyRecord,
        is_queue_durable: bool,
        clock: &crate::QueueClock,
        now_ms: u64,
    ) -> Option<Seq> {
        let set = self.sets.get_mut(&check.scope)?;
        if check.scope.has_floor() {
            let mut latest = set.log.iter();
            return latest
                .find(|seen| check.key.is_below(seen.key))
                .map(|seen| seen.seq);
        }
        let original = set.original(check, is_queue_durable, clock, now_ms)?;
        set.duplicates += 1;
        DUPLICATES.fetch_add(1, Ordering::Relaxed);
        Some(original)
    }

    /// Whether [`QueueKeys::find_original`] would find a key that is no receipt.
    pub fn has(
        &self,
        check: &KeyRecord,
        is_queue_durable: bool,
        clock: &crate::QueueClock,
        now_ms: u64,
    ) -> bool {
        let set = self.sets.get(&check.scope);
        set.is_some_and(|set| (set.original(check, is_queue_durable, clock, now_ms)).is_some())
    }

    /// Adds the key of an Insert record. If `is_full`, the set does not grow: this lowers the
    /// record's capacity, so that the replicas evict the same keys.
    pub fn insert(&mut self, record: &mut KeyRecord, is_full: bool, now_ms: u64) {
        let set = self.sets.entry(record.scope);
        let set = set.or_insert_with(|| KeySet::new(KeyLog::default()));
        record.capacity = record.capacity.max(1);
        if record.scope.has_receipts() {
            // A receipt is no longer needed when it is evicted, so it counts as expired.
            return set.insert(Seen::of(record), record.capacity, u64::MAX);
        }
        if is_full {
            let held = u32::try_from(set.log.len()).unwrap_or(u32::MAX);
            record.capacity = record.capacity.min(held.max(KEYS_WHEN_FULL));
        }
        set.insert(Seen::of(record), record.capacity, now_ms);
    }

    /// Releases the keys in [`Scope::QUEUED`] of messages that have left the queue.
    #[cold]
    pub fn release(&mut self, left: impl IntoIterator<Item = Range<Seq>>) {
        if let Some(set) = self.sets.get_mut(&Scope::QUEUED) {
            left.into_iter().for_each(|seqs| set.remove(seqs));
        }
    }

    /// Like [`QueueKeys::release`], for a purge. Indexing the few remaining keys again is faster
    /// than removing the others from the index.
    #[cold]
    pub fn release_purged(&mut self, left: impl IntoIterator<Item = Range<Seq>>) {
        if let Some(set) = self.sets.get_mut(&Scope::QUEUED) {
            (set.table, set.unindexed) = (KeyTable::default(), Some(0));
            set.recharge();
        }
        self.release(left);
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
        self.sets.retain(|scope, set| {
            let is_deleted = scope.owner().is_some_and(is_deleted);
            let is_due = |seen: &&Seen| is_deleted || seen.expires_ms() <= now_ms;
            let due = set.log.iter().take_while(is_due).take(*budget);
            if let Some((at, last)) = due.map(|seen| seen.seq).enumerate().last() {
                let end = last.saturating_add(1);
                *budget -= at + 1;
                set.remove(0..end);
                trimmed(*scope, end);
            }
            !((is_deleted || scope.has_receipts()) && set.log.is_empty())
        });
        self.recharge();
    }

    pub fn stats(&self, queue: QueueId) -> impl Iterator<Item = KeyStats> {
        let sets = self.sets.iter().filter(|(scope, _)| !scope.has_receipts());
        sets.map(move |(scope, set)| KeyStats {
            queue,
            scope: *scope,
            keys: set.log.len() as u64,
            duplicates: set.duplicates,
            evicted: set.evicted,
        })
    }
}
