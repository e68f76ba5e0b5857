//! Delivery of ready messages to consumers, staged by connection.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::expiry::{Expire, Quota};
use super::{Ctx, Queue};
use crate::consumer::{STALL_MS, State};
use crate::history::{Event, report};
use crate::ready::{Hot, push_with};
use crate::{ConsumerSlot, DELIVERIES_KEPT, Delivery, Link, StoreError, Waiter};

/// The number of stages or consumers up to which a linear search is cheap.
const SEARCH_MAX: usize = 16;

/// The staged deliveries of one connection.
pub(super) struct Stage {
    link: Arc<dyn Link>,
    pub deliveries: Vec<Delivery>,
    /// The connection's estimated remaining credit in bytes.
    pub room: isize,
}

/// Groups deliveries by connection, so that each receives one batch in queue order.
#[derive(Default)]
pub(crate) struct Staging {
    stages: Vec<Stage>,
    /// The positions of the stages beyond the first [`SEARCH_MAX`], by the address of their link.
    further: FxHashMap<usize, usize>,
    /// Incremented by each flush.
    round: u64,
    /// Emptied buffers of deliveries.
    spare: Vec<Vec<Delivery>>,
}

/// A consumer's cached stage index, valid for one round.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Place {
    /// Counted from 1.
    round: u64,
    at: usize,
}

impl std::fmt::Debug for Staging {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Staging({} stages)", self.stages.len())
    }
}

impl Staging {
    /// The stage of a consumer.
    #[inline]
    pub(super) fn of(&mut self, place: &mut Place, link: &Arc<dyn Link>) -> Option<&mut Stage> {
        if place.round != self.round + 1 {
            *place = Place {
                round: self.round + 1,
                at: self.find(link),
            };
        }
        self.stages.get_mut(place.at)
    }

    fn find(&mut self, link: &Arc<dyn Link>) -> usize {
        let mut first = self.stages.iter().take(SEARCH_MAX);
        if let Some(at) = first.position(|s| Arc::ptr_eq(&s.link, link)) {
            return at;
        }
        if self.stages.len() >= SEARCH_MAX {
            let known = self.further.entry(Arc::as_ptr(link).addr());
            let at = *known.or_insert(self.stages.len());
            if at < self.stages.len() {
                return at;
            }
        }
        self.stages.push(Stage {
            link: Arc::clone(link),
            deliveries: self.spare.pop().unwrap_or_default(),
            room: 0,
        });
        self.stages.len() - 1
    }

    /// Passes staged deliveries to their connections.
    pub fn flush(&mut self) {
        /// The number of buffers kept for reuse.
        const SPARES: usize = 4;
        self.round += 1;
        if !self.further.is_empty() {
            self.further = FxHashMap::default();
        }
        for mut stage in self.stages.drain(..) {
            if !stage.deliveries.is_empty() {
                stage.link.deliver(&mut stage.deliveries);
            }
            let places = stage.deliveries.capacity();
            if self.spare.len() < SPARES && (1..=DELIVERIES_KEPT).contains(&places) {
                self.spare.push(stage.deliveries);
            }
        }
    }

    /// Calls [`Self::flush`] once there are enough stages to make the linear search costly.
    pub fn flush_if_many(&mut self) {
        if self.stages.len() >= SEARCH_MAX {
            self.flush();
        }
    }
}

/// Rough bytes of the frames around a delivered body.
pub(super) const DELIVERY_OVERHEAD: isize = 160;

impl Queue {
    /// Delivers ready messages. Returns `false` if the timer has to continue the work.
    pub(super) fn deliver(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        if self.ready.is_rabbitmq_4()
            && self.consumers.has_newcomer
            && !self.consumers.yield_to_priority()
        {
            return Ok(true);
        }
        if self.consumers.awaits_predecessor() || self.pauses_for_retries(ctx) {
            return Ok(true);
        }
        let turn = self.turn;
        let finished = self.hand_out(ctx);
        if self.turn != turn {
            self.stay_ahead(ctx);
        }
        if self.consumers.attached as usize > SEARCH_MAX {
            self.skip_exhausted(ctx);
        }
        finished
    }

