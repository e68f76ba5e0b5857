//! The rule: a confirmed message leaves only by an ack, or by a removal that its owner asked for.
//!
//! This module names the request or setting behind each event that can end a message's way.
//! [`super::removals`] judges whether that cause was true at its time, and [`super::loss`] fails a
//! message that is gone without one.

use leveret_queue::account::Reason;

use super::ledger::{MessageCopy, Removal, Step};
use super::{Cause, Check, Checker, MessageId};
use crate::workload::rules::{Rules, Strategy};
use crate::workload::topology::{Kind, QueueIndex, Stage};

impl Checker<'_> {
    /// The reason why `queue` may drop a dead letter that cannot move on, under these rules. With
    /// `None`, it must keep the letter.
    pub(super) fn cause_to_drop(&self, queue: QueueIndex, rules: &Rules) -> Option<Cause> {
        match rules.strategy {
            Some(Strategy::AtMostOnce) => Some(Cause::AtMostOnce),
            None if self.topology.queues[queue].kind == Kind::NonDurable => Some(Cause::NonDurable),
            _ => None,
        }
    }

    /// The cause for which a queue has given a message up, and has not handed it on.
    pub(super) fn cause_of_leaving(&self, id: MessageId, removal: &Removal) -> Option<Cause> {
        let Step::Left(copy) = removal.step else {
            return None;
        };
        if removal.is_stuck_drop {
            return self.cause_to_drop_stuck(&self.ledger.copies[copy], removal);
        }
        match removal.reason {
            Reason::Deleted => return Some(Cause::Delete),
            Reason::Purged => return Some(Cause::Purge),
            Reason::Acknowledged | Reason::Moved | Reason::Damaged => return None,
            _ => {}
        }
        let lacks_exchange = |discard: &Removal| {
            let rules = self.rules_of(removal.stage, discard.at_ms, discard.at_ms);
            rules.iter().any(|rules| !rules.has_dead_letters)
        };
        if self.discards_before(id, removal).any(lacks_exchange) {
            return self.cause_of_discard(id, removal);
        }
        // The queue has lost its dead-letter exchange while the letter was pending.
        let (since_ms, _) = self.ledger.copies[copy].discard?;
        let queue = self.topology.queue_of(removal.stage);
        let rules = self.rules_of(removal.stage, since_ms, removal.at_ms);
        if rules.iter().all(|rules| rules.has_dead_letters) {
            return None;
        }
        let mut rules = rules.iter();
        rules.find_map(|rules| self.cause_to_drop(queue, rules))
    }

    /// The discards of the copy that leaves in `removal`. Each leader may make its own.
    fn discards_before(&self, id: MessageId, removal: &Removal) -> impl Iterator<Item = &Removal> {
        let removals = self.ledger.removals_of(id, removal.stage);
        removals.filter(move |other| match (other.step, removal.step) {
            (Step::Discarded(discarded), Step::Left(left)) => {
                discarded == left && other.at_ms <= removal.at_ms
            }
            _ => false,
        })
    }

    fn cause_of_discard(&self, id: MessageId, removal: &Removal) -> Option<Cause> {
        match removal.reason {
            Reason::Rejected => Some(Cause::Reject),
            Reason::MaxLen => Some(Cause::MaxLength),
            Reason::DeliveryLimit => Some(Cause::DeliveryLimit),
            Reason::Expired => {
                let own_ms = self.history.messages[id].expiration_ms;
                let own_ms = own_ms.filter(|_| self.topology.keeps_expiration(removal.stage));
                let rules = self.rules_of(removal.stage, 0, removal.at_ms);
                let queue_ms = rules.iter().filter_map(|rules| rules.ttl_ms).min();
                if own_ms.is_some_and(|own_ms| queue_ms.is_none_or(|ms| own_ms < ms)) {
                    Some(Cause::Expiration)
                } else {
                    queue_ms.map(|_| Cause::MessageTtl)
                }
            }
            _ => None,
        }
    }

    /// A `drop-head` queue that does not say `at-least-once` keeps only as many overflowed letters
    /// as its limit. No other stuck letter is dropped without a request.
    fn cause_to_drop_stuck(&self, copy: &MessageCopy, removal: &Removal) -> Option<Cause> {
        let has_overflowed = copy.last_discard == Some(Reason::MaxLen);
        let (letters, bytes) = removal.overflowed;
        let is_over = |rules: &Rules| {
            rules.bounds_overflowed_letters() && rules.is_exceeded_by(letters, bytes)
        };
        let rules = self.rules_of(removal.stage, removal.at_ms, removal.at_ms);
        (has_overflowed && rules.iter().any(is_over)).then_some(Cause::StuckOverLimit)
    }

    /// A letter is dropped only for that cause, and only if the clients have kept it from moving on.
    pub(super) fn judge_stuck_drop(
        &self,
        copy: &MessageCopy,
        removal: &Removal,
    ) -> Result<(), Check> {
        Check::RemovalAsked.judge(self.cause_to_drop_stuck(copy, removal).is_some())?;
        Check::OnlyStuckDropped.judge(self.may_be_stuck(copy, removal.at_ms))
    }

    /// Whether the copy is a dead letter that may have been unroutable or refused by then.
    pub(super) fn may_be_stuck(&self, copy: &MessageCopy, at_ms: u64) -> bool {
        let queue = self.topology.queue_of(copy.stage);
        copy.discard.is_some_and(|(since_ms, _)| {
            let rules = self.rules_of(copy.stage, since_ms, at_ms);
            rules.iter().any(|rules| !rules.has_dead_letters)
                || self.topology.queues[queue + 1].may_refuse()
                || self.is_absent(Stage::Queue(queue + 1), since_ms, at_ms)
        })
    }

    /// The cause for which the copy went with its queue. A queue that ends by itself still owes its
    /// dead letters, and one that a client deletes those that are not stuck.
    pub(super) fn cause_of_deletion(&self, copy: &MessageCopy) -> Option<Cause> {
        let lifetime = &self.ledger.lifetimes[copy.lifetime];
        // A leader that has not learned of the deletion still settles the dead letters that it drops.
        let deleted_ms = lifetime.deleted_ms;
        let at_ms = deleted_ms.filter(|at_ms| copy.left_ms.is_none_or(|ms| ms >= *at_ms))?;
        if self.is_requested(lifetime, at_ms) {
            let request_ms = self.requested_ms(lifetime, at_ms);
            let is_letter = copy
                .discard
                .is_some_and(|(since_ms, _)| Some(since_ms) < request_ms);
            let is_owed = is_letter
                && !self.may_be_stuck(copy, at_ms)
                && !self
                    .faults
                    .may_predate(self.faults.forwards_at_delete_since_ms, at_ms, at_ms);
            return (!is_owed).then_some(Cause::Delete);
        }
        let earliest_ms = self.earliest_end_ms(lifetime, at_ms)?;
        if copy
            .discard
            .is_some_and(|(since_ms, _)| since_ms < earliest_ms)
        {
            None
        } else if self.topology.queues[self.topology.queue_of(copy.stage)].is_auto_delete {
            Some(Cause::AutoDelete)
        } else {
            Some(Cause::Expires)
        }
    }

    /// The last removal of a message that no queue in the chain of `queue` stores.
    pub(super) fn last_removal(&self, id: MessageId, queue: QueueIndex) -> Option<&Removal> {
        let chain = self.topology.locate(queue).1;
        let stages = || chain.clone().flat_map(|at| self.stages(at));
        let mut copies = stages().flat_map(|stage| self.ledger.copies_of(id, stage));
        if copies.any(|copy| self.ledger.is_stored(copy)) {
            return None;
        }
        let removals = stages().flat_map(|stage| self.ledger.removals_of(id, stage));
        let departures = removals.filter(|removal| matches!(removal.step, Step::Left(_)));
        departures.max_by_key(|removal| removal.at_ms)
    }
}
