//! The queue machine's part in deduplication: finding duplicates at admission, and removing keys
//! that have expired.

use leveret_bytes::QueueId;
use rustc_hash::FxHashSet;

use super::{Effects, Lead, Machine};
use crate::account::Reason;
use crate::dedup::{KeyStats, QueueKeys, Scope, SeenKeys};
use crate::entry::keys::{KeyAction, KeyRecord, NO_MESSAGE};
use crate::entry::{EntryBuilder, Verdict};
use crate::history::is_observed;
use crate::queue::Queue;
use crate::{HandOn, QueueClock, Seq, Store};

/// The most keys that one call of [`Machine::sweep_keys`] removes or indexes.
const SWEPT_MAX: usize = 8192;
/// The most keys that the admission of one entry indexes, besides its own.
const INDEXED_MAX: usize = 16_384;

/// The inputs to the admission of one entry, and the records that replace its checks.
struct Admission<'a> {
    store: &'a dyn Store,
    now_ms: u64,
    clock: QueueClock,
    is_mirrored: bool,
    is_restore: bool,
    /// The node's keys use all the memory that they may.
    is_full: bool,
    records: Vec<KeyRecord>,
}

impl Admission<'_> {
    /// The verdict on a duplicate, or `None` if the queue has seen none of the message's keys.
    /// `checks` ascend by scope, so a message is refused only if no other scope confirms it.
    fn find_duplicate(&mut self, queue: &mut Queue, checks: &[KeyRecord]) -> Option<Verdict> {
        let keys = queue.keys.as_mut()?;
        let is_restore = self.is_restore;
        let mut checks = checks
            .iter()
            .filter(|check| !is_restore || check.scope.has_receipts());
        checks.find_map(|check| {
            let original =
                keys.find_original(check, queue.settings.durable, &self.clock, self.now_ms)?;
            if check.scope == Scope::QUEUED {
                return Some(Verdict::Refuse);
            }
            // An original in the same entry commits with its duplicate.
            if self.is_mirrored && original < queue.next_seq {
                self.records.push(KeyRecord {
                    action: KeyAction::Duplicate,
                    number: original,
                    ..*check
                });
            }
            Some(Verdict::Duplicate)
        })
    }

    /// Adds a key of a backup under a sequence number of its own, unless the queue has it.
    fn insert_without_message(&mut self, queue: &mut Queue, check: &KeyRecord) {
        let keys = queue.keys.as_mut();
        let known =
            keys.and_then(|keys| keys.find_original(check, false, &self.clock, self.now_ms));
        if known.is_none() && queue.stream.is_none() {
            let seq = queue.next_seq;
            queue.next_seq += 1;
            self.insert(queue, &[*check], seq);
        }
    }

    /// Adds the keys of a message that the queue takes as `seq`.
    fn insert(&mut self, queue: &mut Queue, checks: &[KeyRecord], seq: Seq) {
        let is_kept = self.is_mirrored || queue.stream.is_some();
        let now_ms = self.clock.to_queue(self.now_ms);
        for check in checks {
            let mut record = KeyRecord {
                action: KeyAction::Insert,
                is_transient: !is_kept && (check.is_transient || !queue.settings.durable),
                number: seq,
                time_ms: now_ms.saturating_add(check.time_ms),
                ..*check
            };
            let keys = queue.keys.get_or_insert_with(|| {
                let mut keys = Box::<QueueKeys>::default();
                keys.charge_tenant(queue.id, self.store);
                keys
            });
            let is_full = self.is_full && !keys.is_within_share(self.store.deduplication_limit());
            keys.insert(&mut record, is_full, now_ms);
            self.records.push(record);
        }
    }
}

