//! Messages that a queue with `reject-publish-dlx` refuses and passes on.
//!
//! The queue stores such a message like any other, and its entry marks it as a dead letter. So it
//! survives what the queue's messages survive, and waits for its targets like any dead letter. It is
//! never ready, and does not count for the length limit.

use super::mark::mark;
use super::{TargetFilter, queue_max};
use crate::queue::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, EntryBuilder, HandOn, Overflow, Store};

/// A queue passes on no further messages of other queues while its pending dead letters are this
/// many times its limit in flight.
const BACKLOG_FACTOR: u64 = 32;

impl Queue {
    /// Whether a message that the queue refuses now becomes its dead letter.
    ///
    /// A message with a `hand_on` can wait in its source instead. If that source promises to keep
    /// it, only a durable queue takes over. The dead letters that a start recovers from an
    /// overflowed entry have no `hand_on`. Publishers are held back by the memory alarm.
    pub fn passes_on(&self, entry: &EntryBuilder, store: &dyn Store) -> bool {
        let (hand_on, has_deaths) = (entry.hand_on(), entry.has_deaths());
        let has_source = hand_on.is_some() || has_deaths;
        let is_kept = matches!(hand_on, Some(HandOn::WhenRoom | HandOn::AtLeastOnce));
        let letters = self.dead.as_ref().map_or(0, |it| it.len() + it.admitted);
        // The source of such an entry takes any refusal to mean that the message was passed on,
        // and settles it. A closed queue must therefore still pass it on.
        let may_refuse = hand_on.is_some() || !has_deaths;
        // Nothing drops a letter that is taken over, so its source keeps it under its own bounds.
        // A wait for an unavailable target must not make the source drop letters.
        let dead = self.dead.as_ref();
        let is_jammed = dead.is_some_and(|dead| dead.claims.obstructed().exceeds(self.limit()));
        self.settings.overflow == Overflow::RejectPublishDlx
            && self.settings.dead_letter
            && (self.settings.durable && !is_jammed || !is_kept)
            && !(self.is_closed() && may_refuse)
            && !(has_source && letters >= BACKLOG_FACTOR * queue_max(store).0 as u64)
    }

    /// The delivery count that marks a passed-on message in the log.
    pub fn passed_on_mark() -> u32 {
        mark(DeadReason::MaxLen, TargetFilter::default())
    }

    /// The number of passed-on messages whose entries are proposed and not yet applied.
    pub fn admitted_letters(&mut self) -> &mut u64 {
        &mut self.dead.get_or_insert_default().admitted
    }

    /// The value of [`Queue::admitted_letters`].
    pub fn letters_in_admission(&self) -> u64 {
        self.dead.as_ref().map_or(0, |dead| dead.admitted)
    }

    /// Takes a passed-on message of an entry that is being applied.
    pub fn take_passed_on(&mut self, mut hot: Hot, ctx: &mut Ctx<'_>) {
        if hot.location.is_journaled() {
            self.journaled_messages += 1;
            self.journaled_bytes += u64::from(hot.size);
        }
        hot.returns = Queue::passed_on_mark();
        self.discard(hot, DeadReason::MaxLen, ctx);
        self.ring(self.held_until_ms(ctx.now_ms), ctx);
    }
}
