//! `relaxed_checks_on_redeclaration`: a client that still declares a classic queue may use the
//! quorum queue that has replaced it.

use leveret_topology::{DeclareQueue, QueueType, Topology, setting};

use crate::session::ClientSession;

/// The arguments that must still be equivalent, as in RabbitMQ.
const COMPARED: [&str; 7] = [
    setting::DEAD_LETTER_EXCHANGE.argument,
    setting::DEAD_LETTER_ROUTING_KEY.argument,
    setting::EXPIRES.argument,
    setting::MAX_LENGTH.argument,
    setting::MAX_LENGTH_BYTES.argument,
    setting::MESSAGE_TTL.argument,
    setting::SINGLE_ACTIVE_CONSUMER.argument,
];

impl ClientSession {
    /// A classic `declare` of an existing quorum queue, with all that may differ taken from that
    /// queue.
    pub(super) fn as_existing_quorum_queue(
        &self,
        topology: &Topology,
        declare: &DeclareQueue,
    ) -> Option<DeclareQueue> {
        if !self.base.config.queues.relaxes_quorum_redeclares {
            return None;
        }
        let queue = topology.queue(&declare.vhost, &declare.name)?;
        let asked = topology.vhost(&declare.vhost)?.declared_type(declare);
        if (queue.kind, asked) != (QueueType::Quorum, QueueType::Classic) {
            return None;
        }
        let mut arguments = queue.arguments.as_table().clone();
        for name in COMPARED {
            arguments.remove(name);
            if let Some(value) = declare.arguments.get(name) {
                arguments.insert(name, value.clone());
            }
        }
        Some(DeclareQueue {
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            exclusive_owner: declare.exclusive_owner.filter(|_| queue.is_exclusive()),
            arguments: arguments.into(),
            ..declare.clone()
        })
    }
}
