//! A message comes again only for a reason, and then has the redelivered flag.

use super::{Checked, Checker, Delivery, Message, Verdict};
use crate::workload::topology::{Entry, Inlet, Outlet, Overflow, QueueId};

/// The time in which a healthy broker makes an ack, or a shovel's offset, durable.
const DURABLE_MS: u64 = 2000;
/// The time in which a healthy node and its client learn of each other's actions.
const TRANSIT_MS: u64 = 300;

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
                        .filter(|it| it.queue == queue),
                );
                if deliveries.len() > 1
                    && !self.may_have_lost_before(message, queue)
                    && let Some(check) = self.judge_repeats(message, queue, &deliveries)
                {
                    return self.violation(check, queue, &[id]);
                }
            }
        }
        Ok(())
    }

    /// How the message can be duplicated up to the queue `to`, and how many copies clients sent.
    pub(super) fn duplicates(&self, id: usize, to: QueueId) -> (Duplicates, usize) {
        let message = &self.history.messages[id];
        let (mut copies, mut is_dead_letter) = (message.publishes.len(), false);
        let mut level = match self.topology.routes[message.route].entry {
            Entry::Federated => Duplicates::AfterDisturbance,
            _ => Duplicates::Never,
        };
        let mut has_stable_key = true;
        for at in self.topology.locate(to).1.start..=to {
            let queue = &self.topology.queues[at];
            match self.topology.fed_by(at) {
                Some(Outlet::DeadLetters { .. }) => {
                    // Each refused attempt of a shovel or a resend becomes a dead letter.
                    let refuses =
                        self.topology.queues[at - 1].overflow == Overflow::RejectToDeadLetters;
                    level = level.max(if refuses {
                        Duplicates::Always
                    } else {
                        Duplicates::Flagged
                    });
                    is_dead_letter = true;
                }
                Some(Outlet::Worker) => {
                    let forwards = |it: &&Delivery| {
                        it.queue == at - 1 && it.verdict() == Some(Verdict::Forward)
                    };
                    copies = self.history.deliveries_of(id).filter(forwards).count();
                    (level, is_dead_letter, has_stable_key) = (Duplicates::Never, false, true);
                }
                Some(_) => level = level.max(Duplicates::AfterDisturbance),
                None => {}
            }
            match queue.inlet {
                Inlet::Delayed => level = level.max(Duplicates::Flagged),
                Inlet::Shovel => level = level.max(Duplicates::AfterDisturbance),
                _ => {}
            }
            if queue.inlet == Inlet::Deduplicating
                || (queue.has_window && has_stable_key && !is_dead_letter)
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
        id: QueueId,
        deliveries: &[&Delivery],
    ) -> Option<&'static str> {
        let queue = &self.topology.queues[id];
        let (level, copies) = self.duplicates(deliveries[0].message, id);
        let (from_ms, until_ms) = (message.published_ms(), deliveries.last()?.at_ms);
        // A mover has given up its source's copy soon after the first delivery, unless an earlier
        // message holds back its offset in a stream.
        let is_held_back = self.topology.path_to(id).iter().any(|it| it.may_refuse())
            || !self.history.unbound.is_empty();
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
            Duplicates::AfterDisturbance => self
                .faults
                .spares_movers(from_ms, if circulates { until_ms } else { moved_ms }),
            Duplicates::Always => false,
        };
        if queue.is_stream() {
            let offsets =
                std::collections::BTreeSet::from_iter(deliveries.iter().map(|it| it.offset));
            return (is_exact && offsets.len() > copies).then_some("a stream has a message twice");
        }
        // A requeued message that leaves over a link and returns is a new message.
        let unflagged = deliveries.iter().filter(|it| !it.is_redelivered).count();
        if unflagged > copies && !circulates && (is_exact || level == Duplicates::Flagged) {
            return Some("a message is repeated without the redelivered flag");
        }
        if !is_exact || copies > 1 {
            return None;
        }
        let is_counted =
            queue.retry_ms.is_none() && !circulates && self.faults.is_planned(from_ms, until_ms);
        // Leader balancing can cost other queues a count at any time.
        let pauses_for_handovers = || {
            let mut messages = self.history.messages.iter();
            queue.limit.is_none()
                && queue.ttl_ms.is_none()
                && messages.all(|it| it.expiration_ms.is_none())
        };
        if is_counted
            && queue
                .delivery_limit
                .is_some_and(|limit| deliveries.len() as u64 > limit + 1)
            && pauses_for_handovers()
        {
            return Some("a message exceeds its delivery limit");
        }
        deliveries
            .windows(2)
            .find_map(|pair| self.judge_repeat(pair[0], pair[1], circulates))
    }

    /// Judges two consecutive deliveries of the only copy of a message.
    fn judge_repeat(
        &self,
        first: &Delivery,
        second: &Delivery,
        circulates: bool,
    ) -> Option<&'static str> {
        let receiver = self.history.connections[second.connection].node;
        let is_sent_later = second.at_ms > first.at_ms + TRANSIT_MS
            && !self.faults.delays_clients(receiver, second.at_ms);
        if !second.is_redelivered && !circulates && is_sent_later {
            return Some("a delivery without the redelivered flag follows one with it");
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
        let Some(settled) = first.settlement.filter(|it| it.at_ms <= second.at_ms) else {
            return (is_open_at(second.at_ms) && is_spared(second.at_ms))
                .then_some("a message is delivered while a consumer holds it");
        };
        let is_read = holder.is_closed_in_order || is_open_at(second.at_ms);
        let is_final = match settled.committed_ms {
            Some(committed_ms) => {
                committed_ms < self.faults.standalone_until_ms || is_spared(committed_ms)
            }
            None => is_read && (is_spared(second.at_ms) || is_calm(settled.at_ms + DURABLE_MS)),
        };
        let queue = &self.topology.queues[first.queue];
        match settled.verdict {
            _ if !is_final => None,
            Verdict::Requeue => self
                .is_early(settled.at_ms, queue.retry_ms?, second.at_ms)
                .then_some("a retry is early"),
            // A rejected message is settled only when its dead letter has arrived.
            Verdict::Reject
                if queue.has_dead_letters()
                    && !self.faults.is_planned(first.at_ms, second.at_ms) =>
            {
                None
            }
            _ => Some("a settled message is delivered again"),
        }
    }
}
