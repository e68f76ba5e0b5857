//! Every chain delivers each confirmed message, and each transaction as a whole.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checked, Checker, Delivery, MessageId, Outcome, Verdict};
use crate::workload::topology::{Chain, Inlet, LONG_MS, Queue, QueueId};
use crate::world::DisturbanceKind;

/// Where a message is in a chain, as far as the clients can tell.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    /// A consumer took it, or a rule or a fault may have dropped it.
    Ended,
    /// It waits in the delayed exchange of this queue beyond the end of the run.
    Delayed(QueueId),
    /// It should have reached this queue's consumer, unless an earlier one took it.
    Missing(QueueId),
}

impl Checker<'_> {
    pub(super) fn check_loss(&self) -> Checked {
        let missing = self.missing();
        let Some(&(first, queue)) = missing.first() else {
            return Ok(());
        };
        let check = match &self.history.messages[first] {
            message if message.is_confirmed() => "a confirmed message is lost or stuck",
            message if message.deliveries.is_empty() => "a transaction is applied in part",
            _ => "an unacknowledged message is lost or stuck",
        };
        let ids = missing.iter().filter(|it| it.1 == queue).map(|it| it.0);
        self.violation(check, queue, &Vec::from_iter(ids))
    }

    /// Checks that the messages that are not due yet still wait, given the lengths of all queues.
    pub(crate) fn check_delay_queues(&self, lengths: &BTreeMap<String, usize>) -> Checked {
        let fates = self.fates();
        for queue in 0..self.topology.queues.len() {
            let ids = Vec::from_iter(
                fates
                    .iter()
                    .filter(|it| it.1 == Fate::Delayed(queue))
                    .map(|it| it.0),
            );
            let name = format!(
                "amq.delayed.{}",
                self.topology.inlet_address(queue).exchange
            );
            if lengths.get(&name).copied().unwrap_or(0) < ids.len() {
                return self.violation("a delayed message is lost", queue, &ids);
            }
        }
        Ok(())
    }

    /// The messages that the broker still owes, each with the queue at which it is expected.
    pub(crate) fn missing(&self) -> Vec<(MessageId, QueueId)> {
        let missing = |(id, fate)| match fate {
            Fate::Missing(queue) => Some((id, queue)),
            _ => None,
        };
        self.fates().into_iter().filter_map(missing).collect()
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
        let is_split = self.topology.heads(message.route).any(splits)
            || message.publishes[0].is(Outcome::Refused);
        message.transaction.filter(|_| !is_split).unwrap_or(id)
    }

    /// The unconfirmed atomic units that a delivery proves to be stored, each with a chain's head.
    fn proven_stored(&self) -> BTreeSet<(MessageId, QueueId)> {
        let is_proof = |delivery: &&Delivery| {
            let message = &self.history.messages[delivery.message];
            // A standalone node delivers before it syncs.
            let is_synced = !self.faults.is_standalone || delivery.is_drained;
            is_synced && !message.is_confirmed()
        };
        let proofs = self.history.deliveries.iter().filter(is_proof);
        proofs
            .map(|it| {
                (
                    self.atomic_unit(it.message),
                    self.topology.locate(it.queue).1.start,
                )
            })
            .collect()
    }

    fn fate(&self, id: MessageId, chain: &Chain) -> Fate {
        let message = &self.history.messages[id];
        for at in chain.clone() {
            let queue = &self.topology.queues[at];
            let mut deliveries = self.history.deliveries_of(id).filter(|it| it.queue == at);
            let takes = |delivery: &Delivery| match delivery.verdict() {
                Some(Verdict::Ack) => true,
                Some(Verdict::Reject) => !queue.has_dead_letters(),
                _ => false,
            };
            if (!queue.is_stream() && deliveries.any(takes)) || self.may_have_dropped(id, at) {
                return Fate::Ended;
            }
            if queue.inlet == Inlet::Delayed && message.delay_ms == Some(LONG_MS) {
                return Fate::Delayed(at);
            }
            // A stream keeps the message, and its shovel passes on a copy.
            let is_kept = queue.is_stream() && deliveries.any(|it| it.is_drained);
            if !is_kept && (queue.is_stream() || queue.outlet.is_none()) {
                return Fate::Missing(at);
            }
        }
        Fate::Ended
    }

    fn may_have_dropped(&self, id: MessageId, at: QueueId) -> bool {
        let (message, queue) = (&self.history.messages[id], &self.topology.queues[at]);
        let since_ms = message.published_ms();
        let has_timer = queue
            .ttl_ms
            .or(message.expiration_ms)
            .or(message.delay_ms)
            .is_some();
        // A shovel's delivery counts only if the shovel fails together with the queue's leader.
        let failures = self
            .faults
            .during(since_ms, u64::MAX)
            .filter(|it| it.kind != DisturbanceKind::Planned);
        let is_exhausted = queue
            .delivery_limit
            .is_some_and(|limit| failures.count() as u64 > limit);
        queue.may_discard()
            || (is_exhausted && !queue.has_dead_letters())
            || (has_timer && self.faults.may_have_wrong_time)
            || self
                .history
                .gaps
                .iter()
                .any(|gap| gap.queue == at && since_ms <= gap.until_ms)
            || self.may_have_lost(message, at)
    }
}
