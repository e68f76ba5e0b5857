//! Leading a replicated group: the machine is built from the replica, waits for consumers to
//! reattach, and resumes delivery.
//!
//! Such a group journals every message, persistent or not. An entry is admitted when proposed and
//! applied when committed, with other entries in between. Admitted messages already count towards
//! length limits. If a proposal fails, the machine is dropped with all its uncommitted changes.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::Range;

use leveret_bytes::{ByteReader, GroupId, Location, QueueId};

use super::{Effects, Lead, Machine};
use crate::entry::{EntryError, EntryReader, Op, Part, SETTLED_PURGED, SessionId};
use crate::handover::Notes;
use crate::history::{Event, Hold, is_observed, report, report_hold};
use crate::queue::{Ahead, Queue, Stream, marked};
use crate::{Applied, ConsumerSlot, PartOutcome, QueueState, Replica, Seq, Settings, Store};

impl Queue {
    /// Continues with the consumers that have reattached to a new leader.
    pub(super) fn end_reattach(&mut self, now_ms: u64) {
        let idle_ms = self.planned.as_ref().map_or(0, |planned| planned.idle_ms);
        self.last_used_ms = now_ms.saturating_sub(idle_ms);
        if self.settings.single_active_consumer && !self.consumers.kept {
            let next = self.consumers.next_single();
            self.consumers.make_single(next);
        }
        // A consumer that reattaches later cannot displace the single active one.
        self.consumers.kept = true;
        self.resume_after_leader_change(now_ms);
    }
}

impl Machine {
    /// Builds a leader's machine from the replica. Nothing is delivered, expired or dropped until
    /// [`Machine::go`].
    ///
    /// `queues` comes from the metadata, but a queue that the replica has keeps its priority
    /// levels. `end` is the journal's current end, which follows every record truncated from the
    /// group's log.
    pub fn lead(
        group: GroupId,
        replica: &Replica,
        queues: impl IntoIterator<Item = (QueueId, Settings)>,
        end: Location,
        now_ms: u64,
    ) -> Machine {
        let mut machine = Machine::new(group);
        machine.lead = Lead::Armed;
        for (id, mut settings) in queues {
            let state = replica.queue(id);
            if let Some(levels) = replica.max_priority(id) {
                settings.max_priority = levels;
            }
            let Entry::Vacant(vacant) = machine.queues.entry(id) else {
                continue;
            };
            let queue = vacant.insert(Box::new(Queue::new(id, settings, now_ms)));
            queue.ready.set_barrier(end);
            if !settings.stream {
                queue.ahead = Ahead::from(state.map_or(0, |state| state.delivered_end));
            }
            if let Some(state) = state {
                queue.announced = true;
                queue.had_consumer = replica.was_used(id);
                queue.use_recorded = queue.had_consumer;
                queue.amendments = replica.amendments().live(id, state);
                queue.adopt(
                    state.clone(),
                    replica.notes(id).cloned().unwrap_or_default(),
                    now_ms,
                );
            }
        }
        machine.adopt_keys(replica.seen_keys());
        machine.find_adopted_letters();
        machine
    }

    /// Makes the machine's index share the blocks of `replica`, which frees its own copies. Each
    /// call does a few milliseconds of work and removes the finished queues from `queues`.
    pub fn share_index(&mut self, replica: &Replica, queues: &mut Vec<QueueId>) {
        /// Exceeds the number of priority levels, each of which may redo one block per call.
        const BLOCKS_MAX: usize = 384;
        let mut budget = BLOCKS_MAX;
        for _ in 0..BLOCKS_MAX {
            let Some(&id) = queues.last() else { return };
            if let (Some(queue), Some(state)) = (self.queues.get_mut(&id), replica.queue(id)) {
                queue.ready.share(&state.levels, &mut budget);
            }
            if budget == 0 {
                return;
            }
            queues.pop();
        }
    }

    /// Starts new sequence numbers at `first` or higher. A recreated group needs this so that
    /// deliveries that clients still hold are not mistaken for new messages.
    ///
    /// If `first` exceeds 1, streams also skip the numbers that a standalone node takes from its
    /// clock after a crash. A reader at such an offset would otherwise miss all new messages.
    pub fn number_from(&mut self, first: Seq) {
        /// Exceeds the numbers of `Queue::pass_over_lost` until the year 2109.
        const CLOCK_NUMBERS_END: Seq = 1 << 52;
        for queue in self.queues.values_mut() {
            // A held stream has had no readers, and must accept the offsets of its backup.
            if queue.settings.stream && queue.settings.is_held() {
                continue;
            }
            let had_readers = first > 1 && queue.settings.stream;
            let first = if had_readers {
                first.saturating_add(CLOCK_NUMBERS_END)
            } else {
                first
            };
            queue.next_seq = queue.next_seq.max(first);
            if had_readers && let Some(stream) = &mut queue.stream {
                stream.recreated = Some((first, queue.next_seq));
            }
        }
    }

