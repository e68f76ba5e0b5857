//! The key index: follows each message of a queue, and keeps the keys in the order of their turns.

mod handover;
mod prefetch;

use std::collections::BTreeSet;
use std::sync::Arc;

use self::handover::Inheritance;
use super::eligible::{Eligible, Turn};
use super::keys::{KeyId, Keys, Status};
use super::lanes::Lanes;
use super::slots::{Slot, State};
use super::{Bucket, KeyRules};
use crate::memory::{Area, Charge};
use crate::ready::Hot;
use crate::tenant::{Budget, Tenant, TenantCharge};
use crate::{Message, Seq, Store};

/// The ready messages of each priority that are indexed even if the node's indexes are full.
const INDEXED_MIN: u64 = 4096;
/// The throttled keys that one call wakes.
const WOKEN_MAX: usize = 8192;
/// With more keys, new rules start a new index instead of visiting them all at once.
const RESCHEDULED_MAX: usize = 32 * 1024;
/// A client that polls waits for indexing until it has found this many messages that cannot go.
const AWAITED_MAX: u64 = 64 * 1024;

/// How much of one priority is indexed.
#[derive(Clone, Copy, Debug, Default)]
struct Coverage {
    /// Its ready messages below this number are indexed. With `Seq::MAX`, new ones are too.
    end: Seq,
    ready: u64,
}

#[derive(Debug)]
pub(crate) struct KeyIndex {
    rules: KeyRules,
    pub(super) keys: Keys,
    pub(super) lanes: Lanes,
    eligible: Eligible,
    throttled: BTreeSet<(u64, KeyId)>,
    /// Key, priority and number of the requeued messages that stay ahead of higher priorities.
    requeued: BTreeSet<(KeyId, u8, Seq)>,
    pub(super) blocked_keys: u64,
    /// The last rank in fair order.
    turn: u64,
    /// The bucket of a new key.
    first_bucket: Bucket,
    inherited: Inheritance,
    /// The levels below this one all have priority 0.
    normal_levels: u8,
    coverage: Vec<Coverage>,
    /// The highest priority that is not wholly indexed.
    incomplete: Option<u8>,
    /// The ready messages, and those of them that have no key.
    pub ready: u64,
    ready_without_key: u64,
    /// The messages in [`State::Out`] and in [`State::Settling`].
    pub out: u64,
    pub settling: u64,
    /// The keys of all messages that are out are known. Nothing is delivered otherwise.
    pub knows_holders: bool,
    /// The node's indexes use all the memory that they may, and the virtual host has used its share.
    pub is_full: bool,
    /// There is memory for *spent* keys, which have no messages and wait for their buckets to fill.
    pub keeps_spent: bool,
    /// The messages that slices of indexing have examined, and the time of the last slice.
    pub scanned: u64,
    pub scanned_ms: Option<u64>,
    /// The deliveries until the next prefetch.
    prefetched: usize,
    now_ms: u64,
    charge: Charge,
    tenant_charge: Option<TenantCharge>,
}

impl KeyIndex {
    /// An index that covers no message yet.
    pub fn new(
        rules: KeyRules,
        max_level: u8,
        normal_levels: u8,
        tenant: Option<Arc<Tenant>>,
    ) -> KeyIndex {
        KeyIndex {
            rules,
            keys: Keys::default(),
            lanes: Lanes::default(),
            eligible: Eligible::default(),
            throttled: BTreeSet::new(),
            requeued: BTreeSet::new(),
            blocked_keys: 0,
            turn: 0,
            first_bucket: Bucket::default(),
            inherited: Inheritance::default(),
            normal_levels,
            coverage: vec![Coverage::default(); usize::from(max_level) + 1],
            incomplete: Some(max_level),
            ready: 0,
            ready_without_key: 0,
            out: 0,
            settling: 0,
            knows_holders: false,
            is_full: false,
            keeps_spent: true,
            scanned: 0,
            scanned_ms: None,
            prefetched: 0,
            now_ms: 0,
            charge: Charge::new(Area::MessageKeys, 0),
            tenant_charge: tenant.map(|tenant| TenantCharge::new(tenant, Budget::KeyIndexes, 0)),
        }
    }

    /// Decides whether the index may grow. A virtual host's spent keys leave a quarter of the budget
    /// to waiting messages.
    pub fn follow_budget(&mut self, store: &dyn Store) {
        let limit = store.key_indexes_limit();
        let tenant = self.tenant_charge.as_ref().map(|charge| &*charge.tenant);
        self.is_full = store.key_indexes_are_full()
            && !tenant.is_some_and(|own| own.is_within_share(Budget::KeyIndexes, limit));
        self.keeps_spent =
            !self.is_full && tenant.is_none_or(|own| own.bytes(Budget::KeyIndexes) < limit / 4 * 3);
    }

