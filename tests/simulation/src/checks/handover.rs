//! The rule for handing a message on: the source keeps it until the destination has it, or until a
//! rule of the destination refuses it.
//!
//! A handover ends without a destination only for a [`Cause`]. A dead letter that its queue need not
//! keep ends at a refusal. Such a letter, and a publish that is not mandatory, end where nothing is
//! bound, also after a delay. Every other source keeps the message.

use std::cell::LazyCell;

use leveret_queue::account::Reason;

use super::ledger::{MessageCopy, Step};
use super::{Cause, Checker, MessageId, Verdict};
use crate::workload::rules::Rules;
use crate::workload::topology::{Entry, Inlet, Kind, Outlet, QueueIndex, Stage};

/// A period in which a source offered a message to a queue.
pub(super) struct Handover {
    pub(super) from_ms: u64,
    until_ms: u64,
    /// A client sent the message.
    pub(super) is_publish: bool,
    /// The source is a shovel or link, which keeps a message that is refused and dead-lettered.
    is_move: bool,
    /// The source is a delay queue.
    is_due: bool,
    ends_if_refused: Option<Cause>,
    ends_if_unroutable: Option<Cause>,
}

impl Handover {
    fn publish(from_ms: u64, until_ms: Option<u64>, ends_if_unroutable: Option<Cause>) -> Handover {
        Handover {
            from_ms,
            until_ms: until_ms.unwrap_or(u64::MAX),
            is_publish: true,
            is_move: false,
            is_due: false,
            ends_if_refused: None,
            ends_if_unroutable,
        }
    }
}