    /// Marks queues with ids below `id` as having had a consumer. A recreated group has lost that
    /// record, so its auto-delete queues would otherwise stay forever.
    pub fn used_below(&mut self, id: QueueId) {
        for queue in self.queues.values_mut() {
            queue.had_consumer |= queue.id < id;
        }
    }

    /// Resumes delivery. Messages that no consumer reclaimed are ready again, and are marked
    /// redelivered if they may have been delivered. Timers start, and idle times count from now.
    pub fn go(&mut self, now_ms: u64, store: &dyn Store, effects: &mut Effects) {
        if self.lead != Lead::Armed {
            return;
        }
        self.lead = Lead::Leading;
        report_hold(self.queues.keys().copied(), Hold::Resumed);
        for queue in self
            .queues
            .values_mut()
            .filter(|queue| !queue.awaits_reattach)
        {
            queue.end_reattach(now_ms);
        }
        self.end_committed_holds(now_ms, store, effects);
        self.run_all(now_ms, store, effects);
    }

    /// Reports auto-delete queues that have lost their last consumer. Call it once all possible
    /// consumers have reattached, which may be after [`Machine::go`].
    pub fn left(&self, effects: &mut Effects) {
        let left = self.queues.values().filter(|queue| queue.is_left());
        effects.unused.extend(left.map(|queue| queue.id));
    }

    /// Whether [`Machine::go`] was not called yet.
    pub fn is_armed(&self) -> bool {
        self.lead == Lead::Armed
    }

    /// Gives up leadership without requeuing or notifying: sessions reattach their consumers to the
    /// new leader. Shared windows keep their count, since a reattaching consumer is counted in a
    /// new [`crate::Limiter`].
    pub fn step_down(self) {}

