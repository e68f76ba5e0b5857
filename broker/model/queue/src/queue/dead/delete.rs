//! The explicit delete of a queue whose dead letters are pending.
//!
//! The delete takes everything else out of the queue at once. The node then makes it an ending
//! queue, which is deleted when its last letter has arrived. A letter that gets stuck later stays,
//! because the delete has not counted it.

use crate::account::Reason;
use crate::handover::letters::LetterState;
use crate::queue::expiry::{Expire, Quota};
use crate::queue::{Ctx, Queue};
use crate::{DeadReason, Overflow, StoreError};

/// The most slices of expired and overflowing messages that a delete turns into letters. It deletes
/// and counts any further ones as ready messages.
const DUE_SLICES_MAX: usize = 64;

/// Whether letters wait for an operator or a full target, and not for the broker.
fn is_obstructed(state: &LetterState) -> bool {
    !state.obstacles.is_empty() && !state.obstacles.iter().any(|each| each.is_own_delay())
}

impl Queue {
    /// The stuck letters that a delete removes.
    pub fn obstructed_letters(&self) -> u64 {
        let lines = self.dead.iter().flat_map(|dead| &dead.lines);
        let obstructed = lines.filter(|(state, _)| is_obstructed(state));
        obstructed.map(|(_, line)| line.len()).sum()
    }

    /// See [`crate::Machine::has_pending_letters`].
    pub fn has_pending_letters(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self.settings.is_held() {
            // A restore sends no letter, and its backup still has them all.
            return false;
        }
        self.letters().messages + self.letters_in_admission() > self.obstructed_letters()
            || self.has_marks()
            || self.settings.dead_letter && self.has_due_messages(ctx)
    }

    /// Removes the ready messages and the obstructed letters, and returns their number. The queue
    /// must have no consumers.
    pub fn keep_only_pending_letters(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        if let Err(error) = self.take_due_letters(ctx) {
            ctx.effects.failure.get_or_insert(error);
        }
        self.mark_in_flight(ctx);
        self.put_back_obstructed();
        self.purge_as(Reason::Deleted, ctx)
    }

    /// Makes letters of the ready messages that only the in-flight limit has held back.
    fn take_due_letters(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        self.take_marked(ctx)?;
        for _ in 0..DUE_SLICES_MAX {
            let mut quota = Quota::expired();
            if self.settings.dead_letter && self.expires() {
                self.expire(ctx, Expire::ForGet, &mut quota)?;
            }
            while self.settings.dead_letter
                && self.settings.overflow == Overflow::DropHead
                && self.is_over_limit()
                && !quota.is_over()
            {
                let (ready, refill, _) = self.refill(ctx.store);
                ready.first(&refill)?;
                let Some(hot) = ready.pop_first() else { break };
                quota.take(&hot);
                self.count_dropped(ctx);
                self.discard(hot, DeadReason::MaxLen, ctx);
            }
            if !quota.is_over() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the obstructed letters to the ready list, from which a purge removes them unread.
    fn put_back_obstructed(&mut self) {
        let Some(dead) = &mut self.dead else { return };
        let obstructed = dead.lines.iter().filter(|(state, _)| is_obstructed(state));
        for seq in Vec::from_iter(obstructed.flat_map(|(_, line)| line.in_flight())) {
            dead.end_attempt(seq);
        }
        for (_, line) in dead.lines.extract_if(.., |state, _| is_obstructed(state)) {
            let bytes = self.ready.bytes() + line.size().bodies;
            self.ready
                .put_all_back(line.unstored.values().cloned().collect());
            self.ready.restore(0, line.runs);
            self.ready.set_bytes(bytes);
        }
    }
}
