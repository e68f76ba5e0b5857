//! Admitting and applying entries: refusals, sequence numbers and enqueues.

use std::sync::Arc;

use leveret_bytes::{Location, QueueId};

use super::{Effects, Lead, MOVED_AT_ONCE, Machine, Outcome};
use crate::account::Reason;
use crate::entry::chunk::LastChunk;
use crate::entry::{EntryBuf, EntryBuilder, EntryError, EntryReader, Offer, Op, Verdict};
use crate::history::{Event, Offers, is_observed, report};
use crate::queue::{Ctx, Queue};
use crate::ready::Hot;
use crate::{Overflow, Seq, Store};

impl Machine {
    /// Decides who refuses what (overflow with reject-publish), drops duplicates, and gives the entry its sequence numbers.
    ///
    /// The caller must then finish, log and apply the entry before any other. A replicated group
    /// instead proposes entries and applies them once committed ([`Machine::apply_batch`]), in
    /// admission order.
    pub fn admit(
        &mut self,
        entry: &mut EntryBuilder,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        let is_mirrored = self.lead != Lead::Local;
        let (restores, has_keys) = (entry.take_restores(), !entry.keys.is_empty());
        entry.is_committed |= has_keys && entry.keys.iter().any(|key| key.scope.is_of_outbox());
        self.decide_on_overhead(entry, restores);
        let meets_deletion = entry.queues().any(|id| self.is_refused_as_deleted(id));
        if meets_deletion {
            self.refuse_deleted(entry, &mut outcome);
        }
        let offers = (is_observed() && !restores).then(|| Offers::of(entry));
        if is_mirrored {
            if !restores {
                // Messages expire by this node's clock, which may differ from that of the
                // publisher's node.
                entry.date(now_ms);
            }
            self.announce_all(entry, effects);
        }
        if !restores {
            entry.convert_times(&store.clock());
        }
        let mut passed_on = Vec::new();
        if restores {
            self.admit_restored(entry, &mut outcome);
            if has_keys {
                self.admit_keys(entry, true, now_ms, store, |_, _, _, _| Verdict::Take);
            }
        } else if has_keys || self.may_overflow(entry) {
            let tracked = has_keys
                .then(|| self.admit_tracking(entry, &mut outcome, &mut effects.full_tables));
            for slot in entry.slots.iter().filter(|slot| slot.enqueues > 0) {
                self.with(slot.queue, now_ms, store, effects, Queue::prepare_capacity);
            }
            passed_on = self.refuse(entry, now_ms, store, &mut outcome);
            if let Some(tracked) = tracked {
                tracked.add_to(entry);
                outcome.refused.sort_unstable();
            }
        }
        if meets_deletion {
            outcome.refused.sort_unstable();
        }
        let (mut must_journal, mut ttls) = (false, 0);
        for slot in &mut entry.slots {
            if let Some(queue) = self.queues.get_mut(&slot.queue) {
                slot.seq_first = queue.next_seq;
                slot.has_default_priority = queue.ready.has_default_priority();
                queue.next_seq += u64::from(slot.enqueues);
                // The confirm of a duplicate waits for the journal too, and so for its original.
                must_journal |= (queue.stream.is_some() || queue.was_transient)
                    && (slot.enqueues > 0 || has_keys);
                ttls += usize::from(slot.enqueues > 0 && queue.logs_ttl(is_mirrored));
            } else if is_mirrored {
                // Use an invalid number, so that a scan cannot find these messages if the queue is
                // created later.
                slot.seq_first = Seq::MAX;
                outcome.unknown.push(slot.queue);
            }
        }
        if let Some(offers) = offers {
            offers.report(entry, &std::mem::take(&mut self.duplicates), &passed_on);
        }
        if restores {
            if entry.has_states() {
                entry.number_states();
            }
        } else if !passed_on.is_empty() || entry.hand_on().is_some() {
            entry.record_passed_on(&passed_on);
        }
        if must_journal {
            // A stream also journals transient messages, and a route may predate a queue's
            // durability.
            entry.set_durable();
        }
        if ttls > 0 && (is_mirrored || entry.is_durable()) {
            entry.reserve_ttls(ttls);
            self.log_ttls(entry);
        }
        if is_mirrored {
            self.note_admitted(entry, &passed_on);
            self.foresee(entry, now_ms, effects);
        }
        outcome
    }

    /// Flags an entry whose messages count with their overhead. Restored messages keep the size
    /// that they had, unless their queue already counts.
    #[inline]
    fn decide_on_overhead(&self, entry: &mut EntryBuilder, restores: bool) {
        let was_counted = entry.take_counts_overhead();
        let has_started = |id| {
            let queue = self.queues.get(&id);
            queue.is_some_and(|queue| queue.overhead.first_seq().is_some())
        };
        if !restores || was_counted || entry.queues().any(has_started) {
            entry.count_overhead();
        }
    }

    /// Whether an entry must be journaled: it is durable, or targets a stream.
    pub fn keeps(&self, entry: &EntryBuilder) -> bool {
        let is_stream = |id: QueueId| self.queues.get(&id).is_some_and(|q| q.stream.is_some());
        entry.is_durable() || entry.slots.iter().any(|slot| is_stream(slot.queue))
    }

