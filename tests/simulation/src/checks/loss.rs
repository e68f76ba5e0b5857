//! Each confirmed message is consumed, still stored, or removed by an event that the model accepts.
//!
//! This module follows a message along each chain to the event that ended its way.
//! [`super::causes`] names the request or setting behind that event, and [`super::removals`] judges
//! whether it was true. No excuse covers a queue or a run: each needs an event of that very message.

use std::collections::{BTreeMap, BTreeSet};

use leveret_queue::account::Reason;

use super::ledger::MessageCopy;
use super::{Cause, Check, Checked, Checker, Delivery, Excuse, MessageId, Outcome};
use crate::workload::topology::{Chain, Entry, Inlet, LONG_MS, Queue, QueueIndex, Stage};

/// The age at which a message with a short delay can wait only because of a wrong clock.
const OVERDUE_MS: u64 = 40_000;

/// Where a message is in a chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Ended(Cause),
    Excused(Excuse),
    /// It waits in the delayed exchange of this queue beyond the end of the run.
    Delayed(QueueIndex),
    /// It should have reached a consumer of this queue, or the queue after it.
    Missing(QueueIndex),
}

impl Checker<'_> {
    pub(super) fn check_loss(&self) -> Checked {
        let fates = self.fates();
        for &(id, fate) in &fates {
            let check = match &self.history.messages[id] {
                message if message.is_confirmed() => Check::ConfirmedKept,
                message if message.deliveries.is_empty() => Check::TransactionWhole,
                _ => Check::UnackedKept,
            };
            let _ = check.judge(true);
            match fate {
                Fate::Ended(cause) => {
                    let _ = Check::RemovalAsked.judge(true);
                    crate::trace::reached(cause.name());
                }
                Fate::Excused(excuse) => drop(excuse.covers(true)),
                Fate::Delayed(_) => {}
                Fate::Missing(queue) => {
                    let ids = fates.iter().filter(|it| it.1 == fate).map(|it| it.0);
                    let ids = Vec::from_iter(ids);
                    return Err(match self.last_removal(id, queue) {
                        Some(removal) => self
                            .violation(Check::RemovalAsked, queue, &ids)
                            .with(removal),
                        None => self.violation(check, queue, &ids),
                    });
                }
            }
        }
        Ok(())
    }

    /// Checks that the messages that are not due yet still wait, given the lengths of all queues.
    pub(crate) fn check_delay_queues(&self, lengths: &BTreeMap<String, usize>) -> Checked {
        let fates = self.fates();
        for queue in 0..self.topology.queues.len() {
            let delayed = fates.iter().filter(|it| it.1 == Fate::Delayed(queue));
            let ids = Vec::from_iter(delayed.map(|it| it.0));
            if !ids.is_empty() {
                let length = lengths.get(&self.topology.delay_queue_name(queue));
                let judged = Check::DelayedKept.judge(length >= Some(&ids.len()));
                judged.map_err(|check| self.violation(check, queue, &ids))?;
            }
        }
        Ok(())
    }

    /// The messages that the broker still owes, each with the queue at which it is expected.
    pub(crate) fn missing(&self) -> Vec<(MessageId, QueueIndex)> {
        let missing = |(id, fate)| match fate {
            Fate::Missing(queue) => Some((id, queue)),
            _ => None,
        };
        self.fates().into_iter().filter_map(missing).collect()
    }

    /// The number of stored copies that have to leave their queues for these messages to arrive.
    pub(crate) fn backlog(&self, missing: &[(MessageId, QueueIndex)]) -> usize {
        let mut newest_ms = BTreeMap::new();
        for &(id, queue) in missing {
            let chain = self.topology.locate(queue).1;
            let stages = chain.flat_map(|at| self.stages(at));
            let copies = stages.flat_map(|stage| self.ledger.copies_of(id, stage));
            for copy in copies.filter(|it| self.ledger.is_stored(it)) {
                let ms = newest_ms.entry(copy.stage).or_default();
                *ms = copy.admitted_ms.max(*ms);
            }
        }
        let is_ahead = |it: &&MessageCopy| {
            newest_ms.get(&it.stage) >= Some(&it.admitted_ms) && self.ledger.is_stored(it)
        };
        self.ledger.copies.iter().filter(is_ahead).count()
    }

    /// The number of copies that the queues of `route` admitted before `before_ms`, and still store.
    pub(crate) fn route_backlog(&self, route: usize, before_ms: u64) -> usize {
        let old = (self.ledger.copies.iter()).filter(|it| it.admitted_ms < before_ms);
        old.filter(|it| self.topology.route_of(it.stage) == route && self.ledger.is_stored(it))
            .count()
    }

    /// The deliveries that movers have brought from the queues of these messages into the next ones.
    /// The backlog does not show them if the source is a stream, or has requeued them at a timeout.
    pub(crate) fn moved(&self, missing: &[(MessageId, QueueIndex)]) -> usize {
        let mut moved = 0;
        for source in BTreeSet::from_iter(missing.iter().map(|it| it.1)) {
            if !self.topology.has_mover(source) {
                continue;
            }
            for id in 0..self.history.messages.len() {
                let copies = |at| self.ledger.copies_of(id, Stage::Queue(at));
                let sent = copies(source).map(|it| it.deliveries.len()).sum();
                let accepted = copies(source + 1).filter(|it| !it.is_passed_on);
                moved += accepted.count().min(sent);
            }
        }
        moved
    }

    /// The fate of each message in each chain that is known to have stored it.
    fn fates(&self) -> Vec<(MessageId, Fate)> {
        let (stored, mut fates) = (self.proven_stored(), Vec::new());
        for (id, message) in self.history.messages.iter().enumerate() {
            for chain in &self.topology.routes[message.route].chains {
                if message.is_confirmed() || stored.contains(&(self.atomic_unit(id), chain.start)) {
                    fates.push((id, self.fate(id, chain)));
                }
            }
        }
        fates
    }

    /// The first of the messages that a queue stores together with `id`, or not at all.
    fn atomic_unit(&self, id: MessageId) -> MessageId {
        let message = &self.history.messages[id];
        // A delayed exchange splits a transaction between two queues.
        let splits = |queue: &Queue| queue.may_refuse() || queue.inlet == Inlet::Delayed;
        let is_split = || {
            self.topology.heads(message.route).any(splits)
                || message.publishes[0].is(Outcome::Refused)
        };
        message.transaction.filter(|_| !is_split()).unwrap_or(id)
    }

    /// The unconfirmed atomic units that a delivery proves to be stored, each with a chain's head.
    fn proven_stored(&self) -> BTreeSet<(MessageId, QueueIndex)> {
        let head = |delivery: &Delivery| self.topology.locate(delivery.queue).1.start;
        let is_proof = |delivery: &&Delivery| {
            let message = &self.history.messages[delivery.message];
            // A standalone node delivers before it syncs.
            let is_synced = !self.faults.is_standalone || delivery.is_drained;
            is_synced && !message.is_confirmed()
        };
        let proofs = self.history.deliveries.iter().filter(is_proof);
        proofs
            .map(|it| (self.atomic_unit(it.message), head(it)))
            .collect()
    }

    /// The queues, including the broker's own, through which a message enters `queue`.
    pub(super) fn stages(&self, queue: QueueIndex) -> impl Iterator<Item = Stage> {
        let (route, chain) = self.topology.locate(queue);
        let has_link =
            queue == chain.start && self.topology.routes[route].entry == Entry::Federated;
        let link = has_link.then_some(Stage::Link(route));
        link.into_iter()
            .chain([Stage::Inlet(queue), Stage::Queue(queue)])
    }

    fn fate(&self, id: MessageId, chain: &Chain) -> Fate {
        let is_in = |stage| self.ledger.copies_of(id, stage).next().is_some();
        let mut last = chain.start;
        for at in chain.clone() {
            let queue = &self.topology.queues[at];
            if self.is_consumed(id, at) {
                return Fate::Ended(Cause::Ack);
            }
            if self.stages(at).any(is_in) {
                last = at;
            }
            // A stream keeps a message, and its shovel passes on a copy. Both must arrive.
            let has_passed = queue.is_stream() && self.has_reached(id, at + 1..chain.end);
            match self.stages(at).find_map(|stage| self.end_in(id, stage)) {
                Some(_) if has_passed => continue,
                Some(cause) => return Fate::Ended(cause),
                None => {}
            }
            let is_waiting = |it: &MessageCopy| self.ledger.is_stored(it);
            if queue.inlet == Inlet::Delayed
                && self.ledger.copies_of(id, Stage::Inlet(at)).any(is_waiting)
                && self.may_outlast_run(id)
            {
                return Fate::Delayed(at);
            }
            if queue.is_stream() {
                let mut deliveries = self.history.deliveries_of(id);
                if !deliveries.any(|it| it.queue == at && it.is_drained) {
                    return self.excuse(id, chain.start..at + 1, last);
                }
                if queue.outlet.is_none() {
                    return Fate::Ended(Cause::Ack);
                }
            }
        }
        self.excuse(id, chain.clone(), last)
    }

    /// Whether the first of `queues` has had the message for good. A crash can undo a copy that was
    /// not confirmed yet, and on a standalone node also its further steps.
    fn has_reached(&self, id: MessageId, queues: Chain) -> bool {
        let copies = |at| (self.stages(at)).flat_map(move |it| self.ledger.copies_of(id, it));
        let is_undone = |it: &MessageCopy| self.ledger.has_vanished(it);
        // A copy that the queue refused and dead-lettered leaves the message with its source.
        if queues.is_empty() || copies(queues.start).all(|it| is_undone(it) || it.is_passed_on) {
            return false;
        }
        !(self.faults.is_standalone && queues.flat_map(copies).any(is_undone))
    }

    /// Whether a delayed message may not fall due in this run. It must then still be stored.
    fn may_outlast_run(&self, id: MessageId) -> bool {
        let message = &self.history.messages[id];
        let is_overdue = || crate::kernel::now_ms() > message.published_ms() + OVERDUE_MS;
        message.delay_ms == Some(LONG_MS)
            || Excuse::WrongTime.covers(self.faults.may_have_wrong_time && is_overdue())
    }

    /// The cause for which the message has ended in `stage`, or on the way into it.
    fn end_in(&self, id: MessageId, stage: Stage) -> Option<Cause> {
        let mut removals = self.ledger.removals_of(id, stage);
        let mut copies = self.ledger.copies_of(id, stage);
        removals
            .find_map(|removal| self.cause_of_leaving(id, removal))
            .or_else(|| copies.find_map(|copy| self.cause_of_deletion(copy)))
            .or_else(|| self.ends_refused(id, stage))
            .or_else(|| self.ends_unroutable(id, stage))
    }

    /// The fate of a message that has not ended in `queues`, and was last seen at `last`.
    fn excuse(&self, id: MessageId, queues: Chain, last: QueueIndex) -> Fate {
        let message = &self.history.messages[id];
        for at in queues {
            let copies = || self.stages(at).flat_map(|it| self.ledger.copies_of(id, it));
            if copies().any(|it| self.is_sent_into_break(it)) {
                return Fate::Excused(Excuse::AutomaticAck);
            }
            let mut removals = self
                .stages(at)
                .flat_map(|it| self.ledger.removals_of(id, it));
            let is_gone = copies().any(|it| self.ledger.has_vanished(it))
                || removals.any(|it| it.reason == Reason::Damaged);
            if is_gone && self.may_have_lost_before(message, at) {
                return Fate::Excused(Excuse::LostStorage);
            }
        }
        Fate::Missing(last)
    }
}
