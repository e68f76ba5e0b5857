//! Bounds a queue's stuck letters: by its length limit, and when the node needs the space.
//!
//! Each stuck letter has a *claim*, which says what may drop it. A letter that only waits for the
//! broker, as during a failover, is never dropped.

use std::collections::BTreeSet;

use super::{Dead, Letter, MESSAGES_MAX, Obstacle};
use crate::account::Reason;
use crate::history::{Event, report};
use crate::queue::length::Length;
use crate::queue::{Ctx, Queue};
use crate::ready::Hot;
use crate::{DeadReason, Overflow, Seq, Settings};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// Nothing drops the letter.
    Protected,
    /// Nothing drops the letter, because its source has settled it. It keeps the queue from taking
    /// over more.
    TakenOver,
    /// The length limit treats it like a ready message.
    Backlog,
    /// A TTL or the length limit has removed it, so it is the first to give way.
    Expendable,
}

impl Claim {
    pub fn of(letter: &Letter, obstacles: &[Obstacle], settings: &Settings) -> Claim {
        let is_own_delay =
            |obstacle: &Obstacle| matches!(obstacle, Obstacle::Unavailable(_) | Obstacle::Node);
        if obstacles.iter().any(is_own_delay) {
            return Claim::Protected;
        }
        if letter.is_taken_over {
            return Claim::TakenOver;
        }
        if !settings.keeps(letter.reason) {
            return Claim::Protected;
        }
        match letter.reason {
            DeadReason::Rejected | DeadReason::DeliveryLimit => Claim::Backlog,
            DeadReason::Expired | DeadReason::MaxLen => Claim::Expendable,
        }
    }
}

/// The stuck letters with one claim.
#[derive(Debug, Default)]
pub(super) struct Claimants {
    seqs: BTreeSet<Seq>,
    pub length: Length,
    overhead_bytes: u64,
}

impl Claimants {
    pub fn stored_bytes(&self) -> u64 {
        self.length.bytes + self.overhead_bytes
    }
}

#[derive(Debug, Default)]
pub(super) struct Claims {
    pub backlog: Claimants,
    pub expendable: Claimants,
    taken_over: Claimants,
}

impl Claims {
    /// The letters that are unroutable or refused, without those that wait for the broker.
    pub fn obstructed(&self) -> Length {
        let own = self.backlog.length.plus(self.expendable.length);
        own.plus(self.taken_over.length)
    }

    fn with(&mut self, claim: Claim) -> Option<&mut Claimants> {
        match claim {
            Claim::Protected => None,
            Claim::TakenOver => Some(&mut self.taken_over),
            Claim::Backlog => Some(&mut self.backlog),
            Claim::Expendable => Some(&mut self.expendable),
        }
    }

    pub fn add(&mut self, claim: Claim, hot: &Hot) {
        if let Some(all) = self.with(claim) {
            all.seqs.insert(hot.seq);
            all.length = all.length.plus(Length::of((1, hot.size.into())));
            all.overhead_bytes += u64::from(hot.overhead);
        }
    }

    pub fn remove(&mut self, claim: Claim, hot: &Hot) {
        if let Some(all) = self.with(claim) {
            all.seqs.remove(&hot.seq);
            all.length = all.length.minus(Length::of((1, hot.size.into())));
            all.overhead_bytes -= u64::from(hot.overhead);
        }
    }
}

impl Queue {
    /// Drops the oldest stuck letters beyond the length limit, and returns their number. They have
    /// an allowance of their own, so they never push a ready message out.
    ///
    /// A queue that refuses publishes counts stuck letters in its length instead, except for the
    /// expendable ones: they would make an empty queue refuse publishes for good.
    pub fn limit_stuck(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        let limit = self.limit();
        let overflow = self.settings.overflow;
        let separates_expired = self.settings.separates_expired;
        self.drop_stuck(Some(Reason::MaxLen), ctx, |dead| {
            let Claims {
                backlog,
                expendable,
                ..
            } = &dead.claims;
            let length = match overflow {
                Overflow::DropHead => expendable.length.plus(backlog.length),
                Overflow::RejectPublishDlx => expendable.length,
                Overflow::RejectPublish if separates_expired => expendable.length,
                Overflow::RejectPublish => return None,
            };
            let oldest = expendable.seqs.first().or(backlog.seqs.first());
            oldest.copied().filter(|_| length.exceeds(limit))
        })
    }

    /// See [`crate::Machine::give_way`].
    pub fn give_way(&mut self, keep_bytes: u64, ctx: &mut Ctx<'_>) -> u64 {
        self.drop_stuck(None, ctx, |dead| {
            let oldest = dead.claims.expendable.seqs.first().copied();
            oldest.filter(|_| dead.expendable_bytes() > keep_bytes)
        })
    }

    /// Drops one slice of the letters that `next` chooses, up to the first that is in flight.
    /// Without a `reason`, each leaves for the one that made it a letter.
    fn drop_stuck(
        &mut self,
        reason: Option<Reason>,
        ctx: &mut Ctx<'_>,
        next: impl Fn(&Dead) -> Option<Seq>,
    ) -> u64 {
        let mut dropped = 0;
        while dropped < MESSAGES_MAX as u64
            && let Some(dead) = &mut self.dead
            && let Some(seq) = next(dead).filter(|seq| !dead.is_in_flight(*seq))
            && let Some(letter) = dead.remove(seq)
        {
            dead.forget(&letter);
            report(self.id, || Event::GaveWay(seq));
            self.leave(&letter.hot, reason.unwrap_or(letter.reason.into()), ctx);
            dropped += 1;
        }
        dropped
    }
}
