//! Attaching and detaching consumers, and requeuing their unacked messages.

use super::{Ctx, Queue};
use crate::consumer::{Consumers, Standing, State};
use crate::history::{Event, report};
use crate::ready::Hot;
use crate::settled::SettledRange;
use crate::{ConsumerSlot, ConsumerSpec, DeadReason, Seq, StoreError};

impl Queue {
    /// Attaches a consumer; fails on an exclusivity conflict, and during a conditional delete.
    /// `before` is its status under an earlier leader.
    pub fn attach(
        &mut self,
        spec: ConsumerSpec,
        before: Option<Standing>,
        now_ms: u64,
    ) -> Result<ConsumerSlot, ()> {
        if spec.passive {
            return Ok(self.consumers.add(spec).1);
        }
        let is_sole_consumer =
            self.consumers.attached == 0 && !self.settings.single_active_consumer;
        let has_conflict = self.consumers.exclusive || (spec.exclusive && !is_sole_consumer);
        // The client has looked the queue up before it lost its name, or has missed its cancel.
        let has_ended = self.settings.expires_ms == Some(0);
        if has_conflict || has_ended || self.has_conditional_delete {
            return Err(());
        }
        self.used(now_ms);
        self.had_consumer |= !spec.link.is_mover();
        self.consumers.exclusive = spec.exclusive;
        let start = spec.start;
        let (index, slot) = self.consumers.add(spec);
        self.begin(index, start);
        self.consumers.attached += 1;
        if self.settings.single_active_consumer {
            self.consumers.arrive(index, before.map(|b| b.arrival));
            let was_active = before.is_some_and(|b| b.active);
            let keeps = was_active && !self.consumers.kept;
            if keeps || self.consumers.single.is_none() {
                self.consumers.kept |= keeps;
                self.consumers.make_single(Some(index));
            } else if before.is_none_or(|b| b.active) {
                // The consumer is new or was replaced while away. Update it, so that the next
                // leader does not see two active consumers.
                self.consumers.report_standing(index);
            }
        } else {
            if before.is_some()
                && let Some(consumer) = self.consumers.get(index)
            {
                // Single active consumer was turned off since the previous leader.
                consumer.spec.link.stands(consumer.spec.handle, None);
            }
            self.consumers.activate(index);
        }
        Ok(slot)
    }

    /// basic.cancel. Stops deliveries; the consumer keeps its unacked messages.
    pub fn detach(&mut self, slot: ConsumerSlot, ctx: &mut Ctx<'_>) {
        if self.consumers.find(slot).is_none() {
            return;
        }
        self.stop_deliveries(slot, ctx);
        if let Some(stream) = &mut self.stream {
            stream.groups.leave(slot.index);
        }
        self.consumers.remove_if_empty(slot);
        if self.consumers.single == Some(slot.index) {
            let next = self.consumers.next_single();
            self.consumers.make_single(next);
        }
    }

    /// Stops deliveries to a consumer whose channel is closing. A single active consumer gets no
    /// successor until [`Queue::release`].
    pub fn stop_deliveries(&mut self, slot: ConsumerSlot, ctx: &mut Ctx<'_>) {
        let Some(consumer) = self.consumers.find(slot) else {
            return;
        };
        let attached = consumer.state != State::Holding;
        let exclusive = consumer.spec.exclusive;
        self.consumers.deactivate(slot.index, State::Holding);
        if attached {
            self.end_reading(slot.index);
            self.consumers.attached = self.consumers.attached.saturating_sub(1);
            if exclusive {
                self.consumers.exclusive = false;
            }
            self.consumers.depart(slot.index);
            self.last_used_ms = ctx.now_ms;
            self.leave_to_movers(ctx);
            if !ctx.is_armed && self.is_left() {
                ctx.effects.unused.push(self.id);
            }
        }
    }