impl Machine {
    /// Decides on each message of an entry that has key checks, and replaces the checks by records.
    /// Returns the ops that were refused as duplicates.
    ///
    /// `overflows` is asked, like the closure of `judge`, for each message that is no
    /// duplicate. A message that it refuses leaves no key. With `is_restore`, only a receipt
    /// makes a duplicate.
    #[cold]
    pub(super) fn admit_keys(
        &mut self,
        entry: &mut EntryBuilder,
        is_restore: bool,
        now_ms: u64,
        store: &dyn Store,
        mut overflows: impl FnMut(u32, usize, usize, crate::entry::Offer) -> Verdict,
    ) -> Vec<u32> {
        let mut checks = std::mem::take(&mut entry.keys);
        checks.sort_unstable_by_key(|check| (check.number, check.slot, check.scope));
        checks.dedup_by_key(|check| (check.number, check.slot, check.scope));
        let receipts = Vec::from_iter(checks.extract_if(.., |check| check.scope.is_of_outbox()));
        self.index_keys(entry, &checks);
        let mut admission = Admission {
            store,
            now_ms,
            clock: store.clock(),
            is_mirrored: self.lead != Lead::Local,
            is_restore,
            is_full: store.keys_are_full(),
            records: Vec::with_capacity(checks.len()),
        };
        // Each slot's queue, and the messages that it has taken of this entry.
        let mut slots: Vec<(QueueId, u64)> = entry.slots.iter().map(|s| (s.queue, 0)).collect();
        for check in checks
            .iter()
            .filter(|check| is_restore && check.number >= NO_MESSAGE)
        {
            let slot = slots.get(usize::from(check.slot));
            if let Some(queue) = slot.and_then(|(id, _)| self.queues.get_mut(id)) {
                admission.insert_without_message(queue, check);
            }
        }
        // The receipt of an outbox stands for all of the entry's messages in its queue.
        let mut repeated = FxHashSet::default();
        for receipt in &receipts {
            let slot = usize::from(receipt.slot);
            if let Some(queue) = slots.get(slot).and_then(|(id, _)| self.queues.get_mut(id))
                && admission.find_duplicate(queue, &[*receipt]).is_some()
            {
                repeated.insert(slot);
            }
        }
        let mut refused = Vec::new();
        let is_due = entry.hand_on() == Some(HandOn::WhenRoom);
        let is_committed = entry.is_committed;
        entry.judge(|op, at, slot, offer| {
            let Some((id, taken)) = slots.get_mut(slot) else {
                return Verdict::Take;
            };
            let Some(queue) = self.queues.get_mut(id) else {
                return Verdict::Take;
            };
            let place = |check: &KeyRecord| (check.number, usize::from(check.slot));
            let first = checks.partition_point(|check| place(check) < (op.into(), slot));
            let end = checks.partition_point(|check| place(check) <= (op.into(), slot));
            let own = &checks[first..end];
            let repeat = repeated.contains(&slot).then_some(Verdict::Duplicate);
            if let Some(mut verdict) = repeat.or_else(|| admission.find_duplicate(queue, own)) {
                // A delay queue would retry after a refusal.
                if is_committed || is_due && !queue.refuses_at_limit() {
                    verdict = Verdict::Duplicate;
                }
                refused.extend((verdict == Verdict::Refuse).then_some(op));
                queue.tally.refuse(Reason::Duplicate, offer.messages.into());
                self.duplicates
                    .extend((is_observed() && !is_restore).then_some((op, slot)));
                return verdict;
            }
            let verdict = overflows(op, at, slot, offer);
            if verdict == Verdict::Take {
                let seq = queue.next_seq + *taken;
                admission.insert(queue, own, seq);
            }
            *taken += u64::from(verdict != Verdict::Refuse) * u64::from(offer.messages);
            verdict
        });
        for receipt in receipts {
            if let Some(&(id, taken @ 1..)) = slots.get(usize::from(receipt.slot))
                && let Some(queue) = self.queues.get_mut(&id)
            {
                let last = queue.next_seq + taken - 1;
                admission.insert(queue, &[receipt], last);
            }
        }
        for (id, _) in slots {
            if let Some(keys) = self
                .queues
                .get_mut(&id)
                .and_then(|queue| queue.keys.as_mut())
            {
                keys.charge_tenant(id, store);
                self.keyed.insert(id);
            }
        }
        entry.keys = admission.records;
        refused
    }

    /// Prepares the lookups of `checks` in those queues of the entry whose index is incomplete.
    pub(super) fn index_keys(&mut self, entry: &EntryBuilder, checks: &[KeyRecord]) {
        let (mut wanted, mut budget) = (FxHashSet::default(), INDEXED_MAX);
        for slot in &entry.slots {
            let queue = self.queues.get_mut(&slot.queue);
            if let Some(keys) = queue.and_then(|queue| queue.keys.as_mut())
                && !keys.is_indexed()
            {
                if wanted.is_empty() {
                    wanted.extend(checks.iter().map(|check| check.key));
                }
                keys.index(&wanted, &mut budget);
            }
        }
    }

    /// Gives the queues their keys from a replica or a replay.
    pub(super) fn adopt_keys(&mut self, keys: &SeenKeys) {
        for id in keys.queues() {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.keys = Some(Box::new(QueueKeys::adopt(id, keys)));
                self.keyed.insert(id);
            }
        }
    }

    /// Starts from the keys of a checkpoint, like [`Machine::restore`].
    pub fn restore_keys(&mut self, keys: SeenKeys) {
        self.replay_keys = keys;
    }

    fn queue_keys(&self) -> impl Iterator<Item = (QueueId, &QueueKeys)> {
        let keys = |id: &QueueId| Some((*id, self.queues.get(id)?.keys.as_deref()?));
        self.keyed.iter().filter_map(keys)
    }

    /// The keys of all queues, for a checkpoint. The result shares their memory.
    pub fn seen_keys(&self) -> SeenKeys {
        let mut seen = SeenKeys::default();
        for (id, keys) in self.queue_keys() {
            keys.share(id, &mut seen);
        }
        seen
    }

    /// The state of every set of keys.
    pub fn key_stats(&self) -> Vec<KeyStats> {
        let stats = self.queue_keys().flat_map(|(id, keys)| keys.stats(id));
        stats.collect()
    }

    /// Removes expired keys, and those of the exchanges whose ids `is_deleted` accepts, and
    /// completes the index. Each call does one slice, and returns `true` if there may be more.
    /// `now_ms` is a queue time: see [`QueueClock::reached_ms`].
    pub fn sweep_keys(
        &mut self,
        is_deleted: &dyn Fn(u64) -> bool,
        now_ms: u64,
        effects: &mut Effects,
    ) -> bool {
        if self.lead == Lead::Armed {
            return false;
        }
        let mut budget = SWEPT_MAX;
        self.keyed.retain(|id| {
            let Some(queue) = self.queues.get_mut(id) else {
                return false;
            };
            let is_logged = self.lead != Lead::Local || queue.settings.durable;
            if let Some(keys) = &mut queue.keys {
                keys.sweep(is_deleted, now_ms, &mut budget, |scope, end| {
                    if is_logged {
                        effects.make_room();
                        effects.journal.trim_keys(*id, scope, end);
                    }
                });
                keys.index(&FxHashSet::default(), &mut budget);
            }
            true
        });
        budget == 0
    }
}
