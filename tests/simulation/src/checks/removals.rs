//! The model of the queue rules: it decides whether the reason of each removal was true then.
//!
//! It follows the pages on queues, delays, retries and streams in `docs/clients`, and
//! shares no code with the broker. Its inputs are the clients' history and the
//! [ledger](super::ledger).
//!
//! The model accepts these removals:
//!
//! - An expiry, if the message's own TTL has passed, or the one that its queue had at its arrival.
//!   No consumer may have had a free slot since the publish.
//! - A drop, if the queue was over a limit, the message was its oldest, and no consumer had a free
//!   slot.
//! - A refusal, if the queue would have been over a limit, and no consumer had free slots for all
//!   waiting messages.
//! - A removal at the delivery limit, if clients have seen more deliveries than that limit.
//! - The drop of a stuck letter, if it had overflowed, and such letters were over the limit of a
//!   `drop-head` queue that does not say `at-least-once`.
//! - An ack or a reject, if a client sent it, and not in a refused transaction.
//! - A purge, if a request was in flight, no consumer held the message, and it is older than the
//!   request's plan.
//! - A queue's deletion, if a request was in flight, or the queue had no consumer for its
//!   `x-expires` or its auto-delete.

use leveret_queue::account::Reason;

use super::faults::TRANSIT_MS;
use super::ledger::{Lifetime, MessageCopy, Removal, State, Step};
use super::{Check, Checked, Checker, Delivery, Excuse, MessageId, Period, Verdict};
use crate::workload::rules::Rules;
use crate::workload::topology::{Inlet, Outlet, QueueIndex, Stage};
use crate::world::DisturbanceKind;

/// A ready consumer protects a message for 10 s at most. The model judges a second less.
pub(super) const PROTECTED_MS: u64 = 9000;

type Judged = Result<(), Check>;

