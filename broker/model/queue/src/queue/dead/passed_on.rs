//! Messages that a queue with `reject-publish-dlx` refuses and passes on.
//!
//! The queue stores such a message like any other, and its entry marks it as a dead letter. So it
//! survives what the queue's messages survive, and waits for its targets like any dead letter. It is
//! never ready, and does not count for the length limit.

use super::TargetFilter;
use super::mark::mark;
use crate::queue::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, EntryBuilder, HandOn, Overflow};

impl Queue {
    /// Whether a message that the queue refuses now becomes its dead letter.
    ///
    /// A message with a `hand_on` can wait in its source instead. If that source promises to keep
    /// it, only a durable queue takes over. The dead letters that a start recovers from an
    /// overflowed entry have no `hand_on`.
    pub fn passes_on(&self, entry: &EntryBuilder) -> bool {
        let hand_on = entry.hand_on();
        let is_kept = matches!(hand_on, Some(HandOn::WhenRoom | HandOn::AtLeastOnce));
        // The source of such an entry takes any refusal to mean that the message was passed on,
        // and settles it. A closed queue must therefore still pass it on.
        let may_refuse = hand_on.is_some() || !entry.has_deaths();
        self.settings.overflow == Overflow::RejectPublishDlx
            && self.settings.dead_letter
            && (self.settings.durable || !is_kept)
            && !(self.is_closed() && may_refuse)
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