    /// Deactivates the leading consumers that can take nothing, as the next message would. Each
    /// search for a ready consumer would otherwise pass them again.
    fn skip_exhausted(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(index) = self.consumers.next_exhausted() {
            if self.may_take(index, ctx) {
                return self.give_back_place(index);
            }
        }
    }

    fn hand_out(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        // One quota covers the whole loop, because expired messages may lie between delivered ones.
        let mut quota = Quota::expired();
        let mut deliveries = Quota::surplus();
        while let Some(index) = self.consumers.next() {
            if deliveries.is_over() {
                return Ok(false);
            }
            if self.expires() {
                // A new message that can be delivered at once does not expire, even with a TTL of
                // zero. Older ones are checked first.
                if !self.expire(ctx, Expire::ForDelivery, &mut quota)? {
                    return Ok(false);
                }
            }
            let promised = if self.is_near_limit() {
                0
            } else {
                self.consumers.promised_elsewhere()
            };
            if self.ready.available() <= promised {
                break;
            }
            // Check the watermark before requesting a prefetch slot, which would otherwise be
            // returned and requested again until the commit.
            let next = self.ready.next_seq();
            if let Some(seq) = next.filter(|seq| !self.ahead.covers(*seq)) {
                ctx.effects.is_awaited = true;
                self.cover(seq, ctx);
                return Ok(true);
            }
            if next.is_some_and(|seq| self.awaits_bound(seq, ctx)) {
                return Ok(true);
            }
            if !self.may_take(index, ctx) {
                continue;
            }
            let (ready, refill, _) = self.refill(ctx.store);
            if let Err(error) = ready.front(&refill).map(|_| ()) {
                self.give_back_place(index);
                return Err(error);
            }
            let Some(hot) = self.ready.pop() else {
                self.give_back_place(index);
                break;
            };
            deliveries.take(&hot);
            if self.is_over_delivery_limit(&hot) {
                self.give_back_place(index);
                self.discard(hot, crate::DeadReason::DeliveryLimit, ctx);
                continue;
            }
            self.hand_over(index, hot, ctx);
            self.consumers.rotate();
        }
        Ok(true)
    }

    /// Whether a length limit forbids reserving messages for pending grants. The queue would
    /// exceed the limit while other consumers have free slots.
    #[inline]
    fn is_near_limit(&self) -> bool {
        // Half the limit is left for a burst. Admission counts a reserved message only if messages
        // may wait for a rate or a key.
        self.has_length_limit()
            && (self.is_half_full() || self.refuses_at_limit() && self.may_wait())
    }

    pub(super) fn give_back_place(&mut self, index: u32) {
        if let Some(consumer) = self.consumers.get(index)
            && !consumer.spec.no_ack
            && let Some(limiter) = &consumer.spec.limiter
        {
            limiter.give_back();
        }
    }

    /// Whether the consumer can take a message now. If not, it leaves the round-robin until
    /// resumed.
    #[inline(always)]
    pub(super) fn may_take(&mut self, index: u32, ctx: &mut Ctx<'_>) -> bool {
        let id = self.id;
        let Some(consumer) = self.consumers.get(index) else {
            self.consumers.deactivate(index, State::Holding);
            return false;
        };
        if consumer.window_full() {
            let state = match consumer.promised {
                0 => State::Prefetch,
                _ => consumer.awaiting_grant(),
            };
            self.consumers.deactivate(index, state);
            return false;
        }
        let waiter = Waiter {
            group: ctx.group,
            queue: id,
            consumer: ConsumerSlot {
                index,
                generation: consumer.generation,
            },
        };
        let stage = ctx.staging.of(&mut consumer.stage, &consumer.spec.link);
        if let Some(stage) = stage
            && stage.room <= 0
        {
            if !stage.deliveries.is_empty() {
                stage.link.deliver(&mut stage.deliveries);
            }
            stage.room = stage.link.room().min(isize::MAX as usize) as isize;
            if stage.room <= 0 && stage.link.wait_room(waiter) {
                let state = consumer.awaiting_link(ctx.now_ms);
                self.consumers.deactivate(index, state);
                return false;
            }
        }
        let Some(limiter) = consumer
            .spec
            .limiter
            .as_ref()
            .filter(|_| !consumer.spec.no_ack)
        else {
            return true;
        };
        // Consumers that this call has woken go first. Otherwise a message that is requeued again
        // and again would keep its slot for good.
        let must_yield = match consumer.turn_left {
            Some(left) => left == 0,
            None => !ctx.effects.wakes.is_empty(),
        };
        if must_yield && limiter.is_contested() {
            ctx.effects.wakes.push(waiter);
            let state = State::Awaiting(ctx.now_ms.saturating_add(STALL_MS));
            self.consumers.deactivate(index, state);
            return false;
        }
        if consumer.promised > 0 || !limiter.try_take(waiter, &mut consumer.turn) {
            if limiter.is_granted() {
                self.consumers.promise(index)
            } else {
                self.consumers.deactivate(index, State::Waiting)
            }
            return false;
        }
        consumer.turn_left = consumer.turn_left.map(|left| left.saturating_sub(1));
        true
    }