impl Checker<'_> {
    pub(super) fn check_removals(&self) -> Checked {
        for removal in &self.ledger.removals {
            let Some(id) = removal.message else { continue };
            if let Err(check) = self.judge_removal(id, removal)
                && !Excuse::LoneCopy.covers(removal.is_on_lone_copy)
            {
                let queue = self.topology.queue_of(removal.stage);
                return Err(self.violation(check, queue, &[id]).with(removal));
            }
        }
        for lifetime in &self.ledger.lifetimes {
            if let Some(at_ms) = lifetime.deleted_ms
                && let Err(check) = self.judge_deletion(lifetime, at_ms)
            {
                let queue = self.topology.queue_of(lifetime.stage);
                let period = (lifetime.stage, lifetime.declared_ms..at_ms);
                return Err(self.violation(check, queue, &[]).with(period));
            }
        }
        Ok(())
    }

    fn judge_removal(&self, id: MessageId, removal: &Removal) -> Judged {
        match (removal.step, removal.reason) {
            (Step::Refused, Reason::Duplicate) => {
                let mut copies = self.ledger.copies_of(id, removal.stage);
                Check::Duplicate.judge(copies.any(|it| it.admitted_ms <= removal.at_ms))
            }
            (Step::Refused | Step::PassedOn, _) => self.judge_refusal(removal),
            // A new leader finds the dead letters of its predecessor.
            (Step::Discarded(_), _) if removal.is_repeat => Ok(()),
            (Step::Discarded(copy), reason) => {
                let copy = &self.ledger.copies[copy];
                match reason {
                    Reason::Expired => self.judge_expiry(id, copy, removal),
                    Reason::MaxLen => self.judge_drop(copy, removal),
                    Reason::DeliveryLimit => self.judge_exhaustion(id, copy, removal),
                    _ => Check::Reject.judge(self.is_settled(id, removal, &[Verdict::Reject])),
                }
            }
            (Step::Left(copy), reason) => {
                let copy = &self.ledger.copies[copy];
                match reason {
                    _ if removal.is_stuck_drop => self.judge_stuck_drop(copy, removal),
                    Reason::Acknowledged | Reason::Moved => self.judge_ack(id, copy, removal),
                    Reason::Deleted => self.judge_delete(copy, removal),
                    Reason::Purged if removal.is_repeat => Ok(()),
                    Reason::Purged => self.judge_purge(copy, removal),
                    // `loss` accepts that only where a fault has destroyed data.
                    Reason::Damaged => Ok(()),
                    _ => Check::RemovalOfReady.judge(copy.discard.is_some()),
                }
            }
        }
    }

    /// The rules that the queue may have had in this period. The broker's own queues have none.
    pub(super) fn rules_of(&self, stage: Stage, from_ms: u64, until_ms: u64) -> Vec<Rules> {
        match stage {
            Stage::Queue(queue) => self.rules(queue, from_ms, until_ms),
            _ => vec![Rules::default()],
        }
    }

    fn is_stream(&self, stage: Stage) -> bool {
        matches!(stage, Stage::Queue(queue) if self.topology.queues[queue].is_stream())
    }

    /// The queue, if its consumers protect its messages.
    fn consumed_queue(&self, stage: Stage) -> Option<QueueIndex> {
        match stage {
            Stage::Queue(queue) if !self.is_stream(stage) => Some(queue),
            _ => None,
        }
    }

    /// The deliveries of a message from the removal's queue that a client had settled by then.
    fn settled(&self, id: MessageId, removal: &Removal) -> impl Iterator<Item = &Delivery> {
        self.history.deliveries_of(id).filter(|it| {
            Stage::Queue(it.queue) == removal.stage
                && it.settlement.is_some_and(|it| it.at_ms <= removal.at_ms)
        })
    }

    fn is_settled(&self, id: MessageId, removal: &Removal, verdicts: &[Verdict]) -> bool {
        let is_meant = |it: Verdict| verdicts.contains(&it);
        let mut settled = self.settled(id, removal);
        settled.any(|it| !it.is_refused && it.verdict().is_some_and(is_meant))
    }

    fn judge_ack(&self, id: MessageId, copy: &MessageCopy, removal: &Removal) -> Judged {
        let queue = match removal.stage {
            Stage::Queue(queue) if !self.topology.has_mover(queue) => queue,
            // `loss` follows the message to its next queue.
            _ => return Ok(()),
        };
        // An automatic ack precedes the delivery's arrival.
        let has_arrived = self.history.deliveries_of(id).any(|it| {
            it.queue == queue && self.history.connections[it.connection].has_automatic_acks
        });
        let is_acked = self.is_settled(id, removal, &[Verdict::Ack, Verdict::Forward])
            || has_arrived
            || self.is_sent_into_break(copy);
        let mut settled = self.settled(id, removal);
        if settled.any(|delivery| delivery.is_refused) {
            // A leader that is cut off applies the ack. Its successor still has the message, which
            // is why the commit is refused.
            let is_undone = copy.left_ms != Some(removal.at_ms);
            return Check::AckOfRefusedTransaction.judge(is_acked || is_undone);
        }
        Check::Ack.judge(is_acked)
    }

    /// Whether the copy left by an ack after it was sent while a connection with automatic acks broke.
    pub(super) fn is_sent_into_break(&self, copy: &MessageCopy) -> bool {
        let mut breaks = self.history.broken_automatic_acks.iter();
        copy.is_acked
            && breaks.any(|it| {
                it.stage == copy.stage && copy.deliveries.iter().any(|&ms| it.overlaps(ms, ms))
            })
    }

    fn judge_purge(&self, copy: &MessageCopy, removal: &Removal) -> Judged {
        let is_open =
            |it: &Period| it.stage == removal.stage && it.overlaps(removal.at_ms, removal.at_ms);
        let requests = self.history.purges.iter().enumerate();
        let plans = requests.filter(|(_, request)| is_open(request));
        let plans = Vec::from_iter(plans.map(|(index, _)| self.history.plans.get(&index)));
        Check::Purge.judge(!plans.is_empty())?;
        if let Some(plans) = plans.into_iter().collect::<Option<Vec<_>>>() {
            // A new leader may reuse the numbers of the uncommitted messages that a plan has counted.
            let mut takeovers = self.ledger.takeovers.iter();
            let is_renumbered = takeovers.any(|(stage, at_ms)| {
                let is_after_plan = plans.iter().any(|plan| at_ms >= plan.start());
                *stage == removal.stage && is_after_plan && *at_ms <= copy.admitted_ms
            });
            let is_planned = plans.iter().any(|plan| copy.admitted_ms <= *plan.end());
            Check::PlanHolds.judge(is_planned || is_renumbered)?;
        }
        Check::RemovalOfReady.judge(removal.state != Some(State::Unacked))
    }

    /// A delete empties a queue that stays to forward its dead letters.
    fn judge_delete(&self, copy: &MessageCopy, removal: &Removal) -> Judged {
        let lifetime = &self.ledger.lifetimes[copy.lifetime];
        Check::QueueDelete.judge(self.is_requested(lifetime, removal.at_ms))?;
        let is_letter = removal.state == Some(State::DeadLetter);
        Check::OnlyStuckDropped.judge(!is_letter || self.may_be_stuck(copy, removal.at_ms))
    }

    fn judge_expiry(&self, id: MessageId, copy: &MessageCopy, removal: &Removal) -> Judged {
        let (message, at_ms) = (&self.history.messages[id], removal.at_ms);
        if let Stage::Inlet(queue) = removal.stage
            && self.topology.queues[queue].inlet == Inlet::Delayed
        {
            // `timing` judges when a due message arrives.
            return Ok(());
        }
        // A message keeps the TTL that its queue had when it arrived. Retention has no history.
        let rules = if self.is_stream(removal.stage) {
            self.rules_of(removal.stage, at_ms, at_ms)
        } else {
            Check::RemovalOfReady.judge(removal.state == Some(State::Waiting))?;
            let stored_ms = copy.stored_ms.unwrap_or(at_ms);
            self.rules_of(removal.stage, copy.admitted_ms, stored_ms)
        };
        let own_ms = message
            .expiration_ms
            .filter(|_| self.topology.keeps_expiration(removal.stage));
        let ttl_ms = rules.iter().filter_map(|it| it.ttl_ms).chain(own_ms).min();
        let since_ms = self.ttl_start_ms(id, copy);
        Check::ExpiryNotEarly
            .judge(ttl_ms.is_some_and(|ms| !self.is_early(since_ms, ms, at_ms)))?;
        if let Some(queue) = self.consumed_queue(removal.stage)
            && copy.deliveries.is_empty()
            && at_ms < copy.admitted_ms + PROTECTED_MS
            && !self.history.reserved.contains(&queue)
            && !self.faults.may_have_wrong_time
            && let Some(free) = self.free_slots(queue, since_ms, at_ms)
        {
            Check::ExpiryBesideConsumer
                .judge(free == 0 || self.may_be_held_back(queue, copy, since_ms, at_ms))?;
        }
        Ok(())
    }

    /// A TTL counts from the publish. A message that the broker hands on starts again with the
    /// attempt that brings it into the queue. Only a fault, a large message or a pause of the queue
    /// can keep that attempt in flight. A new leader admits an attempt again if its predecessor did
    /// not store it.
    fn ttl_start_ms(&self, id: MessageId, copy: &MessageCopy) -> u64 {
        let mut copies = self.ledger.copies_of(id, copy.stage);
        let first = copies.find(|it| it.stored_ms.is_none() && it.admitted_ms < copy.admitted_ms);
        let copy = first.unwrap_or(copy);
        let is_calm = self.faults.is_calm(copy.admitted_ms, copy.admitted_ms)
            && !self.follows_large_message(copy);
        let handovers = self.handovers(id, copy.stage);
        let sent = handovers.iter().filter(|it| it.is_publish || !is_calm);
        let first_ms = sent.map(|it| it.from_ms).min();
        let published_ms = (!is_calm).then(|| self.history.messages[id].published_ms());
        // A leader admits the attempts that have waited for it before its pause ends.
        let mut pauses = self.ledger.lifetimes[copy.lifetime].pauses_ms.iter();
        let pause = pauses.find(|pause| pause.contains(&copy.admitted_ms));
        let offered_ms = handovers.iter().map(|handover| handover.from_ms).min();
        let sent_ms = pause.map_or(copy.admitted_ms, |pause| {
            (offered_ms.unwrap_or(0)).clamp(*pause.start(), copy.admitted_ms)
        });
        (first_ms.or(published_ms)).map_or(sent_ms, |ms| ms.min(sent_ms))
    }

    /// Whether the copy, or one that any queue admitted in the second before it, has over 100 kB.
    fn follows_large_message(&self, copy: &MessageCopy) -> bool {
        let recent_ms = copy.admitted_ms.saturating_sub(1000)..=copy.admitted_ms;
        let mut copies = self.ledger.copies.iter();
        copies.any(|it| it.body_bytes > 100_000 && recent_ms.contains(&it.admitted_ms))
    }

    /// The length that a limit of these rules applies to.
    fn length(&self, removal: &Removal, rules: &Rules, more: &[State]) -> (u64, u64) {
        let mut states = [&[State::Waiting], more].concat();
        states.extend(rules.prefers_backpressure().then_some(State::DeadLetter));
        // Reading a stream removes nothing.
        states.extend(self.is_stream(removal.stage).then_some(State::Unacked));
        let (messages, body_bytes) = removal.length.of(&states);
        if self.is_stream(removal.stage) {
            return (messages, body_bytes + removal.overhead_bytes);
        }
        (messages, body_bytes)
    }

    /// Whether a shovel or a federation link consumes from a queue.
    fn has_mover(&self, stage: Stage) -> bool {
        let queue = self.topology.queue_of(stage);
        let moves = |outlet| {
            matches!(
                outlet,
                Some(Outlet::Shovel { .. } | Outlet::Federation { .. })
            )
        };
        let is_upstream =
            self.topology.fed_by(queue) == Some(Outlet::Federation { both_ways: true });
        !self.is_stream(stage) && (moves(self.topology.queues[queue].outlet) || is_upstream)
    }

    fn judge_drop(&self, copy: &MessageCopy, removal: &Removal) -> Judged {
        let at_ms = removal.at_ms;
        // What a shovel gives back counts with what it has set aside, and waits for no consumer.
        let is_given_back = self.has_mover(removal.stage) && !copy.deliveries.is_empty();
        let more = Vec::from_iter(is_given_back.then_some(State::Unacked));
        let is_over = |rules: &Rules| {
            let (messages, bytes) = self.length(removal, rules, &more);
            !rules.refuses() && rules.is_exceeded_by(messages, bytes)
        };
        let rules = self.rules_of(removal.stage, at_ms, at_ms);
        Check::DropOverLimit.judge(rules.iter().any(is_over))?;
        let Some(queue) = self.consumed_queue(removal.stage) else {
            return Ok(());
        };
        Check::RemovalOfReady.judge(removal.state == Some(State::Waiting))?;
        if !self.topology.queues[queue].has_priorities
            && copy.deliveries.is_empty()
            && !self.history.reserved.contains(&queue)
        {
            Check::DropOfOldest.judge(!removal.passes_older)?;
        }
        match self.free_slots(queue, at_ms, at_ms) {
            Some(free) if at_ms < copy.admitted_ms + PROTECTED_MS && !is_given_back => {
                Check::DropBesideConsumer
                    .judge(free == 0 || self.may_be_held_back(queue, copy, at_ms, at_ms))
            }
            _ => Ok(()),
        }
    }

    fn judge_refusal(&self, removal: &Removal) -> Judged {
        let at_ms = removal.at_ms;
        // A queue refuses a job's copy in place of any drop, whatever room its consumers have.
        let feeder = self.topology.fed_by(self.topology.queue_of(removal.stage));
        let is_of_job = feeder == Some(Outlet::Job) && removal.step == Step::Refused;
        let is_full = |rules: &Rules, (messages, bytes): (u64, u64)| {
            (removal.step == Step::Refused || rules.dead_letters_refusals())
                && (rules.refuses() || is_of_job)
                && rules.is_exceeded_by(messages + 1, bytes + removal.body_bytes)
        };
        let rules = self.rules_of(removal.stage, at_ms, at_ms);
        // The ledger cannot tell the messages that a mover has set aside from other unacked ones.
        let has_mover = self.has_mover(removal.stage);
        let mut more = vec![State::Admitted];
        more.extend(has_mover.then_some(State::Unacked));
        let is_over = |it: &Rules| is_full(it, self.length(removal, it, &more));
        Check::RefusalOverLimit.judge(rules.iter().any(is_over))?;
        // No consumer can take dead letters, retries or the batch of a job.
        let is_blocked = |it: &Rules| {
            let set_aside = has_mover.then_some(State::Unacked);
            let letters = it.prefers_backpressure().then_some(State::DeadLetter);
            let states = Vec::from_iter(set_aside.into_iter().chain(letters));
            is_full(it, removal.length.of(&states))
        };
        if let Some(queue) = self.consumed_queue(removal.stage)
            && (!is_of_job || rules.iter().all(Rules::refuses))
            && !rules.iter().any(is_blocked)
            && !rules.iter().any(Rules::limits_deliveries)
            && !self.may_park(queue)
            && !self.history.reserved.contains(&queue)
            && let Some(free) = self.free_slots(queue, at_ms, at_ms)
        {
            let (ahead, _) = removal.length.of(&[State::Waiting, State::Admitted]);
            Check::RefusalBesideConsumer.judge(free <= ahead)?;
        }
        Ok(())
    }

    fn judge_exhaustion(&self, id: MessageId, copy: &MessageCopy, removal: &Removal) -> Judged {
        let (since_ms, at_ms) = (copy.admitted_ms, removal.at_ms);
        let rules = self.rules_of(removal.stage, at_ms, at_ms);
        let limit = rules.iter().filter_map(|it| it.delivery_limit).min();
        let sent = copy.deliveries.iter().filter(|ms| **ms <= at_ms).count();
        Check::DeliveryLimitUsed.judge(limit.is_some_and(|limit| sent as u64 > limit))?;
        let (Some(limit), Stage::Queue(queue)) = (limit, removal.stage) else {
            return Ok(());
        };
        let seen = self.history.deliveries_of(id);
        let mut seen = seen.filter(|it| it.queue == queue).count() as u64;
        if self.topology.has_mover(queue) {
            // The history lacks the deliveries that a shovel or link has held for too long.
            seen += self.timeouts_ms(queue, copy).len() as u64;
        }
        // A delivery in flight to a consumer that goes away counts, as in RabbitMQ.
        let readers = self.history.connections.iter().filter(|it| {
            it.reads == Some(queue)
                && it.opened_ms <= at_ms
                && !self
                    .faults
                    .is_over(it.ended_ms.unwrap_or(u64::MAX), since_ms)
                && (it.stopped_ms() <= at_ms + TRANSIT_MS
                    || !self.faults.is_planned(since_ms, at_ms))
        });
        let failures = self.faults.during(since_ms, at_ms);
        let failures = failures.filter(|it| it.kind != DisturbanceKind::Planned);
        // No failure counts a delivery to a shovel or link.
        let mut connections = self.history.connections.iter();
        let has_client = connections.any(|it| it.reads == Some(queue));
        let failures = failures.filter(|_| has_client || !self.topology.has_mover(queue));
        let unseen = (readers.count() + failures.count()) as u64;
        Check::DeliveryLimitUsedByClients
            .judge(seen > limit || Excuse::UnseenDelivery.covers(seen + unseen > limit))
    }

    /// Whether a client has asked for this deletion.
    pub(super) fn is_requested(&self, lifetime: &Lifetime, at_ms: u64) -> bool {
        self.requested_ms(lifetime, at_ms).is_some()
    }

    /// When a client first asked for this deletion.
    pub(super) fn requested_ms(&self, lifetime: &Lifetime, at_ms: u64) -> Option<u64> {
        let is_open = |it: &&Period| it.stage == lifetime.stage && it.overlaps(at_ms, at_ms);
        let requests = self.history.deletes.iter().filter(is_open);
        requests.map(|request| request.from_ms).min()
    }

    /// The earliest time at which the broker may have ended the queue, which it deleted at `at_ms`.
    pub(super) fn earliest_end_ms(&self, lifetime: &Lifetime, at_ms: u64) -> Option<u64> {
        let Stage::Queue(queue) = lifetime.stage else {
            return None;
        };
        let consumers = self.subscribers(queue).filter(|(_, connection, it)| {
            let until_ms = connection.stopped_ms().min(at_ms);
            it.started_ms
                .is_some_and(|ms| (lifetime.declared_ms..at_ms).contains(&ms))
                && !connection.cancels_on_failover
                && self
                    .faults
                    .spares(connection.node, connection.opened_ms, until_ms)
        });
        let stops_ms = consumers.map(|(_, connection, _)| {
            // A rule cancels a consumer before its client learns of that.
            let is_cancelled = self.may_be_cancelled(connection, at_ms);
            connection
                .earliest_stop_ms()
                .saturating_sub(if is_cancelled { TRANSIT_MS } else { 0 })
        });
        let unused_ms = stops_ms.max().unwrap_or(lifetime.declared_ms);
        let rules = self.rules(queue, unused_ms.min(at_ms), at_ms);
        let idle_ms = rules.iter().filter_map(|it| it.expires_ms).min();
        let is_auto_delete = self.topology.queues[queue].is_auto_delete;
        Some(unused_ms.saturating_add(is_auto_delete.then_some(0).or(idle_ms)?))
    }

    fn judge_deletion(&self, lifetime: &Lifetime, at_ms: u64) -> Judged {
        let is_requested = self.is_requested(lifetime, at_ms);
        let earliest_ms = self.earliest_end_ms(lifetime, at_ms);
        Check::QueueDelete.judge(is_requested || earliest_ms.is_some())?;
        match (earliest_ms, lifetime.stage) {
            (Some(ms), Stage::Queue(queue)) if !is_requested => {
                if self.topology.queues[queue].is_auto_delete {
                    Check::AutoDelete.judge(ms <= at_ms)
                } else {
                    Check::QueueExpiry.judge(!self.is_early(0, ms, at_ms))
                }
            }
            _ => Ok(()),
        }
    }

    /// Whether a consumer has acked the message, without passing it on.
    pub(super) fn is_consumed(&self, id: MessageId, queue: QueueIndex) -> bool {
        let mut deliveries = self.history.deliveries_of(id);
        !self.topology.queues[queue].is_stream()
            && deliveries.any(|it| it.queue == queue && it.verdict() == Some(Verdict::Ack))
    }
}