    /// Keeps an auto-delete queue whose remaining consumers are all movers until a client has
    /// consumed again. A mover stops consuming whenever it pauses, reconnects or changes its node.
    /// The same holds if a restore has disconnected the last consumer.
    fn leave_to_movers(&mut self, ctx: &mut Ctx<'_>) {
        let is_abandoned = self.consumers.attached == 0 && !self.settings.is_held();
        if !self.settings.auto_delete || !self.had_consumer || is_abandoned {
            return;
        }
        let has_client = self.consumers.iter().any(|(_, consumer)| {
            consumer.state != State::Holding && !consumer.spec.link.is_mover()
        });
        if has_client {
            return;
        }
        self.had_consumer = false;
        // Creating the queue again clears the replicas' mark.
        if self.use_recorded {
            self.use_recorded = false;
            ctx.effects
                .created
                .push((self.id, self.settings.max_priority));
        }
    }

    /// Whether this is an auto-delete queue that has lost its last consumer. Movers do not count.
    pub fn is_left(&self) -> bool {
        self.consumers.attached == 0 && self.settings.auto_delete && self.had_consumer
    }

    /// Removes a consumer and requeues its messages at their original positions. If `claimable`, it
    /// may reattach and reclaim them.
    pub fn release(&mut self, slot: ConsumerSlot, claimable: bool, ctx: &mut Ctx<'_>) {
        let unsent = self.take_unsent(slot, ctx);
        let count = self.consumers.find(slot).map_or(0, |c| c.unacked_len);
        if self.releases_in_slices(count, ctx) {
            self.come_back_from(unsent, true, true, ctx);
            self.requeue_all(slot, count, claimable);
            return self.detach(slot, ctx);
        }
        let Some(consumer) = self.consumers.find(slot) else {
            return;
        };
        let mut held = Vec::with_capacity(consumer.unacked_len as usize);
        consumer.take(0, u64::MAX, &mut held);
        held.iter_mut().for_each(|hot| hot.claimable = claimable);
        let limiter = consumer.spec.limiter.clone();
        if let Some(limiter) = limiter {
            ctx.effects.wakes.extend(limiter.settled(held.len() as u32));
        }
        let is_mover = self.is_mover(slot);
        let has_failed = claimable || self.fails_on_release(slot);
        self.count_lost(slot, &held, ctx);
        self.detach(slot, ctx);
        self.come_back_from(held, has_failed, is_mover, ctx);
        if !unsent.is_empty() {
            self.come_back_from(unsent, true, true, ctx);
        }
    }

    /// Cancels and removes every consumer, and deletes the messages that they hold. A session of a
    /// cluster also tracks passive and cancelled consumers, so it is told of them too.
    pub fn delete_consumers(&mut self, is_replicated: bool, ctx: &mut Ctx<'_>) {
        let slots = self.consumers.iter().map(|(index, consumer)| {
            if is_replicated || !consumer.spec.passive && consumer.state != State::Holding {
                consumer.spec.link.cancelled(consumer.spec.handle);
            }
            ConsumerSlot {
                index,
                generation: consumer.generation,
            }
        });
        for slot in Vec::from_iter(slots) {
            let mut held = Vec::new();
            if let Some(consumer) = self.consumers.find(slot) {
                consumer.take(0, u64::MAX, &mut held);
            }
            self.gave_up(slot, held.len() as u32, ctx);
            self.detach(slot, ctx);
            for hot in held {
                self.uncount_unacked(&hot);
                self.leave(&hot, crate::account::Reason::Deleted, ctx);
            }
        }
    }

    /// Takes the deliveries that never reached a consumer's client, if the queue has a delivery
    /// limit that they would use up.
    fn take_unsent(&mut self, slot: ConsumerSlot, ctx: &mut Ctx<'_>) -> Vec<Hot> {
        let mut unsent = Vec::new();
        if self.settings.delivery_limit.is_some()
            && let Some(consumer) = self.consumers.find(slot)
        {
            consumer.take(consumer.unsent_from, u64::MAX, &mut unsent);
            if let Some(limiter) = &consumer.spec.limiter {
                ctx.effects
                    .wakes
                    .extend(limiter.settled(unsent.len() as u32));
            }
        }
        unsent
    }

    /// Messages that come back: to their places, or out if they came back too often. `has_failed` says that they were
    /// rejected or lost their channel.
    pub fn come_back(&mut self, held: Vec<Hot>, has_failed: bool, ctx: &mut Ctx<'_>) {
        self.come_back_from(held, has_failed, false, ctx);
    }

    pub(super) fn is_mover(&mut self, slot: ConsumerSlot) -> bool {
        self.consumers
            .find(slot)
            .is_some_and(|it| it.spec.link.is_mover())
    }