    #[inline(always)]
    pub(super) fn hand_over(&mut self, index: u32, mut hot: Hot, ctx: &mut Ctx<'_>) {
        debug_assert!(
            !ctx.is_armed,
            "queue {} delivers message {} before its leader has resumed",
            self.id, hot.seq
        );
        debug_assert!(
            self.ahead.covers(hot.seq),
            "queue {} delivers message {} before the log allows it: {:?}",
            self.id,
            hot.seq,
            self.ahead
        );
        debug_assert!(
            self.consumers.single.is_none_or(|single| single == index),
            "queue {} delivers to consumer {index}, but the single active one is {:?}",
            self.id,
            self.consumers.single
        );
        let counts = self.settings.count_deliveries;
        self.turn += 1;
        let turn = self.turn;
        self.note_delivery(hot.seq, ctx);
        hot.claimable = false;
        if hot.redelivered {
            self.counters.redelivered += 1;
        }
        self.count_wait(&hot, ctx);
        self.log_delivery(&hot, Some(index), ctx);
        let amendment = self.amendments.as_ref().and_then(|all| all.get(hot.seq));
        let Some(consumer) = self.consumers.get(index) else {
            self.ready.put_back(hot);
            return;
        };
        debug_assert!(
            consumer.state != State::Holding,
            "queue {} delivers to a cancelled or passive consumer: {:?}",
            self.id,
            consumer.spec
        );
        debug_assert!(
            consumer.spec.no_ack || consumer.window_left() > 0,
            "queue {} delivers beyond a consumer's prefetch count: {:?}",
            self.id,
            consumer.spec
        );
        let no_ack = consumer.spec.no_ack;
        report(self.id, || Event::Delivered(hot.seq));
        // In a replicated group, the session settles a no-ack delivery once it has arrived.
        let goes = no_ack && !ctx.is_mirrored;
        let Some(message) = (if goes {
            hot.message.take()
        } else {
            hot.message.clone()
        }) else {
            return;
        };
        let message = match amendment {
            Some(amendment) => message.with_amendment(amendment),
            None => message,
        };
        let stage = ctx.staging.of(&mut consumer.stage, &consumer.spec.link);
        let Some(stage) = stage else { return };
        stage.room -= DELIVERY_OVERHEAD + message.encoded_len() as isize;
        let (handle, seq, redelivered) = (consumer.spec.handle, hot.seq, hot.redelivered);
        let delivery_count = (counts && hot.returns > 0).then_some(hot.returns);
        let delivery = move |number| Delivery {
            handle,
            number,
            seq,
            message,
            redelivered,
            delivery_count,
            turn,
        };
        if no_ack {
            self.counters.delivered_no_ack += 1
        } else {
            self.counters.delivered += 1
        }
        if goes {
            push_with(&mut stage.deliveries, || delivery(0));
            let reason = consumer.ack_reason;
            self.leave(&hot, reason, ctx);
        } else {
            self.unacked += 1;
            self.unacked_bytes += u64::from(hot.size);
            let number = consumer.hold(hot);
            push_with(&mut stage.deliveries, || delivery(number));
        }
    }
}
