//! Finds out whether the queues would refuse a transaction, without admitting it.

use rustc_hash::FxHashSet;

use super::{Effects, Lead, Machine};
use crate::account::Reason;
use crate::dedup::Scope;
use crate::entry::keys::KeyRecord;
use crate::queue::Queue;
use crate::{EntryBuilder, Overflow, Store};

impl Machine {
    /// Whether [`Machine::admit`] would refuse any message of an entry. It counts those messages as
    /// refused, and changes nothing else.
    pub fn refuses(
        &mut self,
        entry: &mut EntryBuilder,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        let ids = Vec::from_iter(entry.queues());
        let may_refuse = self.may_overflow(entry)
            || entry.keys.iter().any(|check| check.scope == Scope::QUEUED)
            || ids.iter().any(|id| self.is_refused_as_deleted(*id));
        if !may_refuse {
            return false;
        }
        let place = |check: &KeyRecord| (check.number, usize::from(check.slot));
        let mut checks = entry.keys.clone();
        checks.sort_unstable_by_key(|check| (place(check), check.scope));
        self.index_keys(entry, &checks);
        let is_armed = self.lead == Lead::Armed;
        let mut capacities = Vec::from_iter(ids.iter().map(|id| {
            self.with(*id, now_ms, store, effects, Queue::prepare_capacity);
            let queue = self.queues.get(id)?;
            (queue.settings.overflow != Overflow::DropHead)
                .then(|| queue.capacity(entry.ops(), is_armed || queue.awaits_reattach, now_ms))
        }));
        let clock = store.clock();
        // The keys of the entry's earlier messages.
        let mut added = FxHashSet::default();
        let mut refusals = Vec::new();
        entry.refuse_where(|op, _, slot, offer| {
            let id = ids[slot];
            let first = checks.partition_point(|check| place(check) < (op.into(), slot));
            let end = checks.partition_point(|check| place(check) <= (op.into(), slot));
            let own = &checks[first..end];
            let queue = self.queues.get(&id);
            let is_seen = |check: &&KeyRecord| {
                let is_stored = |queue: &Queue| {
                    let keys = queue.keys.as_ref();
                    keys.is_some_and(|keys| keys.has(check, queue.settings.durable, &clock, now_ms))
                };
                added.contains(&(slot, check.scope.0, check.key))
                    || queue.is_some_and(|queue| is_stored(queue))
            };
            let refusal = if self.is_refused_as_deleted(id) {
                Some(Reason::Deleted)
            } else if let Some(check) = own.iter().find(is_seen) {
                // In any other scope, a duplicate is dropped and confirmed.
                (check.scope == Scope::QUEUED).then_some(Reason::Duplicate)
            } else {
                added.extend(own.iter().map(|check| (slot, check.scope.0, check.key)));
                let capacity = capacities[slot].as_mut();
                let is_full = capacity.is_some_and(|capacity| !capacity.take(offer));
                is_full.then_some(Reason::MaxLen)
            };
            refusals.extend(refusal.map(|reason| (id, reason)));
            false
        });
        for (id, reason) in &refusals {
            self.count_refusals(*id, *reason, 1);
        }
        !refusals.is_empty()
    }
}
