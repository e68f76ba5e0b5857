//! A message comes again only for a reason, and then has the redelivered flag.

use super::faults::TRANSIT_MS;
use super::{Check, Checked, Checker, Delivery, Excuse, Message, Verdict};
use crate::workload::topology::{Entry, Inlet, Outlet, Queue, QueueIndex, Stage};

/// The time in which a healthy broker makes an ack, or a shovel's offset, durable.
const DURABLE_MS: u64 = 2000;

/// How the way into a queue can duplicate a message, from the strictest to the weakest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Duplicates {
    Never,
    /// Dead letters and due messages: after a failure, and with the redelivered flag.
    Flagged,
    /// Shovels and links: after any disturbance or a move to another node, as new messages.
    AfterDisturbance,
    /// Any number of times, by design.
    Always,
}

impl Checker<'_> {
    pub(super) fn check_repeats(&self) -> Checked {
        for (id, message) in self.history.messages.iter().enumerate() {
            for queue in self.topology.routes[message.route].queues() {
                let deliveries = Vec::from_iter(
                    self.history
                        .deliveries_of(id)
                        .filter(|delivery| delivery.queue == queue),
                );
                if !deliveries.is_empty()
                    && let Err(check) = self.judge_repeats(message, queue, &deliveries)
                    && !Excuse::LostStorageRepeat.covers(self.may_have_lost_before(message, queue))
                {
                    return Err(self.violation(check, queue, &[id]));
                }
            }
        }
        Ok(())
    }

    /// How the message can be duplicated up to the queue `to`, and how many copies clients sent.
    pub(super) fn duplicates(&self, id: usize, to: QueueIndex) -> (Duplicates, usize) {
        let message = &self.history.messages[id];
        let (mut copies, mut is_dead_letter) = (message.publishes.len(), false);
        let mut level = match self.topology.routes[message.route].entry {
            // A link retries a refused message through the exchange.
            Entry::Federated if self.topology.heads(message.route).any(Queue::may_refuse) => {
                Duplicates::Always
            }
            Entry::Federated => Duplicates::AfterDisturbance,
            _ => Duplicates::Never,
        };
        let mut has_stable_key = true;
        for at in self.topology.locate(to).1.start..=to {
            let queue = &self.topology.queues[at];
            match self.topology.fed_by(at) {
                Some(Outlet::DeadLetters) => {
                    // Each refused attempt of a shovel or a resend becomes a dead letter.
                    let mut stored = self.ledger.copies_of(id, Stage::Queue(at - 1));
                    let is_passed_on = stored.any(|copy| copy.is_passed_on)
                        && level >= Duplicates::AfterDisturbance;
                    level = level.max(if is_passed_on {
                        Duplicates::Always
                    } else {
                        Duplicates::Flagged
                    });
                    is_dead_letter = true;
                }
                Some(Outlet::Worker) => {
                    let forwards = |delivery: &&Delivery| {
                        delivery.queue == at - 1 && delivery.verdict() == Some(Verdict::Forward)
                    };
                    copies = self.history.deliveries_of(id).filter(forwards).count();
                    (level, is_dead_letter, has_stable_key) = (Duplicates::Never, false, true);
                }
                Some(Outlet::Job) => {
                    // A consumer can get a message of the current batch, and requeue it.
                    let is_exact = self.history.failed_moves_of(at - 1).next().is_none()
                        && self
                            .history
                            .deliveries_of(id)
                            .all(|delivery| delivery.queue != at - 1);
                    level = level.max(if is_exact {
                        Duplicates::AfterDisturbance
                    } else {
                        Duplicates::Always
                    });
                    has_stable_key = false;
                }
                Some(_) => level = level.max(Duplicates::AfterDisturbance),
                None => {}
            }
            match queue.inlet {
                Inlet::Delayed => level = level.max(Duplicates::Flagged),
                Inlet::Shovel => level = level.max(Duplicates::AfterDisturbance),
                _ => {}
            }
            // A job's copy is no duplicate, a queue's keys are deleted with it, and a refused
            // message leaves no key.
            let deduplicates = self.topology.fed_by(at) != Some(Outlet::Job)
                && !(self.ledger.copies_of(id, Stage::Queue(at))).any(|copy| copy.is_passed_on)
                && self.ledger.deletions_ms(Stage::Queue(at)).next().is_none();
            if deduplicates
                && (queue.inlet == Inlet::Deduplicating
                    || (queue.has_window && has_stable_key && !is_dead_letter))
            {
                // A standalone node can deliver a message, crash before the sync and forget its key.
                let may_forget = self.faults.is_standalone
                    && !self.faults.is_planned(message.published_ms(), u64::MAX);
                if !may_forget && !self.faults.may_have_wrong_time {
                    (level, copies) = (Duplicates::Never, 1);
                }
            }
            if queue.outlet == Some(Outlet::Federation { both_ways: true }) {
                (level, has_stable_key) = (level.max(Duplicates::AfterDisturbance), false);
            }
        }
        (level, copies)
    }

    fn judge_repeats(
        &self,
        message: &Message,
        id: QueueIndex,
        deliveries: &[&Delivery],
    ) -> Result<(), Check> {
        let queue = &self.topology.queues[id];
        let (level, copies) = self.duplicates(deliveries[0].message, id);
        let (from_ms, until_ms) = (
            message.published_ms(),
            deliveries[deliveries.len() - 1].at_ms,
        );
        // A mover has given up its source's copy soon after the first delivery, unless an earlier
        // message holds back its offset in a stream.
        let is_held_back = self
            .topology
            .path_to(id)
            .iter()
            .any(|queue| queue.may_refuse());
        let moved_ms = if is_held_back || copies > 1 {
            until_ms
        } else {
            until_ms.min(deliveries[0].at_ms + DURABLE_MS)
        };
        let circulates = [queue.outlet, self.topology.fed_by(id)]
            .contains(&Some(Outlet::Federation { both_ways: true }));
        let is_exact = match level {
            Duplicates::Never => true,
            Duplicates::Flagged => self.faults.is_planned(from_ms, until_ms),
            Duplicates::AfterDisturbance => {
                let moved_ms = if circulates { until_ms } else { moved_ms };
                self.faults.spares_movers(from_ms, moved_ms)
                    && !self.is_rewired(id)
                    && !self.may_mover_time_out(id, from_ms, until_ms)
            }
            Duplicates::Always => false,
        };
        if queue.is_stream() {
            let offsets = std::collections::BTreeSet::from_iter(
                deliveries.iter().map(|delivery| delivery.offset),
            );
            return if is_exact {
                Check::StreamOnce.judge(offsets.len() <= copies)
            } else {
                Ok(())
            };
        }
        // A requeued message that leaves over a link and returns is a new message.
        let unflagged = deliveries
            .iter()
            .filter(|delivery| !delivery.is_redelivered)
            .count();
        if !circulates && (is_exact || level == Duplicates::Flagged) {
            Check::RepeatFlag.judge(unflagged <= copies)?;
        }
        if !is_exact || copies > 1 {
            return Ok(());
        }
        let stored = || (self.ledger).copies_of(deliveries[0].message, Stage::Queue(id));
        // The next leader may spare an expired letter, which a target can already have.
        let was_letter = stored().any(|copy| {
            copy.discard
                .is_some_and(|(at_ms, _)| at_ms < deliveries[0].at_ms)
        });
        // `first-acquirer` is false for every dead letter.
        let shows_flag = deliveries[0].deaths.is_empty()
            || !self.history.connections[deliveries[0].connection].is_amqp10;
        if shows_flag
            && level <= Duplicates::Flagged
            && !was_letter
            && stored().map(|copy| copy.deliveries.len()).sum::<usize>() == 1
            && self.faults.is_planned(from_ms, until_ms)
        {
            Check::FlagOnlySeen.judge(!deliveries[0].is_redelivered)?;
        }
        let rules = self.rules(id, from_ms, until_ms);
        let limits = rules
            .iter()
            .map(|rule| rule.delivery_limit.unwrap_or(u64::MAX));
        if let Some(limit) = limits.max().filter(|limit| *limit < u64::MAX)
            && rules
                .iter()
                .all(|rule| rule.retry_ms.is_none() || rule.is_exponential)
            && !circulates
            && self.faults.is_planned(from_ms, until_ms)
        {
            let spares_nacks =
                queue.may_spare_nacks && rules.iter().any(|rule| rule.retry_ms.is_none());
            // The broker ignores a reject that follows the consumer timeout.
            let may_be_late = rules.iter().any(|rule| rule.timeout.is_some());
            let requeued = deliveries.iter().rev().skip(1);
            let counted =
                requeued.filter(|delivery| !spares_nacks || delivery.has_failed && !may_be_late);
            Check::DeliveryLimitHolds.judge(counted.count() as u64 <= limit)?;
        }
        if !circulates {
            self.judge_backoff(deliveries)?;
        }
        deliveries
            .windows(2)
            .try_for_each(|pair| self.judge_repeat(pair[0], pair[1], circulates))
    }

    /// Each requeue of the only copy of a message doubles an exponential backoff.
    fn judge_backoff(&self, deliveries: &[&Delivery]) -> Result<(), Check> {
        let (from_ms, mut earlier) = (deliveries[0].at_ms, 0);
        for pair in deliveries.windows(2) {
            let (first, at_ms) = (pair[0], pair[1].at_ms);
            let holder = &self.history.connections[first.connection];
            let rules = self.rules(first.queue, from_ms, at_ms);
            if let Some(delay_ms) = rules
                .iter()
                .map(|rule| rule.backoff_ms(earlier))
                .min()
                .flatten()
                && let Some(settled) = first
                    .settlement
                    .filter(|settled| settled.verdict == Verdict::Requeue)
                && holder
                    .ended_ms
                    .is_none_or(|ms| ms > settled.at_ms + TRANSIT_MS)
                && first.wait_ms.is_none()
                && !holder.is_cancelled
                && self.faults.is_calm(from_ms, at_ms)
                && !self.may_have_timed_out(first, at_ms)
            {
                if earlier > 0 {
                    Check::BackoffGrows.judge(!self.is_early(settled.at_ms, delay_ms, at_ms))?;
                }
                earlier += 1;
            }
        }
        Ok(())
    }

    /// Judges two consecutive deliveries of the only copy of a message.
    fn judge_repeat(
        &self,
        first: &Delivery,
        second: &Delivery,
        circulates: bool,
    ) -> Result<(), Check> {
        let receiver = self.history.connections[second.connection].node;
        let is_sent_later = second.at_ms > first.at_ms + TRANSIT_MS
            && !self.faults.delays_clients(receiver, second.at_ms);
        if !circulates && is_sent_later {
            Check::FlagStays.judge(second.is_redelivered)?;
            self.judge_staleness(first, second)?;
        }
        // A timeout requeues the message, and a late settlement has no effect.
        if self.may_have_timed_out(first, second.at_ms) {
            return Ok(());
        }
        let holder = &self.history.connections[first.connection];
        // Leader balancing is no fault, but triggers `x-cancel-on-ha-failover`, which requeues.
        let is_calm = |until_ms| !holder.is_cancelled && self.faults.is_calm(first.at_ms, until_ms);
        let is_open_at = |ms: u64| {
            holder
                .ended_ms
                .is_none_or(|ended_ms| ended_ms > ms + TRANSIT_MS)
        };
        // The second delivery may be the older one if its node was held up.
        let is_spared = |until_ms| {
            if holder.cancels_on_failover {
                return is_calm(until_ms);
            }
            [holder.node, receiver]
                .iter()
                .all(|&node| self.faults.spares(node, first.at_ms, until_ms))
        };
        let Some(settled) = first
            .settlement
            .filter(|settled| settled.at_ms <= second.at_ms)
        else {
            return Check::HeldOnce.judge(!(is_open_at(second.at_ms) && is_spared(second.at_ms)));
        };
        let is_read = holder.is_closed_in_order || is_open_at(second.at_ms);
        let is_final = match settled.committed_ms {
            Some(committed_ms) => {
                committed_ms < self.faults.standalone_until_ms || is_spared(committed_ms)
            }
            None => is_read && (is_spared(second.at_ms) || is_calm(settled.at_ms + DURABLE_MS)),
        };
        let queue = &self.topology.queues[first.queue];
        let is_final = is_final && !first.is_refused;
        match settled.verdict {
            Verdict::Requeue => {
                let rules = self.rules(first.queue, settled.at_ms, second.at_ms);
                let (check, wait_ms) = match first.wait_ms {
                    Some(ms) => (Check::DeliveryTimeHolds, Some(ms)),
                    None => {
                        let delays = rules.iter().map(|rule| rule.retry_ms);
                        (Check::RetryNotEarly, delays.min().flatten())
                    }
                };
                match wait_ms {
                    Some(ms) if is_final => {
                        check.judge(!self.is_early(settled.at_ms, ms, second.at_ms))
                    }
                    _ => Ok(()),
                }
            }
            // A rejected message is settled only when its dead letter has arrived.
            Verdict::Reject
                if queue.has_dead_letters()
                    && !self.faults.is_planned(first.at_ms, second.at_ms) =>
            {
                Ok(())
            }
            _ => Check::SettledFinal.judge(!is_final),
        }
    }
}
