//! Reads the metadata for a protocol that checks a link in advance, or describes objects to its
//! client.

use std::sync::Arc;

use leveret_topology::{Binding, Destination, Permission, QueueInfo, Refusal, Resource};

use crate::QueueReports;
use crate::session::{ClientSession, Fault};

impl ClientSession {
    /// Whether the client is a shovel or a federation link of this process. Its messages keep their
    /// originals in both directions.
    #[inline]
    pub fn carries_originals(&self) -> bool {
        self.carries_originals
    }

    /// Whether the node adds a timestamp to the properties of each published message.
    pub fn adds_timestamps(&self) -> bool {
        self.base.config.interceptors.timestamp.is_some()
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
