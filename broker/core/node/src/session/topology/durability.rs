//! Redeclares with another durability.
//!
//! They succeed for oslo.messaging, whose services change their options one at a time, and its
//! durable declare makes the object durable. With `leveret.redeclare_ignores_durability` they also
//! succeed for other clients, and the object stays as it is.
//!
//! The session checks the declare with the existing durability. Replicas apply commands strictly,
//! so nodes with different settings cannot diverge.

use leveret_bytes::QueueId;
use leveret_calls::is_oslo_connection;
use leveret_topology::{DeclareExchange, DeclareQueue, RefusalCause, Resource, Topology};

use crate::clients::pending_reply::Question;
use crate::session::{ClientSession, Fault, FaultCause};

impl ClientSession {
    /// Whether the client is a service of oslo.messaging.
    pub(in crate::session) fn is_oslo(&self) -> bool {
        let name = self
            .info
            .as_ref()
            .and_then(|info| info.client_name.as_deref());
        name.is_some_and(is_oslo_connection)
    }

    fn accepts_other_durability(&self) -> bool {
        self.base.config.queues.redeclare_ignores_durability || self.is_oslo()
    }

    /// Waits for a queue that is becoming durable, so that the client's confirms mean what it expects.
    pub(super) fn await_durable_queue(&mut self, id: QueueId) -> Result<(), Fault> {
        // A rerun that has asked for the counts is past this wait.
        let is_due = !self.request.asked.was_asked(Question::Counts)
            && self.parts.queues.is_becoming_durable(id);
        if is_due || self.request.asked.was_asked(Question::Durable) {
            self.ask(Question::Durable, |parts, reply| {
                parts.queues.await_durable_for(id, reply);
                None
            })?;
        }
        Ok(())
    }

    /// `declare` with the existing queue's durability, if that differs and may.
    pub(in crate::session) fn as_existing_queue(
        &self,
        topology: &Topology,
        declare: &DeclareQueue,
    ) -> Option<DeclareQueue> {
        if !self.accepts_other_durability() {
            return None;
        }
        let durable = topology.queue(&declare.vhost, &declare.name)?.durable;
        (durable != declare.durable).then(|| DeclareQueue {
            durable,
            ..declare.clone()
        })
    }

    /// `declare` with the existing exchange's durability, if that differs and may.
    pub(super) fn as_existing_exchange(
        &self,
        topology: &Topology,
        declare: &DeclareExchange,
    ) -> Option<DeclareExchange> {
        if !self.accepts_other_durability() {
            return None;
        }
        let durable = topology.exchange(&declare.vhost, &declare.name)?.durable;
        (durable != declare.durable).then(|| DeclareExchange {
            durable,
            ..declare.clone()
        })
    }

    /// Whether a proposed declare was refused only because a concurrent one has created the object
    /// with another durability. The caller then starts again, and finds that object.
    pub(super) fn lost_durability_race<T>(&self, result: &Result<T, Fault>) -> bool {
        let is_refusal = |fault: &Fault| {
            fault.cause() == Some(FaultCause::Refused(RefusalCause::OtherDurability))
        };
        result.as_ref().is_err_and(is_refusal)
            && self.request.has_proposed()
            && (self.accepts_other_durability()
                || self.base.config.queues.relaxes_quorum_redeclares)
    }

    /// Logs, once for each connection, that the client asked for a durable queue and got another.
    pub(super) fn warn_not_durable(&mut self, queue: Resource<'_>) {
        if !std::mem::replace(&mut self.endings.warned_not_durable, true) {
            tracing::warn!(
                connection = self.log_name(),
                user = %self.principal.user,
                "accepted a durable declare of the non-durable {queue}; it stays non-durable, and \
                 a restart or power cut can lose its messages. Once all clients declare it as \
                 durable, delete it, so that they declare it again"
            );
        }
    }
}
