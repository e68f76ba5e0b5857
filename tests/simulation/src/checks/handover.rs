//! The rule for handing a message on: the source keeps it until the destination has it, or until a
//! rule of the destination refuses it.
//!
//! Only an at-most-once dead letter ends at a refusal. A publish, a due message and such a letter
//! end where nothing is bound. Every other source keeps the message.

use std::cell::LazyCell;

use leveret_queue::account::Reason;

use super::ledger::{MessageCopy, Step};
use super::{Checker, MessageId, Verdict};
use crate::workload::topology::{Entry, Inlet, Outlet, QueueId, Stage};

/// A period in which a source offered a message to a queue.
pub(super) struct Handover {
    pub(super) from_ms: u64,
    until_ms: u64,
    /// A client sent the message.
    pub(super) is_publish: bool,
    /// The source is a shovel or link, which keeps a message that is refused and dead-lettered.
    is_move: bool,
    ends_if_refused: bool,
    ends_if_unroutable: bool,
}

impl Handover {
    fn publish(from_ms: u64, until_ms: Option<u64>) -> Handover {
        Handover {
            from_ms,
            until_ms: until_ms.unwrap_or(u64::MAX),
            is_publish: true,
            is_move: false,
            ends_if_refused: false,
            ends_if_unroutable: true,
        }
    }
}

impl Checker<'_> {
    /// The handovers that can have brought the message to `stage`, or have ended there.
    pub(super) fn handovers(&self, id: MessageId, stage: Stage) -> Vec<Handover> {
        let (queue, is_inlet) = match stage {
            Stage::Link(_) => return self.publishes(id),
            Stage::Inlet(queue) => (queue, true),
            Stage::Queue(queue) => (queue, false),
        };
        let inlet = self.topology.queues[queue].inlet;
        if !is_inlet && inlet == Inlet::Shovel {
            return Vec::new();
        }
        let route = self.topology.locate(queue).0;
        let mut handovers = match self.topology.fed_by(queue) {
            None if self.topology.routes[route].entry == Entry::Federated => {
                self.routed_from(id, Stage::Link(route))
            }
            None => self.publishes(id),
            Some(Outlet::DeadLetters) => self.dead_letters(id, queue - 1),
            Some(Outlet::Worker) => self.forwards(id, queue - 1),
            // A shovel takes an alternate exchange for a route.
            Some(Outlet::Shovel { .. }) if inlet == Inlet::Alternate => {
                self.routed_from(id, Stage::Queue(queue - 1))
            }
            Some(_) => Vec::new(),
        };
        let is_delayed = self.ledger.copies_of(id, Stage::Inlet(queue)).count() > 0;
        if !is_inlet && is_delayed {
            handovers = self.routed_from(id, Stage::Inlet(queue));
        }
        handovers
    }

    fn publishes(&self, id: MessageId) -> Vec<Handover> {
        let publishes = self.history.messages[id].publishes.iter();
        publishes
            .map(|it| Handover::publish(it.at_ms, it.reply.map(|(ms, _)| ms)))
            .collect()
    }

    fn forwards(&self, id: MessageId, source: QueueId) -> Vec<Handover> {
        let deliveries = self.history.deliveries_of(id);
        let settled = deliveries.filter(|it| it.queue == source && !it.is_refused);
        settled
            .filter_map(|it| it.settlement.filter(|it| it.verdict == Verdict::Forward))
            .map(|it| Handover::publish(it.at_ms, it.committed_ms))
            .collect()
    }

    /// When the copy left, or its queue ended. A stream keeps what a shovel has passed on.
    fn gone_ms(&self, copy: &MessageCopy) -> u64 {
        let deleted_ms = self.ledger.lifetimes[copy.lifetime].deleted_ms;
        copy.left_ms.or(deleted_ms).unwrap_or(u64::MAX)
    }

    /// The handovers of a delay queue, a shovel or a link, which all retry after a refusal.
    fn routed_from(&self, id: MessageId, source: Stage) -> Vec<Handover> {
        let handover = |copy: &MessageCopy| {
            let sent_ms = copy.deliveries.first().copied();
            Some(Handover {
                from_ms: copy
                    .discard
                    .map(|it| it.0)
                    .into_iter()
                    .chain(sent_ms)
                    .min()?,
                until_ms: self.gone_ms(copy),
                is_publish: false,
                is_move: !matches!(source, Stage::Inlet(_)),
                ends_if_refused: false,
                ends_if_unroutable: true,
            })
        };
        let copies = self.ledger.copies_of(id, source);
        copies.filter_map(handover).collect()
    }

    fn dead_letters(&self, id: MessageId, source: QueueId) -> Vec<Handover> {
        let before = LazyCell::new(|| self.handovers(id, Stage::Queue(source)));
        let handover = |copy: &MessageCopy| {
            let (from_ms, until_ms) = (copy.discard?.0, self.gone_ms(copy));
            let rules = self.rules(source, from_ms, until_ms);
            let ends = rules.iter().any(|it| !it.keeps_dead_letters());
            let mut handover = Handover {
                from_ms,
                until_ms,
                is_publish: false,
                is_move: false,
                ends_if_refused: ends,
                ends_if_unroutable: ends,
            };
            // A message that is passed on keeps the rule of its source.
            if copy.is_passed_on && self.faults.starts_with_version_7 && !before.is_empty() {
                let is_own = |it: &Handover| it.is_publish || it.ends_if_refused;
                handover.ends_if_refused = before.iter().any(is_own);
                handover.ends_if_unroutable = before.iter().any(|it| it.ends_if_unroutable);
            }
            Some(handover)
        };
        let copies = self.ledger.copies_of(id, Stage::Queue(source));
        copies.filter_map(handover).collect()
    }

    /// Whether the message has ended because `queue` refused it for its length limit.
    pub(super) fn ends_refused(&self, id: MessageId, queue: QueueId) -> bool {
        let removals = self.ledger.removals_of(id, Stage::Queue(queue));
        let mut refusals =
            removals.filter(|it| it.step == Step::Refused && it.reason == Reason::MaxLen);
        refusals.any(|refusal| {
            // From version 7, a source keeps what `reject-publish-dlx` cannot pass on at the moment.
            let rules = self.rules(queue, refusal.at_ms, refusal.at_ms);
            let mut handovers = self.handovers(id, Stage::Queue(queue)).into_iter();
            (rules.iter().any(|it| !it.dead_letters_refusals())
                || !self.faults.starts_with_version_7)
                && handovers.any(|it| it.ends_if_refused && it.from_ms <= refusal.at_ms)
        })
    }

    /// Whether the message has ended because nothing was bound where `stage` should have been.
    pub(super) fn ends_unroutable(&self, id: MessageId, stage: Stage) -> bool {
        let is_kept = |it: &MessageCopy| it.stored_ms.is_some() && !self.ledger.has_vanished(it);
        let has_arrived = |handover: &Handover| {
            let mut copies = self.ledger.copies_of(id, stage);
            copies.any(|it| is_kept(it) && !(it.is_passed_on && handover.is_move))
        };
        self.is_absent(stage, 0, u64::MAX)
            && self.handovers(id, stage).iter().any(|it| {
                it.ends_if_unroutable
                    && self.is_absent(stage, it.from_ms, it.until_ms)
                    && !has_arrived(it)
            })
    }
}