    /// Takes other limits or another order. Returns `false` if that needs a new index.
    pub fn change_rules(&mut self, rules: &KeyRules, now_ms: u64) -> bool {
        if rules.source.name() != self.rules.source.name() || self.keys.len() > RESCHEDULED_MAX {
            return false;
        }
        self.rules = rules.clone();
        if rules.concurrency.is_none() {
            self.requeued.clear();
        }
        let emptiest = rules.rate.map_or(Bucket::default(), |it| it.empty(now_ms));
        self.first_bucket = self.first_bucket.min(emptiest);
        self.inherited.emptiest = self.inherited.emptiest.min(emptiest);
        for id in self.keys.ids() {
            let key = &mut self.keys[id];
            key.bucket = key.bucket.min(emptiest);
            if rules.concurrency.is_none() {
                (key.requeued_priority, key.requeues) = (None, 0);
            }
            self.set_status(id, Status::Idle, 0);
            self.schedule(id);
        }
        true
    }

    pub fn priority_of(&self, level: u8) -> u8 {
        if level < self.normal_levels {
            0
        } else {
            level.min((self.coverage.len() - 1) as u8)
        }
    }

    pub fn key_of(&self, seq: Seq) -> Option<KeyId> {
        self.lanes.slots.get(seq).map(|slot| slot.key)
    }

    fn covered(&self, priority: u8) -> Coverage {
        self.coverage[usize::from(priority)]
    }

    /// Records that the ready messages of `priority` are indexed below `end`.
    pub fn set_coverage(&mut self, priority: u8, end: Seq) {
        self.coverage[usize::from(priority)].end = end;
        let last = self.coverage.iter().rposition(|it| it.end != Seq::MAX);
        self.incomplete = last.map(|priority| priority as u8);
    }

    /// Leaves a ready message, and those behind it, to a later slice of indexing.
    fn uncover(&mut self, hot: &Hot) {
        let priority = self.priority_of(hot.level);
        if hot.seq < self.covered(priority).end {
            self.set_coverage(priority, hot.seq);
        }
    }

    fn has_room(&self, priority: u8) -> bool {
        let is_full = self.is_full && self.covered(priority).ready >= INDEXED_MIN;
        // A key counts its messages in 32 bits.
        !is_full && self.ready + self.out < 1 << 31
    }

    pub fn is_complete(&self) -> bool {
        self.incomplete.is_none()
    }

    /// The priority and the number at which indexing continues, unless it is complete or has no
    /// memory. A requeued message that waits for it would otherwise wait for good.
    pub fn scan_from(&self) -> Option<(u8, Seq)> {
        let priority = self.incomplete?;
        let is_awaited = self.eligible.first().is_some_and(|first| {
            let is_requeued =
                first.priority() == priority || self.keys[first.key()].requeued_priority.is_some();
            is_requeued && self.next().is_none()
        });
        (is_awaited || self.has_room(priority)).then(|| (priority, self.covered(priority).end))
    }

    /// Whether a slice of indexing has work.
    pub fn is_indexing(&self) -> bool {
        !self.knows_holders || self.scan_from().is_some()
    }

    /// Whether indexing will probably find a message soon.
    pub fn is_worth_awaiting(&self) -> bool {
        !self.knows_holders || self.ready < AWAITED_MAX && self.is_indexing()
    }

    fn new_slot(&mut self, level: u8, message: Option<&Message>) -> Slot {
        let name = message
            .map(|it| self.rules.source.key(it))
            .unwrap_or_default();
        Slot {
            previous: 0,
            next: 0,
            key: self.keys.id_of(&name, |digest| {
                self.first_bucket.max(self.inherited.bucket(digest))
            }),
            level,
            priority: self.priority_of(level),
            state: State::Out,
        }
    }

    /// Takes a new message. Returns the ready messages of its key, unless it is indexed later.
    pub fn arrive(&mut self, hot: &Hot) -> Option<u32> {
        let priority = self.priority_of(hot.level);
        let is_indexed = self.covered(priority).end == Seq::MAX && self.has_room(priority);
        let Some(message) = hot.message.as_ref().filter(|_| is_indexed) else {
            self.uncover(hot);
            return None;
        };
        let slot = self.new_slot(hot.level, Some(message));
        self.make_ready(hot.seq, slot);
        Some(self.keys[slot.key].ready)
    }

    /// Takes a ready message that indexing has found, unless it is known.
    pub fn add_ready(&mut self, seq: Seq, level: u8, message: &Message) {
        if self.key_of(seq).is_none() {
            let slot = self.new_slot(level, Some(message));
            self.make_ready(seq, slot);
        }
    }

    /// Takes an unknown message that is out. An unreadable one has no key.
    pub fn add_out(&mut self, seq: Seq, level: u8, message: Option<&Message>) {
        let slot = self.new_slot(level, message);
        self.lanes.slots.insert(seq, slot);
        self.count_out(slot.key);
    }