    /// Announces each of the entry's queues that the replica does not have yet.
    fn announce_all(&mut self, entry: &EntryBuilder, effects: &mut Effects) {
        for slot in &entry.slots {
            self.announce(slot.queue, effects);
        }
    }

    /// Adds a queue to [`Effects::created`] if the replica does not have it yet. Call this before a
    /// replicated group's log refers to the queue.
    pub fn announce(&mut self, id: QueueId, effects: &mut Effects) {
        if let Some(queue) = self.queues.get_mut(&id)
            && !std::mem::replace(&mut queue.announced, true)
        {
            effects.created.push((id, queue.settings.max_priority));
        }
    }

    /// Adds the queues' TTLs to the entry, so that they are recovered with its messages.
    fn log_ttls(&mut self, entry: &mut EntryBuilder) {
        let is_mirrored = self.lead != Lead::Local;
        for at in 0..entry.slots.len() {
            if let Some(&slot) = entry.slots.get(at)
                && slot.enqueues > 0
                && let Some(queue) = self.queues.get_mut(&slot.queue)
                && queue.logs_ttl(is_mirrored)
            {
                entry.ttl(slot.queue, slot.seq_first, queue.log_ttl());
            }
        }
    }

    /// Counts messages that are admitted but not yet applied.
    fn note_admitted(&mut self, entry: &mut EntryBuilder, passed_on: &[(u32, usize)]) {
        let ids: Vec<QueueId> = entry.slots.iter().map(|slot| slot.queue).collect();
        entry.refuse_where(|op, _, slot, offer| {
            if let Some(queue) = ids.get(slot).and_then(|id| self.queues.get_mut(id)) {
                if passed_on.binary_search(&(op, slot)).is_ok() {
                    *queue.admitted_letters() += 1;
                    return false;
                }
                queue.admitted.0 += u64::from(offer.messages);
                queue.admitted.1 += queue.counted_bytes(offer.bytes, offer.overhead);
            }
            false
        });
    }

    /// Whether the entry has messages for a queue that refuses them at its length limit.
    pub fn may_overflow(&self, entry: &EntryBuilder) -> bool {
        entry.slots.iter().any(|slot| {
            slot.enqueues > 0
                && self
                    .queues
                    .get(&slot.queue)
                    .is_some_and(|queue| queue.refuses_at_limit() || slot.is_refusable())
        })
    }

    /// Applies the length limits and finds duplicates. Returns the ops and slots of the messages that
    /// are passed on, sorted.
    fn refuse(
        &mut self,
        entry: &mut EntryBuilder,
        now_ms: u64,
        store: &dyn Store,
        outcome: &mut Outcome,
    ) -> Vec<(u32, usize)> {
        // Each slot's remaining capacity. One that passes messages on also has its next number and
        // their marks.
        let hand_on = entry.hand_on();
        let armed = self.lead == Lead::Armed;
        let mut left: Vec<_> = entry
            .slots
            .iter()
            .map(|slot| {
                let queue = self.queues.get(&slot.queue)?;
                let drops_head = queue.settings.overflow == Overflow::DropHead;
                if drops_head && slot.is_refusable() {
                    return Some((queue.capacity_without_drops(), None));
                }
                (!drops_head && !entry.is_committed).then(|| {
                    let passes_on = !slot.is_refusable() && queue.passes_on(entry);
                    let marks = passes_on.then(|| (queue.next_seq, Vec::new()));
                    (
                        queue.capacity(entry.ops(), armed || queue.awaits_reattach, now_ms),
                        marks,
                    )
                })
            })
            .collect();
        let (mut passed_on, mut full_slots) = (Vec::new(), Vec::new());
        let overflows = |op: u32, _, slot: usize, offer: Offer| {
            let Some(Some((capacity, marks))) = left.get_mut(slot) else {
                return Verdict::Take;
            };
            let seq = marks
                .as_mut()
                .map(|(next, _)| std::mem::replace(next, *next + 1));
            if capacity.take(offer) {
                return Verdict::Take;
            }
            if let Some((seq, (_, marks))) = seq.zip(marks.as_mut()) {
                marks.push((seq, Queue::passed_on_mark()));
                passed_on.push((op, slot));
                outcome.refused.extend(hand_on.is_none().then_some(op));
                return Verdict::PassOn;
            }
            outcome.refused.push(op);
            full_slots.push((slot, offer.messages));
            Verdict::Refuse
        };
        if entry.keys.is_empty() {
            entry.judge(overflows);
        } else {
            let duplicates = self.admit_keys(entry, false, now_ms, store, overflows);
            outcome.refused.extend(duplicates);
            outcome.refused.sort_unstable();
        }
        for (slot, messages) in full_slots {
            self.count_refusals(entry.slots[slot].queue, Reason::MaxLen, messages.into());
        }
        for (slot, left) in left.into_iter().enumerate() {
            if let (Some(slot), Some((_, Some((_, marks))))) = (entry.slots.get(slot), left) {
                entry.mark_passed_on(slot.queue, &marks);
            }
        }
        passed_on.sort_unstable();
        passed_on
    }