impl Checker<'_> {
    /// The handovers that can have brought the message to `stage`, or have ended there.
    pub(super) fn handovers(&self, id: MessageId, stage: Stage) -> Vec<Handover> {
        let (queue, is_inlet) = match stage {
            Stage::Link(_) => return self.publishes(id, stage),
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
            None => self.publishes(id, stage),
            Some(Outlet::DeadLetters) => self.dead_letters(id, queue - 1),
            Some(Outlet::Worker) => self.forwards(id, queue - 1),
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

    fn publishes(&self, id: MessageId, stage: Stage) -> Vec<Handover> {
        let message = &self.history.messages[id];
        let cause = if message.is_mandatory {
            self.may_miss_publish(stage).then_some(Cause::Unsubscribed)
        } else {
            Some(Cause::NotMandatory)
        };
        let publishes = message.publishes.iter();
        publishes
            .map(|publish| Handover::publish(publish.at_ms, publish.reply.map(|(ms, _)| ms), cause))
            .collect()
    }

    /// Whether a mandatory publish can be confirmed while `stage` is absent: another chain has taken
    /// it, or its queue has ended after the routing.
    fn may_miss_publish(&self, stage: Stage) -> bool {
        let queue = &self.topology.queues[self.topology.queue_of(stage)];
        let route = &self.topology.routes[self.topology.route_of(stage)];
        let may_end = queue.may_end() || queue.kind == Kind::NonDurable;
        !matches!(stage, Stage::Inlet(_)) && (route.entry != Entry::Inlet || may_end)
    }

    fn forwards(&self, id: MessageId, source: QueueIndex) -> Vec<Handover> {
        let deliveries = self.history.deliveries_of(id);
        let settled = deliveries.filter(|it| it.queue == source && !it.is_refused);
        settled
            .filter_map(|it| it.settlement.filter(|it| it.verdict == Verdict::Forward))
            .map(|it| Handover::publish(it.at_ms, it.committed_ms, Some(Cause::NotMandatory)))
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
            let discarded_ms = copy.discard.map(|(ms, _)| ms);
            let sent_ms = copy.deliveries.first().copied();
            let from_ms = discarded_ms.into_iter().chain(sent_ms).min()?;
            let until_ms = self.gone_ms(copy);
            let ends_if_unroutable = match source {
                // A link only serves the bindings that its exchange has.
                Stage::Link(_) => Some(Cause::Unsubscribed),
                Stage::Queue(_) => None,
                Stage::Inlet(_) => self.cause_to_drop_due(id, copy),
            };
            Some(Handover {
                from_ms,
                until_ms,
                is_publish: false,
                is_move: !matches!(source, Stage::Inlet(_)),
                is_due: matches!(source, Stage::Inlet(_)),
                ends_if_refused: None,
                ends_if_unroutable,
            })
        };
        let copies = self.ledger.copies_of(id, source);
        copies.filter_map(handover).collect()
    }

    /// A delay queue keeps an unroutable message if its source would have.
    fn cause_to_drop_due(&self, id: MessageId, copy: &MessageCopy) -> Option<Cause> {
        let before = self.handovers(id, copy.stage);
        before.iter().find_map(|source| source.ends_if_unroutable)
    }

    fn dead_letters(&self, id: MessageId, source: QueueIndex) -> Vec<Handover> {
        let before = LazyCell::new(|| self.handovers(id, Stage::Queue(source)));
        let handover = |copy: &MessageCopy| {
            let (from_ms, until_ms) = (copy.discard?.0, self.gone_ms(copy));
            let mut rules = self.rules(source, from_ms, until_ms).into_iter();
            let cause = rules.find_map(|rules| self.cause_to_drop(source, &rules));
            let mut handover = Handover {
                from_ms,
                until_ms,
                is_publish: false,
                is_move: false,
                is_due: false,
                ends_if_refused: cause,
                ends_if_unroutable: cause,
            };
            // A message that is passed on is also kept as its previous source kept it.
            if copy.is_passed_on && !before.is_empty() {
                let is_own = |from: &Handover| from.is_publish || from.ends_if_refused.is_some();
                let needs_no_route = |from: &Handover| is_own(from) || from.is_due || from.is_move;
                handover.ends_if_refused = cause.filter(|_| before.iter().any(is_own));
                handover.ends_if_unroutable = cause.filter(|_| before.iter().any(needs_no_route));
            }
            Some(handover)
        };
        let copies = self.ledger.copies_of(id, Stage::Queue(source));
        copies.filter_map(handover).collect()
    }

    /// The cause for which the message has ended when `stage` refused it for its length limit.
    pub(super) fn ends_refused(&self, id: MessageId, stage: Stage) -> Option<Cause> {
        let removals = self.ledger.removals_of(id, stage);
        let mut refusals =
            removals.filter(|it| it.step == Step::Refused && it.reason == Reason::MaxLen);
        refusals.find_map(|refusal| {
            // A source keeps what `reject-publish-dlx` cannot pass on at the moment.
            let rules = self.rules_of(stage, refusal.at_ms, refusal.at_ms);
            if rules.iter().all(Rules::dead_letters_refusals) {
                return None;
            }
            let handovers = self.handovers(id, stage).into_iter();
            let mut earlier = handovers.filter(|handover| handover.from_ms <= refusal.at_ms);
            earlier.find_map(|handover| handover.ends_if_refused)
        })
    }

    /// The cause for which the message has ended when nothing was bound in place of `stage`.
    pub(super) fn ends_unroutable(&self, id: MessageId, stage: Stage) -> Option<Cause> {
        if !self.is_absent(stage, 0, u64::MAX) {
            return None;
        }
        let is_kept = |it: &MessageCopy| it.stored_ms.is_some() && !self.ledger.has_vanished(it);
        let has_arrived = |handover: &Handover| {
            let mut copies = self.ledger.copies_of(id, stage);
            copies.any(|it| is_kept(it) && !(it.is_passed_on && handover.is_move))
        };
        let handovers = self.handovers(id, stage).into_iter();
        let mut unroutable = handovers.filter(|handover| {
            self.is_absent(stage, handover.from_ms, handover.until_ms) && !has_arrived(handover)
        });
        unroutable.find_map(|handover| handover.ends_if_unroutable)
    }
}