    fn make_ready(&mut self, seq: Seq, slot: Slot) {
        let key = &mut self.keys[slot.key];
        self.lanes.insert(key, seq, slot);
        key.ready += 1;
        self.ready += 1;
        self.ready_without_key += u64::from(key.name.is_empty());
        self.coverage[usize::from(slot.priority)].ready += 1;
        self.schedule(slot.key);
    }

    /// Counts a message whose slot has got [`State::Out`].
    #[inline]
    fn count_out(&mut self, id: KeyId) {
        let key = &mut self.keys[id];
        key.unsettled += 1;
        if key.held_since_ms == 0 {
            key.held_since_ms = self.now_ms;
        }
        self.out += 1;
        self.schedule(id);
    }

    /// Ends a message's state. The caller replaces or removes its slot, and schedules its key.
    fn end_state(&mut self, seq: Seq, slot: &Slot) {
        let key = &mut self.keys[slot.key];
        match slot.state {
            State::Out => self.out -= 1,
            State::Settling => self.settling -= 1,
            State::Linked | State::Unlinked => {
                self.lanes.remove(key, seq, slot);
                if key.requeued_priority.is_some() {
                    self.requeued.remove(&(slot.key, slot.priority, seq));
                    let of_key = (slot.key, 0, 0)..=(slot.key, u8::MAX, Seq::MAX);
                    key.requeued_priority = self.requeued.range(of_key).next_back().map(|it| it.1);
                }
                key.ready -= 1;
                self.ready -= 1;
                self.ready_without_key -= u64::from(key.name.is_empty());
                self.coverage[usize::from(slot.priority)].ready -= 1;
                return;
            }
        }
        key.unsettled -= 1;
    }

    /// Records that a message has left the ready list. A delivery also uses its key's turn and token.
    pub fn take(&mut self, seq: Seq, is_delivery: bool) {
        let Some(stored) = self.lanes.slots.get_mut(seq) else {
            return;
        };
        let slot = *stored;
        stored.state = State::Out;
        self.end_state(seq, &slot);
        if is_delivery {
            self.set_status(slot.key, Status::Idle, 0);
            if let Some(rate) = self.rules.rate {
                rate.spend(&mut self.keys[slot.key].bucket, self.now_ms);
            }
        }
        self.count_out(slot.key);
    }

    /// Records that a message is in the ready list again.
    pub fn put_back(&mut self, hot: &Hot) {
        let Some(&slot) = self.lanes.slots.get(hot.seq) else {
            return self.uncover(hot);
        };
        self.end_state(hot.seq, &slot);
        let key = &mut self.keys[slot.key];
        if hot.redelivered && self.rules.concurrency.is_some() && !key.name.is_empty() {
            key.requeued_priority = key.requeued_priority.max(Some(slot.priority));
            if self.coverage.len() > 1 {
                self.requeued.insert((slot.key, slot.priority, hot.seq));
            }
            key.requeues = key.requeues.saturating_add(1);
        }
        self.make_ready(hot.seq, slot);
    }

    /// Keeps the key of a settled message until [`KeyIndex::commit`], if its messages go strictly in
    /// order. Returns whether it does.
    pub fn hold_until_commit(&mut self, seq: Seq) -> bool {
        let Some(slot) = self.lanes.slots.get_mut(seq) else {
            return false;
        };
        let key = &self.keys[slot.key];
        if self.rules.concurrency != Some(1) || slot.state != State::Out || key.name.is_empty() {
            return false;
        }
        slot.state = State::Settling;
        (self.out, self.settling) = (self.out - 1, self.settling + 1);
        true
    }

    /// Records that no later leader will deliver this message.
    pub fn commit(&mut self, seq: Seq) {
        self.remove_if(seq, |state| state == State::Settling);
    }

    /// Records that a message has left the queue, or has become a dead letter.
    pub fn remove(&mut self, seq: Seq) {
        self.remove_if(seq, |state| state != State::Settling);
    }

    fn remove_if(&mut self, seq: Seq, is_meant: impl Fn(State) -> bool) {
        let Some(&slot) = self.lanes.slots.get(seq).filter(|it| is_meant(it.state)) else {
            return;
        };
        self.end_state(seq, &slot);
        self.lanes.slots.remove(seq);
        let key = &mut self.keys[slot.key];
        if key.unsettled == 0 {
            (key.requeues, key.held_since_ms) = (0, 0);
        } else if matches!(slot.state, State::Out | State::Settling) {
            (key.requeues, key.held_since_ms) = (0, self.now_ms);
        }
        self.schedule(slot.key);
    }

