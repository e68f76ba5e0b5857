//! `leveret.redeclare_ignores_durability`: a redeclare with another durability succeeds, and the
//! existing queue or exchange stays as it is.
//!
//! The session checks the declare with the existing durability. Replicas apply commands strictly,
//! so nodes with different settings cannot diverge.

use leveret_topology::{DeclareExchange, DeclareQueue, RefusalCause, Resource, Topology};

use super::{ClientSession, Fault, FaultCause};

impl ClientSession {
    /// `declare` with the existing queue's durability, if that differs and may.
    pub(super) fn as_existing_queue(
        &self,
        topology: &Topology,
        declare: &DeclareQueue,
    ) -> Option<DeclareQueue> {
        if !self.base.config.queues.redeclare_ignores_durability {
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
        if !self.base.config.queues.redeclare_ignores_durability {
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
        let config = &self.base.config;
        (config.queues.redeclare_ignores_durability || config.queues.relaxes_quorum_redeclares)
            && self.has_proposed()
            && result.as_ref().is_err_and(is_refusal)
    }

    /// Logs, once for each connection, that the client asked for a durable queue and got another.
    pub(super) fn warn_not_durable(&mut self, queue: Resource<'_>) {
        if !std::mem::replace(&mut self.warned_not_durable, true) {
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