    /// Applies an entry that is committed (or need not be). `location`: its record in the journal, or none.
    ///
    /// # Errors
    /// The entry is malformed; it has been applied up to there.
    pub fn apply(
        &mut self,
        entry: &Arc<EntryBuf>,
        location: Location,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Result<(), EntryError> {
        let reader = EntryReader::new(entry)?;
        let mut table = std::mem::take(&mut self.table);
        table.clear();
        table.extend(reader.queues());
        let mut passed_on = Vec::new();
        let result = self.apply_ops(&reader, &mut table, location, store, &mut passed_on);
        if reader.has_states() {
            self.apply_states(&reader, effects);
        }
        let mut backlog_moved = 0;
        for ((id, end), (_, first)) in table.iter().zip(reader.queues()) {
            if let Some(queue) = self.queues.get_mut(id) {
                queue.tally.receive(end - first);
                report(*id, || Event::Enqueued(first..*end));
                queue.overhead.report(*id);
                // A due timer means work on a backlog. A fanout must not do a slice for each queue.
                let is_due = queue.timer_ms <= now_ms.saturating_add(1);
                if is_due
                    && backlog_moved >= MOVED_AT_ONCE
                    && queue.ready.messages() > MOVED_AT_ONCE
                {
                    continue;
                }
                let ready = queue.ready.messages();
                effects.make_room();
                queue.fresh_from = first;
                queue.run_staged(&mut Ctx {
                    group: self.group,
                    is_armed: self.lead == Lead::Armed || queue.awaits_reattach,
                    is_mirrored: self.lead != Lead::Local,
                    now_ms,
                    store,
                    effects,
                    staging: &mut self.staging,
                    totals: &mut self.totals,
                });
                queue.fresh_from = Seq::MAX;
                if is_due {
                    backlog_moved += ready.saturating_sub(queue.ready.messages());
                }
                effects.crowded |= queue.is_congested();
                match self.lead {
                    Lead::Local => self.staging.flush_if_many(),
                    // Their links put the deliveries of each queue in order.
                    _ => self.staging.flush(),
                }
            }
        }
        self.staging.flush();
        for (id, hot) in passed_on {
            self.with(id, now_ms, store, effects, |queue, ctx| {
                queue.take_passed_on(hot, ctx)
            });
        }
        if table.capacity() > 4096 {
            table = Vec::new();
        }
        self.table = table;
        self.set_timers(effects);
        result
    }

    fn apply_ops(
        &mut self,
        reader: &EntryReader<'_>,
        table: &mut [(QueueId, Seq)],
        location: Location,
        store: &dyn Store,
        passed_on: &mut Vec<(QueueId, Hot)>,
    ) -> Result<(), EntryError> {
        let marked = reader.passed_on();
        let is_replicated = self.lead != Lead::Local;
        let may_share = table.len() > 1;
        let counts_overhead = reader.counts_overhead();
        let is_logged = location.is_journaled();
        let (mut paged, mut last_chunk) = (Vec::new(), LastChunk::default());
        for op in reader.ops() {
            let op = op?;
            if op.op != Op::Enqueue {
                continue;
            }
            let persistent = op.is_persistent();
            let size = op.body_len();
            let overhead = op.overhead();
            for slot in op.slots() {
                let Some((id, seq)) = table.get_mut(usize::from(slot)) else {
                    continue;
                };
                let number = *seq;
                *seq = seq.saturating_add(1);
                let Some(queue) = self.queues.get_mut(id) else {
                    self.deleted.refuse(Reason::Deleted, 1);
                    continue;
                };
                let message = reader.next_message(&op, &mut last_chunk);
                if queue.stream.is_some() {
                    self.totals.published += 1;
                    self.totals.disk_writes += u64::from(is_logged);
                    queue
                        .overhead
                        .add(number, overhead, is_logged, counts_overhead);
                    queue.append(number, message, location, store);
                    continue;
                }
                queue.has_expiration |= message.expiration_ms().is_some();
                let again = message.may_be_again();
                let level = if queue.settings.max_priority > 0 {
                    queue.ready.level_of(&message)
                } else {
                    0
                };
                let journaled = is_replicated || persistent && queue.settings.durable;
                queue
                    .overhead
                    .add(number, overhead, journaled && is_logged, counts_overhead);
                let is_letter = !marked.is_empty() && marked.binary_search(&(slot, number)).is_ok();
                if may_share && !journaled && !is_letter && queue.ready.pages_next(level, store) {
                    paged.push((*id, number));
                    continue;
                }
                let hot = Hot {
                    seq: number,
                    message: Some(message),
                    location: if journaled { location } else { Location::NONE },
                    size,
                    overhead,
                    returns: 0,
                    redelivered: again,
                    claimable: false,
                    level,
                };
                if is_letter {
                    passed_on.push((*id, hot))
                } else {
                    queue.enqueue(hot, store, &mut self.totals)
                }
            }
            if !paged.is_empty() {
                self.enqueue_paged(&paged, &reader.message(&op), store);
                paged.clear();
            }
        }
        Ok(())
    }
}