    /// Puts a key into the list that its state calls for, or forgets it.
    fn schedule(&mut self, id: KeyId) {
        let key = &self.keys[id];
        let (concurrency, rate) = if key.name.is_empty() {
            (None, None)
        } else {
            (self.rules.concurrency, self.rules.rate)
        };
        let token_ms = rate.map_or(0, |rate| rate.next_ms(key.bucket));
        let (status, rank) = match self.lanes.next(id, key) {
            None if key.unsettled > 0 => (Status::Idle, 0),
            // Forgetting the key would fill its bucket.
            None if rate.is_some() && key.bucket.full_ms() > self.now_ms && self.keeps_spent => {
                (Status::Throttled, key.bucket.full_ms())
            }
            None => {
                if rate.is_some() {
                    // Without memory for this key, every new one inherits its bucket.
                    self.first_bucket = self.first_bucket.max(key.bucket);
                }
                self.set_status(id, Status::Idle, 0);
                return self.keys.remove(id);
            }
            Some(_) if concurrency.is_some_and(|max| key.unsettled >= max) => (Status::Blocked, 0),
            Some(_) if token_ms > self.now_ms => (Status::Throttled, token_ms),
            Some((priority, seq)) => {
                self.turn += 1;
                let rank = match key.status {
                    _ if !self.rules.is_fair => seq,
                    Status::Eligible(_) => key.rank,
                    _ => self
                        .inherited
                        .ranks
                        .remove(&key.digest)
                        .unwrap_or(self.turn),
                };
                (Status::Eligible(priority), rank)
            }
        };
        self.set_status(id, status, rank);
    }

    fn set_status(&mut self, id: KeyId, status: Status, rank: u64) {
        let key = &mut self.keys[id];
        if (key.status, key.rank) == (status, rank) {
            return;
        }
        match key.status {
            Status::Idle => {}
            Status::Blocked => self.blocked_keys -= 1,
            Status::Throttled => _ = self.throttled.remove(&(key.rank, id)),
            Status::Eligible(priority) => self.eligible.remove(Turn::new(priority, key.rank, id)),
        }
        (key.status, key.rank) = (status, rank);
        match status {
            Status::Idle => {}
            Status::Blocked => self.blocked_keys += 1,
            Status::Throttled => _ = self.throttled.insert((rank, id)),
            Status::Eligible(priority) => self.eligible.insert(Turn::new(priority, rank, id)),
        }
    }

    /// The message that goes next. There is none while an unindexed one may have to precede it.
    #[inline(always)]
    pub fn next(&self) -> Option<Seq> {
        let id = self.eligible.first().filter(|_| self.knows_holders)?.key();
        let (priority, seq) = self.lanes.next(id, &self.keys[id])?;
        (self.incomplete <= Some(priority) && seq < self.covered(priority).end).then_some(seq)
    }

    /// [`KeyIndex::next`] with its level in the ready list.
    #[inline]
    pub fn next_with_level(&self) -> Option<(Seq, u8)> {
        let seq = self.next()?;
        match self.coverage.len() {
            1 => Some((seq, 0)),
            _ => Some((seq, self.lanes.slots.get(seq)?.level)),
        }
    }

    /// The number of keys that take turns. It is 0 unless the order is fair.
    pub fn rotating_keys(&self) -> usize {
        if self.rules.is_fair {
            self.eligible.len() + self.blocked_keys as usize
        } else {
            0
        }
    }

    pub(super) fn available(&self) -> u64 {
        let each = u64::from(self.rules.concurrency.unwrap_or(u32::MAX));
        let all = self.eligible.len() as u64 * each + self.ready_without_key;
        self.next().map_or(0, |_| all.min(self.ready))
    }

    pub(super) fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.inherited.expire(now_ms);
        for _ in 0..WOKEN_MAX {
            match self.throttled.first() {
                Some(&(at_ms, id)) if at_ms <= now_ms => self.schedule(id),
                _ => break,
            }
        }
        let bytes = self.memory_bytes();
        self.charge.set(bytes);
        if let Some(charge) = &mut self.tenant_charge {
            charge.set(bytes as u64);
        }
    }

    /// When the next throttled key is due.
    pub fn timer_ms(&self) -> Option<u64> {
        self.throttled.first().map(|(at_ms, _)| *at_ms)
    }

    pub fn memory_bytes(&self) -> usize {
        self.keys.memory_bytes() + self.lanes.memory_bytes() + 32 * self.requeued.len()
    }

    /// Whether the index agrees with itself, and with the queue's counts of messages.
    pub fn is_consistent(&self, ready: u64, out: u64) -> bool {
        let of_keys = self
            .keys
            .iter()
            .map(|(_, it)| u64::from(it.ready + it.unsettled));
        let all = self.ready + self.out + self.settling;
        of_keys.sum::<u64>() == all
            && self.lanes.slots.len() as u64 == all
            && self.out <= out
            && (self.ready == ready || self.ready < ready && !self.is_complete())
    }
}
