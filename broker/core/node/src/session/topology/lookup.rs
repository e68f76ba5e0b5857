//! Reads the metadata for a protocol that checks a link in advance, or describes objects to its
//! client.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{
    Binding, Compatibility, Destination, Name, Permission, QueueInfo, Refusal, Resource,
};

use crate::QueueReports;
use crate::session::{ClientSession, Fault};

impl ClientSession {
    /// Whether the node adds a timestamp to the properties of each published message.
    pub fn adds_timestamps(&self) -> bool {
        self.base.config.interceptors.timestamp.is_some()
    }

    /// The mode that the node follows.
    pub fn compatibility(&self) -> &'static Compatibility {
        self.base.compatibility()
    }

    /// Whether the node has applied the deletion of `stream`.
    pub fn is_deleted(&self, stream: &QueueInfo) -> bool {
        self.base.topology().queue_by_id(stream.id).is_none()
    }

    /// The name of this node.
    pub fn own_node(&self) -> &str {
        self.base.name()
    }

    /// The size of the largest body that a client may publish.
    pub fn body_bytes_max(&self) -> u64 {
        self.parts.queues.message_bytes_max()
    }

    /// Checks that the client may publish to an exchange. Each publish checks its own routing key.
    pub fn check_exchange(&mut self, name: &str) -> Result<(), Fault> {
        self.await_metadata()?;
        self.authorized(|client| {
            let (topology, vhost) = (client.base.topology(), &client.principal.vhost);
            let actor = client.actor(&[]);
            let exchange = Resource::exchange(vhost, name);
            topology.check_permission(&actor, exchange, Permission::Write)?;
            if topology.expect_exchange(vhost, name)?.internal {
                Err(Refusal::access(format!(
                    "cannot publish to internal {exchange}"
                )))
            } else {
                Ok(())
            }
        })
    }

    /// Returns a queue's metadata. Like a passive declare, this needs no permission.
    pub fn queue_info(&mut self, name: &str) -> Result<Arc<QueueInfo>, Fault> {
        self.await_metadata()?;
        Ok(Arc::clone(
            self.base
                .topology()
                .expect_queue(&self.principal.vhost, name)?,
        ))
    }

    /// The names of a queue's leader, if it is known, and of all nodes with a replica.
    pub fn queue_nodes(&self, queue: &QueueInfo) -> (Option<String>, Vec<String>) {
        let reports = QueueReports::new(&self.base, &self.parts.queues);
        (reports.leader_of(queue), reports.members_of(queue).0)
    }

    /// A queue of the virtual host, as far as this node knows it.
    pub fn known_queue(&self, name: &str) -> Option<Arc<QueueInfo>> {
        self.base
            .topology()
            .queue(&self.principal.vhost, name)
            .cloned()
    }

    /// The bindings of a queue, as far as this node knows them.
    pub fn known_bindings(&self, queue: &Name) -> Vec<Arc<Binding>> {
        let (topology, queue) = (self.base.topology(), Destination::Queue(queue.clone()));
        topology
            .vhost(&self.principal.vhost)
            .map(|it| it.bindings_to(&queue))
            .unwrap_or_default()
    }

    /// Like [`ClientSession::known_bindings`], for one routing key.
    pub fn known_bindings_with_key(&self, queue: &Name, key: &str) -> Vec<Arc<Binding>> {
        let (topology, queue) = (self.base.topology(), Destination::Queue(queue.clone()));
        let vhost = topology.vhost(&self.principal.vhost);
        vhost.map_or_else(Vec::new, |it| it.bindings_with_key(&queue, key))
    }

    /// The virtual host to which the global parameter `mapping` assigns `key`.
    pub fn mapped_vhost(&self, mapping: &str, key: &str) -> Option<Name> {
        Some(
            self.base
                .topology()
                .global_parameter(mapping)?
                .get(key)?
                .as_str()?
                .into(),
        )
    }

    /// The time by which messages age, at the current poll.
    pub fn queue_time_ms(&self) -> u64 {
        self.base.queue_time().clock().to_queue(self.now_ms)
    }

    /// Checks that a channel may have this many consumers.
    pub fn check_consumer_count(&self, count: usize) -> Result<(), Fault> {
        match self.parts.rules.restrictions().counts.consumers {
            Some(limit) if count as u64 > limit => {
                let text = format!("reached maximum ({limit}) of consumers per channel");
                Err(Fault::new(ReplyCode::NotAllowed, text))
            }
            _ => Ok(()),
        }
    }

    /// The bindings from the exchange `source` to a destination.
    pub(crate) fn bindings_between(
        &mut self,
        source: &str,
        destination: &Destination,
    ) -> Result<Vec<Arc<Binding>>, Fault> {
        self.await_metadata()?;
        let topology = self.base.topology();
        let mut bindings = topology
            .expect_vhost(&self.principal.vhost)?
            .bindings_to(destination);
        bindings.retain(|binding| binding.id.source.as_str() == source);
        Ok(bindings)
    }
}
