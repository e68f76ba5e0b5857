//! Judges the clients' history by `docs/concepts/guarantees.md` and the pages of the features.
//!
//! The checks are functions of the topology, the history, the faults and the [`ledger`] of the
//! queues' events. [`raft`] also looks inside the nodes.

mod catalog;
mod causes;
mod faults;
mod handover;
mod history;
mod key_holders;
mod keys;
pub(crate) mod ledger;
mod loss;
mod order;
pub(crate) mod raft;
mod rates;
mod readiness;
mod reads;
mod removals;
mod repeats;
mod service;
mod settings;
mod staleness;
mod streams;
#[cfg(test)]
mod tests;
mod timeouts;
mod timing;

pub(crate) use catalog::{Cause, Check, Excuse};
pub(crate) use faults::Faults;
pub(crate) use history::{
    ConnectionId, ConnectionRecord, Delivery, History, Message, MessageId, OUTCOMES, Outcome,
    Period, PolicyChange, Publish, Settlement, Subscription, Verdict,
};

use self::ledger::Ledger;
use crate::workload::topology::{Entry, Inlet, Kind, QueueIndex, Topology};
use crate::world::Stored;

/// The removals of one message in one queue that a failure lists.
const LISTED_REMOVALS_MAX: usize = 6;

/// The coverage names that a long run must reach: every check, and every cause that ends a message.
pub(crate) fn expected() -> Vec<String> {
    let checks = Check::ALL.iter().map(|it| it.name());
    let causes = Cause::ALL.iter().map(|cause| cause.name());
    checks.chain(causes).map(str::to_owned).collect()
}

#[derive(Debug)]
pub(crate) struct Violation {
    /// The broken guarantee. Failures are grouped by this text.
    pub(crate) check: &'static str,
    pub(crate) detail: String,
}

impl Violation {
    /// Puts the event that broke the guarantee first.
    fn with(mut self, event: impl std::fmt::Debug) -> Violation {
        self.detail = format!("{event:?}\n  {}", self.detail);
        self
    }
}

pub(crate) type Checked = Result<(), Violation>;

pub(crate) struct Checker<'a> {
    pub(crate) topology: &'a Topology,
    pub(crate) history: &'a History,
    pub(crate) faults: &'a Faults,
    pub(crate) ledger: &'a Ledger,
}

impl Checker<'_> {
    /// Judges the history of a run whose queues have been emptied.
    pub(crate) fn check(&self) -> Checked {
        self.check_origins()?;
        self.check_removals()?;
        self.check_loss()?;
        self.check_timing()?;
        self.check_streams()?;
        self.check_repeats()?;
        self.check_order()?;
        self.check_empty_gets()?;
        self.check_keys()?;
        self.check_key_holders()?;
        self.check_rates()?;
        self.check_timeouts()?;
        self.check_hung_workers()?;
        self.check_service()
    }

    /// Whether a fault may have destroyed the message or its ack in `id`, or on the way into it.
    fn may_have_lost(&self, message: &Message, id: QueueIndex) -> bool {
        let (queue, default) = (&self.topology.queues[id], self.topology.default_replicas);
        let is_persistent = !(self.faults.is_standalone && message.is_transient);
        let lost = |durable, replicas| {
            (self.faults.may_have_lost)(Stored { durable, replicas }, message.published_ms())
        };
        let is_federated = self.topology.routes[message.route].entry == Entry::Federated;
        let keeps_all = queue.is_stream() || queue.kind == Kind::Quorum;
        let durable = keeps_all || (is_persistent && queue.kind != Kind::NonDurable);
        lost(durable, queue.replicas.or(default))
            || self
                .history
                .fewest_replicas
                .get(&id)
                .is_some_and(|count| lost(durable, Some(*count)))
            || (queue.inlet == Inlet::Delayed && lost(true, default))
            || ((queue.inlet == Inlet::Shovel || is_federated) && lost(is_persistent, default))
    }

    /// Like [`Self::may_have_lost`], for all queues of the chain up to `id`.
    fn may_have_lost_before(&self, message: &Message, id: QueueIndex) -> bool {
        (self.topology.locate(id).1.start..=id).any(|id| self.may_have_lost(message, id))
    }

    /// A failure with everything that is known of `messages` in the chain of `queue`.
    fn violation(&self, check: Check, queue: QueueIndex, messages: &[MessageId]) -> Violation {
        let (route, chain) = self.topology.locate(queue);
        let mut lines = vec![format!(
            "messages {messages:?} at q{queue} of {:?}",
            self.topology.routes[route]
        )];
        lines.extend(
            chain
                .clone()
                .map(|id| format!("q{id} is {:?}", self.topology.queues[id])),
        );
        for &id in messages.iter().take(2) {
            lines.push(format!("message {id} is {:?}", self.history.messages[id]));
            for stage in chain.clone().flat_map(|at| self.stages(at)) {
                let copies = self.ledger.copies_of(id, stage);
                lines.extend(copies.map(|it| format!("{it:?}")));
                let removals = self.ledger.removals_of(id, stage);
                lines.extend(removals.take(LISTED_REMOVALS_MAX).map(|it| {
                    let (step, reason) = (it.step, it.reason);
                    format!(
                        "{} ms: n{} {stage:?}: {step:?}, {reason:?}",
                        it.at_ms, it.node
                    )
                }));
            }
            for delivery in self
                .history
                .deliveries_of(id)
                .filter(|it| chain.contains(&it.queue))
            {
                let ConnectionRecord { node, ended_ms, .. } =
                    self.history.connections[delivery.connection];
                lines.push(format!(
                    "{} ms: {delivery} (node {node}, ended {ended_ms:?})",
                    delivery.at_ms
                ));
            }
        }
        let changes = self
            .history
            .policy_changes
            .iter()
            .filter(|it| it.queue == queue);
        lines.extend(changes.map(|it| format!("{it:?}")));
        let absences = self.history.absences.iter();
        let absences = absences.filter(|it| self.topology.route_of(it.stage) == route);
        lines.extend(absences.map(|it| format!("absent: {it:?}")));
        Violation {
            check: check.text(),
            detail: lines.join("\n  "),
        }
    }
}
