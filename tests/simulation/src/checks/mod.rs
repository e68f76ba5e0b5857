//! Judges the clients' history by `docs/guarantees.md` and the pages of the features.
//!
//! The checks are pure functions of the topology, the history and the faults. Only [`raft`] looks
//! inside the nodes.

mod faults;
mod history;
mod loss;
mod order;
pub(crate) mod raft;
mod repeats;
mod service;
mod streams;
#[cfg(test)]
mod tests;
mod timing;

pub(crate) use faults::Faults;
pub(crate) use history::{
    ConnectionId, ConnectionRecord, Delivery, Gap, History, Message, MessageId, OUTCOMES, Outcome,
    Publish, Settlement, Subscription, Verdict,
};

use crate::workload::topology::{Entry, Inlet, Kind, QueueId, Topology};
use crate::world::Stored;

#[derive(Debug)]
pub(crate) struct Violation {
    /// The broken guarantee. Failures are grouped by this text.
    pub(crate) check: &'static str,
    pub(crate) detail: String,
}

pub(crate) type Checked = Result<(), Violation>;

pub(crate) struct Checker<'a> {
    pub(crate) topology: &'a Topology,
    pub(crate) history: &'a History,
    pub(crate) faults: &'a Faults,
}

impl Checker<'_> {
    /// Judges the history of a run whose queues have been emptied.
    pub(crate) fn check(&self) -> Checked {
        self.check_origins()?;
        self.check_loss()?;
        self.check_timing()?;
        self.check_streams()?;
        self.check_repeats()?;
        self.check_order()?;
        self.check_service()
    }

    /// Whether a fault may have destroyed the message or its ack in `id`, or on the way into it.
    fn may_have_lost(&self, message: &Message, id: QueueId) -> bool {
        let (queue, default) = (&self.topology.queues[id], self.topology.default_replicas);
        let is_persistent = !(self.faults.is_standalone && message.is_transient);
        let lost = |durable, replicas| {
            (self.faults.may_have_lost)(Stored { durable, replicas }, message.published_ms())
        };
        let is_federated = self.topology.routes[message.route].entry == Entry::Federated;
        let durable = queue.is_stream() || (is_persistent && queue.kind != Kind::NonDurable);
        lost(durable, queue.replicas.or(default))
            || (queue.inlet == Inlet::Delayed && lost(true, default))
            || ((queue.inlet == Inlet::Shovel || is_federated) && lost(is_persistent, default))
    }

    /// Like [`Self::may_have_lost`], for all queues of the chain up to `id`.
    fn may_have_lost_before(&self, message: &Message, id: QueueId) -> bool {
        (self.topology.locate(id).1.start..=id).any(|id| self.may_have_lost(message, id))
    }

    /// Fails with everything that the clients know of `messages` in the chain of `queue`.
    fn violation(&self, check: &'static str, queue: QueueId, messages: &[MessageId]) -> Checked {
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
        Err(Violation {
            check,
            detail: lines.join("\n  "),
        })
    }
}