    /// As [`Queue::come_back`]. `is_uncounted` is for deliveries that never reached a client, and
    /// for those of a mover that lost its channel.
    pub(super) fn come_back_from(
        &mut self,
        mut held: Vec<Hot>,
        has_failed: bool,
        is_uncounted: bool,
        ctx: &mut Ctx<'_>,
    ) {
        if self.stream.is_some() {
            return self.let_go(&held);
        }
        let is_exponential = || ctx.store.dispatch_rules(self.id).is_backoff_exponential;
        let limit = self.settings.delivery_limit;
        // The consumer of a claimable message may still have it, so that one does not wait.
        let may_wait = held
            .first()
            .is_some_and(|hot| !(has_failed && hot.claimable));
        let retry = may_wait.then(|| ctx.store.retry(self.id)).flatten();
        let counts = match retry {
            _ if is_uncounted => false,
            Some(retry) if retry.applies(has_failed) && is_exponential() => true,
            // As in RabbitMQ 4.3, only failed deliveries count.
            Some(_) => has_failed,
            None if self.counts_only_failures => has_failed,
            None => self.settings.count_deliveries || limit.is_some(),
        };
        if self.counts_only_failures && !counts && !is_uncounted {
            self.note_uncounted_requeues(&held, ctx);
        }
        let retry = retry.filter(|retry| retry.applies(has_failed));
        if retry.is_none() {
            self.ready.note_requeued(&held);
            self.waiting.note_requeued(&held, ctx.now_ms);
        }
        let mut counted = Vec::new();
        held.sort_unstable_by_key(|hot| hot.seq);
        // Filter in place: a consumer without a prefetch limit may have held a million messages.
        let dead = held.extract_if(.., |hot| {
            self.uncount_unacked(hot);
            hot.redelivered = true;
            report(self.id, || Event::Returned(hot.seq));
            if !counts {
                if limit.is_some() && hot.location.is_journaled() {
                    // The log may have counted this delivery in advance.
                    counted.push((hot.seq, hot.returns));
                }
                return false;
            }
            hot.returns = hot.returns.saturating_add(1);
            let over = limit.is_some_and(|limit| hot.returns > limit);
            let lives_on = !over || self.settings.discards_to_letter(DeadReason::DeliveryLimit);
            if lives_on && hot.location.is_journaled() {
                counted.push((hot.seq, hot.returns));
            }
            over
        });
        let dead: Vec<Hot> = dead.collect();
        if may_wait && self.amendments.is_some() {
            self.await_delivery_times(&mut held, &mut counted, ctx);
        }
        match retry {
            Some(retry) => self.delay_retries(held, retry, &mut counted, ctx),
            None => self.ready.put_all_back(held),
        }
        ctx.effects.journal.returned(self.id, &counted);
        // Discard after journaling the counts, because a dead-letter mark may replace a count.
        for hot in dead {
            self.discard(hot, DeadReason::DeliveryLimit, ctx);
        }
    }

    /// Takes unacked messages from a consumer and frees their prefetch slots.
    pub fn take_held(
        &mut self,
        slot: ConsumerSlot,
        first: u64,
        count: u32,
        ctx: &mut Ctx<'_>,
        out: &mut Vec<Hot>,
    ) {
        let Some(consumer) = self.consumers.find(slot) else {
            return;
        };
        let before = out.len();
        consumer.take(first, u64::from(count), out);
        self.gave_up(slot, (out.len() - before) as u32, ctx);
    }

    /// As [`Queue::take_held`], by the messages' numbers in the queue.
    pub fn take_held_seqs(
        &mut self,
        slot: ConsumerSlot,
        range: &SettledRange,
        ctx: &mut Ctx<'_>,
        out: &mut Vec<Hot>,
    ) {
        let Some(consumer) = self.consumers.find(slot) else {
            return;
        };
        let before = out.len();
        consumer.take_seqs(range.number, range.first, range.count, out);
        self.gave_up(slot, (out.len() - before) as u32, ctx);
    }

