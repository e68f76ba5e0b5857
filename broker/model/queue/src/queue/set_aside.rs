//! Applies the length limits to the messages that a mover has set aside.
//!
//! A shovel lets other messages pass those that it cannot route: it cancels the consumer that holds
//! them, and starts another. Such messages are *set aside*. They are backlog, although they are
//! unacknowledged, so `reject-publish` counts them. The shovel also gives them back from time to
//! time, with `basic.nack`, and `drop-head` and the TTL apply then.

use super::length::Length;
use super::{Ctx, Queue};
use crate::consumer::{Consumer, State};
use crate::history::{Event, report};
use crate::ready::Hot;
use crate::{ConsumerSlot, DeadReason, Overflow};

fn is_cancelled_mover(consumer: &Consumer) -> bool {
    consumer.state == State::Holding && consumer.spec.link.is_mover()
}

impl Queue {
    /// The messages that are set aside. Those of a requeue in slices count as ready instead.
    pub(super) fn set_aside(&self) -> Length {
        if !self.consumers.has_had_mover || self.stream.is_some() {
            return Length::default();
        }
        let consumers = self.consumers.iter().map(|(_, consumer)| consumer);
        let messages = consumers
            .filter(|consumer| is_cancelled_mover(consumer) && !consumer.has_sliced_requeue)
            .map(|consumer| u64::from(consumer.unacked_len));
        Length::of((self.unacked, self.unacked_bytes)).part(messages.sum())
    }

    /// Whether the messages of a consumer are set aside.
    pub fn has_set_aside(&self, slot: ConsumerSlot) -> bool {
        self.stream.is_none() && self.consumers.peek(slot).is_some_and(is_cancelled_mover)
    }

    /// Makes messages ready that were set aside, without a count or a delay. `drop-head` removes the
    /// oldest at once, because it would otherwise spare them for the mover's new consumer.
    pub fn take_back(&mut self, mut held: Vec<Hot>, ctx: &mut Ctx<'_>) {
        held.sort_unstable_by_key(|hot| hot.seq);
        let size = |hot: &Hot| Length::of((1, hot.size.into()));
        let mut excess = 0;
        if self.settings.overflow == Overflow::DropHead && self.has_length_limit() {
            let others = self.length().plus(self.set_aside());
            let mut length = held.iter().map(size).fold(others, Length::plus);
            while let Some(hot) = held.get(excess)
                && length.exceeds(self.limit())
            {
                length = length.minus(size(hot));
                excess += 1;
            }
        }
        let kept = held.split_off(excess);
        self.requeue_uncounted(kept, ctx);
        for hot in held {
            self.uncount_unacked(&hot);
            report(self.id, || Event::Returned(hot.seq));
            self.count_dropped(ctx);
            self.discard(hot, DeadReason::MaxLen, ctx);
        }
    }

    fn requeue_uncounted(&mut self, mut held: Vec<Hot>, ctx: &mut Ctx<'_>) {
        self.ready.note_requeued(&held);
        self.waiting.note_requeued(&held, ctx.now_ms);
        for hot in &mut held {
            self.uncount_unacked(hot);
            hot.redelivered = true;
            report(self.id, || Event::Returned(hot.seq));
        }
        self.ready.put_all_back(held);
    }
}
