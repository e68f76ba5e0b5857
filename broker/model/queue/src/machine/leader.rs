//! Leader-only operations: consumers, gets, purges and timers.

use std::cmp::Reverse;
use std::sync::Arc;

use leveret_bytes::QueueId;

use super::{Effects, GetResult, Lead, MOVED_AT_ONCE, Machine};
use crate::account::Reason;
use crate::history::{Event, report};
use crate::{ConsumerSlot, ConsumerSpec, DeadReason, Limiter, Seq, Standing, Store, Waiter};

impl Machine {
    /// basic.consume. Returns `None` on an exclusivity conflict, or if the queue is being deleted
    /// or does not exist.
    pub fn consume(
        &mut self,
        id: QueueId,
        spec: ConsumerSpec,
        now_ms: u64,
    ) -> Option<ConsumerSlot> {
        self.queues.get_mut(&id)?.attach(spec, None, now_ms).ok()
    }

    /// [`Machine::consume`] for a reattaching consumer. Before [`Machine::go`], a single active
    /// consumer keeps its role.
    pub fn consume_again(
        &mut self,
        id: QueueId,
        spec: ConsumerSpec,
        before: Standing,
        now_ms: u64,
    ) -> Option<ConsumerSlot> {
        let queue = self.queues.get_mut(&id)?;
        queue.attach(spec, Some(before), now_ms).ok()
    }

    /// Replicates that an auto-delete queue has a consumer, so that later leaders know. Returns
    /// true if this is not committed yet. The consume-ok must then wait until
    /// [`Machine::apply_batch`] has applied it.
    pub fn note_use(&mut self, id: QueueId, effects: &mut Effects) -> bool {
        let Some(queue) = self.queues.get(&id) else {
            return false;
        };
        if !queue.settings.auto_delete || queue.use_recorded {
            return false;
        }
        self.announce(id, effects);
        effects.used.push(id);
        true
    }

    /// Undoes [`Machine::note_use`] for a queue that the following [`Machine::touch`] keeps, so that
    /// later leaders keep it too.
    pub fn forget_use(&mut self, id: QueueId, effects: &mut Effects) {
        let queue = self.queues.get_mut(&id);
        if let Some(queue) = queue.filter(|queue| queue.is_left() && queue.is_ending()) {
            (queue.announced, queue.use_recorded) = (false, false);
            self.announce(id, effects);
        }
    }

