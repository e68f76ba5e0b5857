//! Whether a consumer was ready for a message, as far as that consumer itself can tell.
//!
//! The broker's view would excuse the broker's own waiting. A client's view errs only towards "not
//! ready": it counts every delivery that may have been in flight, and no recent ack.

use super::faults::TRANSIT_MS;
use super::ledger::MessageCopy;
use super::removals::PROTECTED_MS;
use super::{Checker, ConnectionId, ConnectionRecord, Subscription};
use crate::workload::rules::{KeyRules, Rate};
use crate::workload::topology::{QueueIndex, Stage};

/// The time that a change of leader may add to a delivery's way.
pub(super) const FAILOVER_MS: u64 = 3000;
/// The bytes of deliveries from which a consumer's socket, and not the broker, may be the limit.
const SOCKET_BYTES: usize = 64 << 10;

impl Checker<'_> {
    /// The connections that have subscribed to `queue`.
    pub(super) fn subscribers(
        &self,
        queue: QueueIndex,
    ) -> impl Iterator<Item = (ConnectionId, &ConnectionRecord, &Subscription)> {
        let connections = self.history.connections.iter().enumerate();
        connections.filter_map(move |(id, connection)| {
            let subscription = connection.subscription.as_ref()?;
            (subscription.queue == queue).then_some((id, connection, subscription))
        })
    }

    /// Whether a consumer has been ready since a recent change of the queue's leader. A wait for a
    /// key or a rate then counts as the broker's own.
    fn follows_takeover(&self, queue: QueueIndex, at_ms: u64) -> bool {
        self.ledger.takeovers.iter().any(|&(stage, began_ms)| {
            stage == Stage::Queue(queue)
                && (began_ms..began_ms + PROTECTED_MS).contains(&at_ms)
                && self.free_slots(queue, began_ms, at_ms) > Some(0)
        })
    }

    /// Whether `copy` may have waited for its key or for a rate at some time in this period. A ready
    /// consumer does not protect it then.
    pub(super) fn may_be_held_back(
        &self,
        queue: QueueIndex,
        copy: &MessageCopy,
        from_ms: u64,
        until_ms: u64,
    ) -> bool {
        if self.follows_takeover(queue, until_ms) {
            return false;
        }
        // The copies of the queue, or those with the same key in a header.
        let rivals = |header: Option<usize>| {
            Vec::from_iter(self.ledger.copies.iter().filter(|it| {
                it.lifetime == copy.lifetime
                    && header.is_none_or(|at| self.key_of(it, at) == self.key_of(copy, at))
            }))
        };
        let lacks_token = |rate: Rate, header: Option<usize>| {
            let since_ms = from_ms.saturating_sub(Rate::PERIOD_MS / rate.0 + TRANSIT_MS);
            let mut deliveries = rivals(header).into_iter().flat_map(|it| &it.deliveries);
            deliveries.any(|ms| (since_ms..=until_ms).contains(ms))
                || self.may_have_changed_index(queue, since_ms, until_ms)
        };
        let may_take_slot = |it: &&MessageCopy| {
            let is_delivered = it.deliveries.first().is_some_and(|ms| *ms <= until_ms);
            (is_delivered || self.history.reserved.contains(&queue))
                && it.admitted_ms <= until_ms
                && it
                    .left_ms
                    .is_none_or(|ms| !self.faults.is_over(ms, from_ms))
        };
        let is_blocked = |rules: KeyRules| {
            let header = Some(rules.header);
            let slots = rivals(header).into_iter().filter(may_take_slot).count() as u64;
            self.key_of(copy, rules.header).is_some()
                && (rules.concurrency.is_some_and(|limit| slots >= limit)
                    || rules.rate.is_some_and(|it| lacks_token(it, header)))
        };
        let mut rules = self.rules(queue, from_ms, until_ms).into_iter();
        rules.any(|it| {
            it.rate.is_some_and(|it| lacks_token(it, None)) || it.by_key.is_some_and(is_blocked)
        })
    }

    /// The free prefetch slots that one consumer of `queue` had throughout this period, if the
    /// queue had a consumer that no fault excuses.
    pub(super) fn free_slots(&self, queue: QueueIndex, from_ms: u64, until_ms: u64) -> Option<u64> {
        let transit_ms = if self.faults.is_calm(from_ms, until_ms) {
            TRANSIT_MS
        } else {
            FAILOVER_MS
        };
        let (from_ms, until_ms) = (from_ms.checked_sub(TRANSIT_MS)?, until_ms + transit_ms);
        let has_rival = |id: ConnectionId| {
            self.subscribers(queue).any(|(other, it, _)| {
                let ended_ms = it.ended_ms.unwrap_or(u64::MAX);
                other != id && it.opened_ms <= until_ms && !self.faults.is_over(ended_ms, from_ms)
            })
        };
        let is_single = self.topology.queues[queue].has_single_active_consumer;
        // A shovel may be the active consumer.
        let may_stand_by = |id| is_single && (self.topology.has_mover(queue) || has_rival(id));
        let steady = self.subscribers(queue).filter(|(id, connection, it)| {
            it.is_steady
                && it.started_ms.is_some_and(|ms| ms <= from_ms)
                && connection.stopped_ms() > until_ms
                && !connection.cancels_on_failover
                && self
                    .faults
                    .spares(connection.node, connection.opened_ms, until_ms)
                && !may_stand_by(*id)
                && !self.may_be_cancelled(connection, until_ms)
                && !self.may_be_late(connection, until_ms)
        });
        let free = |(_, connection, it): (_, &ConnectionRecord, &Subscription)| {
            let (mut used, mut bytes) = (0, 0);
            for &index in &connection.deliveries {
                let delivery = &self.history.deliveries[index];
                if delivery.at_ms > until_ms {
                    break;
                }
                let settled_ms = delivery.settlement.and_then(|settled| {
                    (!it.is_transactional)
                        .then_some(settled.at_ms)
                        .or(settled.committed_ms)
                });
                used += usize::from(settled_ms.is_none_or(|ms| ms >= from_ms));
                if delivery.at_ms >= from_ms {
                    bytes += self.history.messages[delivery.message].bytes();
                }
            }
            let free = it.prefetch.saturating_sub(used + connection.probes);
            (bytes < SOCKET_BYTES).then_some(free as u64)
        };
        steady.filter_map(free).max()
    }
}