    /// Frees `taken` prefetch slots of a consumer.
    pub(super) fn gave_up(&mut self, slot: ConsumerSlot, taken: u32, ctx: &mut Ctx<'_>) {
        let Some(consumer) = self.consumers.find(slot).filter(|_| taken > 0) else {
            return;
        };
        if let Some(limiter) = &consumer.spec.limiter {
            ctx.effects.wakes.extend(limiter.settled(taken));
        }
        if consumer.state == State::Prefetch && !consumer.window_full() {
            self.consumers.activate(slot.index);
        } else if consumer.state == State::Holding
            && consumer.unacked_len == 0
            && !consumer.spec.passive
            && self.consumers.single != Some(slot.index)
        {
            self.consumers.remove(slot.index);
        }
    }

    /// See [`crate::Machine::settle_lost`].
    pub fn settle_lost(&mut self, slot: ConsumerSlot, count: u32) {
        if let Some(consumer) = self.consumers.find(slot) {
            consumer.lost = consumer.lost.saturating_sub(count);
            if consumer.state == State::Prefetch && !consumer.window_full() {
                self.consumers.activate(slot.index);
            }
        }
    }

    /// Takes ready messages by sequence number, regardless of which consumer had them before.
    /// A requeue takes only claimable ones, because the return of any other was already counted.
    pub fn take_waiting(
        &mut self,
        first: Seq,
        count: u32,
        is_requeue: bool,
        ctx: &mut Ctx<'_>,
        out: &mut Vec<Hot>,
    ) -> Result<(), StoreError> {
        if self.stream.is_some() {
            // The delivery was already settled, or its consumer is gone.
            return Ok(());
        }
        self.finish_requeue(ctx);
        let end = first.saturating_add(u64::from(count));
        let before = out.len();
        if !is_requeue && let Some(parked) = &mut self.parked {
            parked.take(first..end, out);
        }
        let (ready, refill, _) = self.refill(ctx.store);
        let result = ready.take(
            &refill,
            first,
            end,
            &|hot| !is_requeue || hot.claimable,
            out,
        );
        for hot in out.iter().skip(before) {
            // Count the message as unacked, so that it is settled like a held one.
            self.unacked += 1;
            self.unacked_bytes += u64::from(hot.size);
        }
        result
    }

    /// Reassigns to a consumer the messages that it held before a leader change or before its node
    /// became unreachable, if they are ready and were not delivered since. Returns their new
    /// delivery numbers. An unreadable message gets none and is redelivered.
    pub fn claim(
        &mut self,
        slot: ConsumerSlot,
        held: &[Seq],
        ctx: &mut Ctx<'_>,
    ) -> Vec<Option<u64>> {
        if self.stream.is_some() {
            return self.hold_read(slot, held);
        }
        self.finish_requeue(ctx);
        let mut numbers = Vec::with_capacity(held.len());
        let mut got = Vec::new();
        let is_mover = self.is_mover(slot);
        for stretch in held.chunk_by(|a, b| a.checked_add(1) == Some(*b)) {
            let Some(&first) = stretch.first() else {
                continue;
            };
            let end = first.saturating_add(stretch.len() as u64);
            let end = end.min(self.delivered_end);
            got.clear();
            if self.consumers.find(slot).is_some() {
                let (ready, refill, _) = self.refill(ctx.store);
                // The messages that were taken before an error have left the queue.
                if let Err(error) = ready.take(&refill, first, end, &|hot| hot.claimable, &mut got)
                {
                    ctx.effects.failure.get_or_insert(error);
                }
            }
            got.sort_unstable_by_key(|hot| hot.seq);
            let mut got = got.drain(..).peekable();
            for seq in stretch {
                let mut hot = got.next_if(|hot| hot.seq == *seq);
                match &mut hot {
                    Some(hot) if is_mover => self.cap_count(hot),
                    Some(hot) => self.uncount_delivery(hot),
                    None => {}
                }
                numbers.push(hot.and_then(|hot| self.hold_again(slot, hot)));
            }
        }
        numbers
    }

    pub(super) fn hold_again(&mut self, slot: ConsumerSlot, mut hot: Hot) -> Option<u64> {
        let consumer = self.consumers.find(slot)?;
        if let Some(limiter) = &consumer.spec.limiter {
            limiter.occupy(1);
        }
        self.unacked += 1;
        self.unacked_bytes += u64::from(hot.size);
        (hot.redelivered, hot.claimable) = (false, false);
        report(self.id, || Event::Reclaimed(hot.seq));
        if hot.location.is_some() {
            hot.message = None;
        }
        Some(consumer.hold(hot))
    }