    /// Enqueues the messages of the parts that the replica applied. The entry's other ops took
    /// effect in the machine before it was proposed. `location` is the one given to
    /// [`Replica::apply`].
    ///
    /// # Errors
    /// An entry is malformed, which the replica would already have reported.
    pub fn apply_batch(
        &mut self,
        applied: &Applied,
        location: Location,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Result<(), EntryError> {
        for (part, outcome) in &applied.parts {
            let (session, entry) = match part {
                Part::Entry { session, entry, .. } => (session, entry),
                Part::Used(id) => {
                    if let Some(queue) = self.queues.get_mut(id) {
                        queue.use_recorded = true;
                    }
                    continue;
                }
                _ => continue,
            };
            let reader = EntryReader::new(entry)?;
            if *session == SessionId::LEADER && !self.let_out(&reader, now_ms, store, effects) {
                continue;
            }
            self.let_in(&reader);
            if *outcome == PartOutcome::Applied {
                self.apply(entry, location, now_ms, store, effects)?;
            }
        }
        for hold in &applied.committed_holds {
            self.apply_commit(*hold, now_ms, store, effects);
        }
        Ok(())
    }

    /// Applies the Deliver ops of the leader's own part, and frees the keys of its settles. Returns
    /// whether the part also has enqueues.
    fn let_out(
        &mut self,
        reader: &EntryReader<'_>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        let mut enqueues = false;
        for op in reader.ops().map_while(Result::ok) {
            match op.op {
                Op::Enqueue => enqueues = true,
                Op::Deliver(slot) => {
                    let notes = op
                        .notes()
                        .and_then(|records| Notes::decode(&mut ByteReader::new(records)).ok());
                    let Notes {
                        marks, horizon_ms, ..
                    } = notes.unwrap_or_default();
                    let frees_messages = op.end() > 0 || !marks.is_empty() || horizon_ms.is_some();
                    if let Some(id) = reader.queue(slot).filter(|_| frees_messages) {
                        self.with(id, now_ms, store, effects, |queue, ctx| {
                            queue.ahead.commit(&marks);
                            queue.commit_horizon(horizon_ms.unwrap_or(0));
                            queue.may_deliver(op.end(), ctx);
                        });
                    }
                }
                // A purge holds no key, and its ranges can be very long.
                Op::Settle(_, SETTLED_PURGED) | Op::Ttl(_) | Op::Relocated => {}
                Op::Settle(slot, _) | Op::Return(slot) => {
                    let Some(id) = reader.queue(slot) else {
                        continue;
                    };
                    self.with(id, now_ms, store, effects, |queue, ctx| match op.op {
                        Op::Return(_) => {
                            let letters =
                                op.seqs().filter(|it| marked(it.delivery_count).is_some());
                            queue.commit_keys(letters.map(|it| it.seq), ctx);
                        }
                        _ => {
                            let seqs = op
                                .ranges()
                                .flat_map(|it| (it.first..).take(it.count as usize));
                            queue.commit_keys(seqs, ctx);
                        }
                    });
                }
            }
        }
        self.staging.flush();
        enqueues
    }

    /// Subtracts an entry's messages from the `admitted` counts.
    fn let_in(&mut self, reader: &EntryReader<'_>) {
        let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
        let passed_on = reader.passed_on();
        for op in reader.ops().map_while(Result::ok) {
            if op.op != Op::Enqueue {
                continue;
            }
            for slot in op.slots() {
                if let Some((id, next)) = table.get_mut(usize::from(slot))
                    && let Some(queue) = self.queues.get_mut(id)
                {
                    let seq = std::mem::replace(next, next.saturating_add(1));
                    if passed_on.binary_search(&(slot, seq)).is_ok() {
                        let letters = queue.admitted_letters();
                        *letters = letters.saturating_sub(1);
                        continue;
                    }
                    let counted = queue.counted_bytes(op.body_len(), op.overhead());
                    let (messages, bytes) = &mut queue.admitted;
                    *messages = messages.saturating_sub(1);
                    *bytes = bytes.saturating_sub(counted);
                }
            }
        }
    }

    /// Reads what [`Machine::claim`] or [`Machine::settle_ranges`] would read for the messages in
    /// `ranges`, without waiting for the disk. Each call does one slice, and removes the finished
    /// ranges.
    pub fn load(
        &mut self,
        ranges: &mut VecDeque<(QueueId, Range<Seq>)>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        /// Messages and ranges in one slice.
        const SLICE: usize = 8192;
        /// Ranges that may wait for the disk at once.
        const WAITING_MAX: usize = 16;
        let (mut budget, mut waiting) = (SLICE, Vec::new());
        while budget > 0
            && waiting.len() < WAITING_MAX
            && let Some((id, seqs)) = ranges.pop_front()
        {
            let is_done = self.with(id, now_ms, store, effects, |queue, ctx| {
                queue.load_ready(&seqs, &mut budget, ctx)
            });
            budget = budget.saturating_sub(1);
            waiting.extend((is_done == Some(false)).then_some((id, seqs)));
        }
        for range in waiting.into_iter().rev() {
            ranges.push_front(range);
        }
    }

    /// Reassigns to a consumer the messages that it held under the previous leader. They are not
    /// redelivered, and its settles apply. Returns their new delivery numbers in the order of
    /// `held`. `None` means that the message is gone or held by another consumer, so its settle is
    /// ignored.
    ///
    /// Before [`Machine::go`], a consumer can reclaim any live, unclaimed message. Afterwards it
    /// can reclaim only ready messages that were not delivered since. This call delivers nothing:
    /// call [`Machine::run`] once all the session's consumers have reattached. For a session that
    /// arrives after [`Machine::go`], apply its uncommitted settles first, or their messages go to
    /// other consumers meanwhile. A message that a consumer requeued and received again from the
    /// previous leader is reclaimed, and the resent settles do not requeue it again.
    pub fn claim(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        held: &[Seq],
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Vec<Option<u64>> {
        let numbers = self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.claim(slot, held, ctx)
        });
        let mut numbers = numbers.unwrap_or_default();
        numbers.resize(held.len(), None);
        numbers
    }
}

impl Queue {
    /// Takes over restored state.
    pub(super) fn adopt(&mut self, mut state: QueueState, mut notes: Notes, now_ms: u64) {
        if is_observed() {
            let stored = state.levels.iter().flat_map(|runs| runs.ranges());
            stored.for_each(|seqs| report(self.id, || Event::Restored(seqs)));
        }
        self.next_seq = self.next_seq.max(state.next_seq);
        if let Some(stream) = &mut self.stream {
            **stream = Stream::new(self.next_seq);
        }
        self.restored_below = self.next_seq;
        let lines = std::mem::take(&mut notes.lines);
        self.adopt_notes(notes, state.delivered_end, now_ms);
        self.overhead.report(self.id);
        self.journaled_bytes = state.bytes;
        let letters = self.adopt_lines(lines, &mut state);
        self.may_have_restored_expiration = self.stream.is_none();
        self.returns = state
            .returns
            .iter()
            .filter(|(seq, n)| **n > 0 && state.contains(**seq))
            .map(|(seq, n)| (*seq, *n))
            .collect();
        self.restore_retries(&state.returns);
        let counts = state.returns.into_iter();
        let counts = counts
            .filter(|(seq, count)| marked(*count).is_some() && self.returns.contains_key(seq));
        let marks = Vec::from_iter(counts);
        let before = self.ready.messages();
        for (level, runs) in state.levels.into_iter().enumerate() {
            self.ready.restore(level, runs);
        }
        self.tally.inherit(self.ready.messages() - before + letters);
        self.ready.set_bytes(state.bytes);
        self.append_marks(&marks);
        self.restore_ttls(state.ttls);
        self.journaled_messages = self.count_journaled();
    }
}