    /// Undoes [`Machine::used_below`] for a queue that has moved in since the group was recreated.
    pub fn trust_recorded_use(&mut self, id: QueueId) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.had_consumer = queue.use_recorded;
        }
    }

    /// The sequence number at which a new stream consumer starts; `None` for other consumers. Pass
    /// it to the next leader as [`crate::Start::After`] the preceding number. Otherwise a consumer
    /// without deliveries would miss the messages published in between.
    pub fn goes_on_with(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Option<Seq> {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.goes_on_with(slot, ctx).unwrap_or_else(|error| {
                ctx.effects.failure.get_or_insert(error);
                None
            })
        })?
    }

    /// Delivers ready messages. Call it after [`Machine::consume`], once consume-ok is in flight.
    pub fn run(&mut self, id: QueueId, now_ms: u64, store: &dyn Store, effects: &mut Effects) {
        self.with(id, now_ms, store, effects, |queue, ctx| queue.run(ctx));
    }

    /// basic.cancel. The consumer keeps its unacked messages.
    pub fn cancel(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.detach(slot, ctx);
            queue.run(ctx);
        });
    }

    /// Stops deliveries to a consumer whose channel is closing; [`Machine::release`] must follow.
    /// Requeued messages then do not go to the channel's other consumers, and the successor of a
    /// single active consumer gets them first.
    pub fn stop_deliveries(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.stop_deliveries(slot, ctx);
        });
    }

    /// Says that a consumer has exceeded `timeout_ms` and gets no messages, or with `None` that
    /// its client has responded. The requeue of the late deliveries must follow this call.
    pub fn set_late(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        timeout_ms: Option<u64>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.consumers.set_late(slot, timeout_ms);
            // A run before the requeue could give newer messages to the next single active
            // consumer.
            if timeout_ms.is_none() {
                queue.run(ctx);
            }
        });
    }

    /// Says that a consumer's client holds `count` further deliveries that the queue has taken back.
    /// They keep their prefetch slots until [`Machine::settle_lost`].
    pub fn add_lost(&mut self, id: QueueId, slot: ConsumerSlot, count: u32) {
        let queue = self.queues.get_mut(&id);
        if let Some(consumer) = queue.and_then(|queue| queue.consumers.find(slot)) {
            consumer.lost = consumer.lost.saturating_add(count);
        }
    }

    /// Frees the prefetch slots of `count` deliveries of [`Machine::add_lost`].
    pub fn settle_lost(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        count: u32,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.settle_lost(slot, count);
            queue.run(ctx);
        });
    }

    /// Says that a consumer's deliveries from number `first` on never reached its client. The
    /// [`Machine::release`] that follows does not count them towards a delivery limit.
    pub fn mark_unsent(&mut self, id: QueueId, slot: ConsumerSlot, first: u64) {
        let queue = self.queues.get_mut(&id);
        if let Some(consumer) = queue.and_then(|queue| queue.consumers.find(slot)) {
            consumer.unsent_from = first;
        }
    }

    /// Removes the consumer of a closed channel and requeues its unacked messages.
    pub fn release(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.keep_held(id, slot, now_ms, store, effects);
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.release(slot, false, ctx);
            queue.run(ctx);
        });
    }

    /// Like [`Machine::release`], for a consumer whose node is unreachable. If it returns, it can
    /// reclaim the messages that were not redelivered meanwhile.
    pub fn give_up(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.keep_held(id, slot, now_ms, store, effects);
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.release(slot, true, ctx);
            queue.run(ctx);
        });
    }

    /// basic.get. The passive consumer `holder` holds the message until it is settled; without one
    /// it is settled at once. Returns nothing before [`Machine::go`]. The call may need repeating
    /// ([`Effects::is_unfinished`]).
    pub fn get(
        &mut self,
        id: QueueId,
        holder: Option<ConsumerSlot>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> Option<GetResult> {
        if self.lead == Lead::Armed {
            return None;
        }
        self.with(id, now_ms, store, effects, |queue, ctx| {
            if holder.is_some_and(|slot| queue.consumers.find(slot).is_none()) {
                return None;
            }
            let hot = match queue.get(ctx) {
                Ok(hot) => hot?,
                Err(error) => {
                    ctx.effects.failure.get_or_insert(error);
                    return None;
                }
            };
            let message = queue.amended(hot.seq, hot.message.clone()?);
            let mut result = GetResult {
                message,
                seq: hot.seq,
                number: 0,
                redelivered: hot.redelivered,
                delivery_count: (queue.settings.count_deliveries && hot.returns > 0)
                    .then_some(hot.returns),
                remaining: 0,
            };
            queue.log_delivery(&hot, holder.map(|slot| slot.index), ctx);
            report(id, || Event::Delivered(hot.seq));
            match holder.and_then(|slot| queue.consumers.find(slot)) {
                Some(holder) => {
                    if holder.spec.no_ack {
                        queue.counters.got_no_ack += 1
                    } else {
                        queue.counters.got += 1
                    }
                    queue.unacked += 1;
                    queue.unacked_bytes += u64::from(hot.size);
                    result.number = holder.hold(hot);
                }
                None => {
                    queue.counters.got_no_ack += 1;
                    queue.leave(&hot, Reason::Acknowledged, ctx);
                }
            }
            // The following messages may already have expired.
            queue.run(ctx);
            result.remaining = queue.ready.messages();
            Some(result)
        })?
    }

    /// queue.purge. Drops the ready messages and returns their number. Does nothing before
    /// [`Machine::go`].
    pub fn purge(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u64 {
        if self.lead == Lead::Armed {
            return 0;
        }
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.purge_as(crate::account::Reason::Purged, ctx)
        })
        .unwrap_or(0)
    }

    /// Puts a consumer under its channel's shared prefetch window, counting its unacked messages.
    pub fn share_window(&mut self, id: QueueId, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        if let Some(queue) = self.queues.get_mut(&id)
            && let Some(consumer) = queue.consumers.find(slot)
        {
            limiter.occupy(consumer.unacked_len);
            consumer.spec.limiter = Some(Arc::clone(limiter));
        }
    }

    /// A declare was seen: restarts `x-expires`. An auto-delete queue that only waited for its dead
    /// letters stays for its next consumer, as a new queue would.
    pub fn touch(&mut self, id: QueueId, now_ms: u64) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.had_consumer &= !(queue.is_left() && queue.is_ending());
            queue.used(now_ms);
        }
    }

    /// Applies a session's grant of prefetch slots ([`Limiter::granted`]). After a grant of 0, the
    /// session reports when slots become free. Returns the number of unused slots.
    pub fn grant(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        places: u32,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> u32 {
        let left = self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.grant(slot, places, ctx)
        });
        left.unwrap_or(places)
    }

    /// Resumes a consumer that waited for credit or for its channel's window.
    pub fn resume(
        &mut self,
        waiter: Waiter,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(waiter.queue, now_ms, store, effects, |queue, ctx| {
            queue.resume(waiter.consumer, ctx);
        });
    }

    /// Settles a dead letter that its targets have stored, or that had no target.
    pub fn dead_lettered(
        &mut self,
        id: QueueId,
        seq: Seq,
        reason: DeadReason,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.dead_lettered(seq, reason, ctx);
        });
    }

    /// When [`Machine::tick`] has something to do next.
    pub fn next_timer_ms(&self) -> Option<u64> {
        self.timers.peek().map(|Reverse((at, _))| *at)
    }

    /// Runs the message and queue expiry timers due by `now_ms`. Stops after `max` timers or a
    /// slice of messages, so that the lock is released.
    pub fn tick(&mut self, now_ms: u64, max: usize, store: &dyn Store, effects: &mut Effects) {
        let mut moved = 0;
        effects.requeues = Default::default();
        for _ in 0..if self.lead == Lead::Armed { 0 } else { max } {
            match self.timers.peek() {
                Some(Reverse((at, _))) if *at <= now_ms => {}
                _ => return,
            }
            let Some(Reverse((at, id))) = self.timers.pop() else {
                return;
            };
            let here = self.with(id, now_ms, store, effects, |queue, ctx| {
                if queue.timer_ms == at {
                    if queue.awaits_reattach {
                        // The end of the wait sets the timer again.

                        queue.timer_ms = u64::MAX;
                        0
                    } else {
                        queue.moved_by(|queue| queue.tick(ctx))
                    }
                } else {
                    0
                }
            });
            moved += here.unwrap_or(0);
            if moved >= MOVED_AT_ONCE
                || effects.reads.is_spent(now_ms)
                || effects.requeues.left(now_ms) == 0
            {
                return;
            }
        }
    }

    /// Copies messages out of entries that only they pin, to relieve memory pressure. Each call
    /// handles one slice of `queues` and removes it from the list, so that the lock is released
    /// between calls.
    pub fn unpin(&mut self, queues: &mut Vec<QueueId>) -> usize {
        /// Messages examined per call: one or two milliseconds of work.
        const EXAMINED_MAX: usize = 16 * 1024;
        let (mut examined, mut moved) = (0, 0);
        while examined < EXAMINED_MAX
            && let Some(id) = queues.pop()
        {
            let Some(queue) = self.queues.get_mut(&id) else {
                continue;
            };
            if queue.consumers.attached == 0 && queue.stream.is_none() {
                examined += queue.ready.pack_heads(&queue.inherited);
            }
            let held = queue.consumers.iter_mut().flat_map(|c| c.held_mut());
            for hot in queue.ready.hot_mut().chain(held) {
                examined += 1;
                moved += usize::from(hot.unpin());
            }
            if let Some(stream) = &mut queue.stream {
                moved += stream.forget();
            }
        }
        moved
    }
}