    /// See [`crate::Machine::grant`].
    pub fn grant(&mut self, slot: ConsumerSlot, places: u32, ctx: &mut Ctx<'_>) -> u32 {
        let Some(consumer) = self.consumers.find(slot) else {
            return places;
        };
        let Some(window) = consumer.spec.limiter.clone() else {
            return places;
        };
        let promised = std::mem::take(&mut consumer.promised);
        consumer.note_grant(places);
        let is_served = !matches!(
            consumer.state,
            State::Standby | State::Yielding | State::Holding
        );
        self.consumers.promised -= u64::from(promised);
        window.grant(places);
        if is_served && places == 0 {
            self.consumers.deactivate(slot.index, State::Waiting);
        } else if is_served {
            self.consumers.activate(slot.index);
            self.consumers.served = Some((slot.index, promised.clamp(1, places)));
        }
        self.run(ctx);
        self.consumers.served = None;
        if let Some(consumer) = self.consumers.find(slot) {
            consumer.note_grant_used(places, ctx.now_ms);
        }
        window.take_unused()
    }

    /// See [`crate::QueueRef::backlog`].
    pub fn backlog(&self, slot: ConsumerSlot) -> Option<u64> {
        let consumer = self.consumers.peek(slot).filter(|it| !it.spec.passive)?;
        let is_yielding = self.ready.is_rabbitmq_4() && self.consumers.has_newcomer;
        Some(match consumer.state {
            State::Standby | State::Yielding | State::Holding => 0,
            _ if self.consumers.awaits_predecessor() => 0,
            _ if is_yielding || self.is_paused || self.settings.is_held() => 0,
            _ if self.stream.is_some() => self.unread(slot.index),
            _ if self.expects_delivery(true) => 1,
            _ => self.ready.available() + self.returning_messages(),
        })
    }

    /// Resumes a waiting consumer, and delivers to it for one turn.
    pub fn resume(&mut self, slot: ConsumerSlot, ctx: &mut Ctx<'_>) {
        if let Some(consumer) = self.consumers.find(slot) {
            consumer.note_resumed(ctx.now_ms);
            let length = consumer
                .spec
                .limiter
                .as_ref()
                .and_then(|it| it.turn_length());
            consumer.turn_left = Some(length.unwrap_or(u32::MAX));
            if matches!(consumer.state, State::Waiting | State::Awaiting(_)) {
                if consumer.window_full() && consumer.promised == 0 {
                    self.consumers.deactivate(slot.index, State::Prefetch)
                } else {
                    self.consumers.activate(slot.index)
                }
            }
        }
        self.run(ctx);
        if let Some(consumer) = self.consumers.find(slot) {
            consumer.turn_left = None;
        }
    }
}

impl Consumers {
    /// Whether deliveries wait for the acks of a single active consumer that is to be replaced.
    pub(super) fn is_yielding(&self) -> bool {
        let at = |index: Option<u32>| self.at(index?);
        self.has_newcomer
            && at(self.single)
                .zip(at(self.next_single()))
                .is_some_and(|(active, best)| {
                    active.spec.priority < best.spec.priority && active.unacked_len > 0
                })
    }

    /// Replaces the single active consumer with one of higher priority. Returns `false` while that
    /// waits for the active one to settle its messages; nothing may be delivered meanwhile.
    pub(super) fn yield_to_priority(&mut self) -> bool {
        if let Some((active, best)) = self.single.zip(self.next_single())
            && let Some(priority) = self.get(best).map(|it| it.spec.priority)
            && let Some(active) = self.get(active).filter(|it| it.spec.priority < priority)
        {
            if active.unacked_len > 0 {
                return false;
            }
            // A consumer whose channel is closing gets its successor when it is released.
            if active.state != State::Holding {
                self.make_single(Some(best));
            }
        }
        self.has_newcomer = false;
        true
    }

    pub(crate) fn remove_if_empty(&mut self, slot: ConsumerSlot) {
        if self
            .find(slot)
            .is_some_and(|c| c.unacked_len == 0 && c.state == State::Holding)
        {
            self.remove(slot.index);
        }
    }
}
