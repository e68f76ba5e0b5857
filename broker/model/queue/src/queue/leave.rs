//! The way out of a queue, and the queue's [`Account`].
//!
//! Only this module counts departures, and each needs a [`Reason`]. Every single message leaves
//! through [`Queue::leave`]. A purge, a delete and a damaged run remove messages without reading
//! them, and pass only their numbers.

use std::ops::Range;

use super::{Ctx, Queue};
use crate::Seq;
use crate::account::{Account, Reason};
use crate::history::{Event, is_observed, report};
use crate::machine::Gone;
use crate::ready::Hot;

impl Queue {
    /// Removes a message for good: counts it, traces it, logs it, and frees its key and its space.
    #[inline(always)]
    pub fn leave(&mut self, hot: &Hot, reason: Reason, ctx: &mut Ctx<'_>) {
        let counted = match reason {
            Reason::Expired if self.settings.is_delay_queue() => Reason::Moved,
            reason => reason,
        };
        self.release_key(
            hot.seq,
            matches!(reason, Reason::Acknowledged | Reason::Moved),
            ctx,
        );
        self.depart(hot.seq..hot.seq.saturating_add(1), counted);
        let reason = reason.logged();
        ctx.effects.note_gone(Gone {
            queue: self.id,
            first: hot.seq,
            count: 1,
            reason,
            at_ms: ctx.now_ms,
        });
        if let Some(keys) = &mut self.keys {
            keys.release_one(hot.seq);
        }
        let overhead = self.overhead.of(hot);
        if hot.location.is_journaled() {
            debug_assert!(
                self.journaled_messages > 0,
                "queue {} removes the journaled message {}, but counts none",
                self.id,
                hot.seq
            );
            self.journaled_messages = self.journaled_messages.saturating_sub(1);
            self.journaled_bytes = self.journaled_bytes.saturating_sub(u64::from(hot.size));
            self.overhead
                .remove_journaled(overhead, self.journaled_messages);
            let journal = &mut ctx.effects.journal;
            journal.settle_with_overhead(self.id, reason, hot.settled_range(), overhead);
            if !self.returns.is_empty() {
                self.returns.remove(&hot.seq);
            }
        } else {
            self.overhead.remove_transient(overhead);
            if hot.location.is_some() {
                ctx.store.release(hot.location, 1);
            }
        }
    }

    /// Records that these messages have left the queue, and why.
    #[inline(always)]
    pub fn depart(&mut self, seqs: Range<Seq>, reason: Reason) {
        self.tally.depart(reason, seqs.end - seqs.start);
        self.delivered.marks.remove(seqs.clone());
        self.ahead.forget(&seqs);
        self.amendments.take_if(|all| all.remove(seqs.clone()));
        report(self.id, || Event::Left(seqs, reason));
    }

    /// Like [`Queue::depart`] for `count` messages, whose numbers are read only for an observer.
    pub(super) fn depart_all(
        &mut self,
        count: u64,
        seqs: impl Iterator<Item = Range<Seq>>,
        reason: Reason,
    ) {
        self.tally.depart(reason, count);
        if is_observed() {
            seqs.for_each(|seqs| report(self.id, || Event::Left(seqs, reason)));
        }
    }

    /// Records that the queue is deleted with all that it holds. The metadata reports the event.
    pub fn depart_deleted(&mut self) {
        self.tally.depart(Reason::Deleted, self.account().waiting);
    }

    /// The queue's account since this machine began.
    pub fn account(&self) -> Account {
        // A stream's consumers hold copies of messages that are also ready.
        let unacked = if self.stream.is_some() {
            0
        } else {
            self.unacked
        };
        let parked = self.parked.as_ref().map_or(0, |parked| parked.len());
        let letters = self.letters().messages;
        let mut account = self.tally.account();
        account.waiting =
            self.ready.messages() + unacked + parked + letters + self.reserved_depth().0;
        account
    }
}
