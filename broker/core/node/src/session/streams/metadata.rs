//! What a connection of the stream protocol needs from the metadata, with its user's permissions.

use leveret_storage::Location;
use leveret_topology::{
    Actor, Command, Compatibility, Permission, QueueInfo, Refusal, Resource, SuperStream, Topology,
};

use crate::session::{ClientSession, Fault};

/// Whether a request has created its object, and the record that the response must wait for.
type Created = (bool, Option<Location>);

/// The metadata as one client may see it.
pub struct MetadataView<'a> {
    /// The node's metadata.
    pub topology: &'a Topology,
    /// The client.
    pub actor: &'a Actor<'a>,
    /// The client's virtual host.
    pub vhost: &'a str,
    checks_lookups: bool,
}

impl MetadataView<'_> {
    /// Checks a permission on a stream.
    pub fn check(&self, stream: &str, permission: Permission) -> Result<(), Refusal> {
        let resource = Resource::queue(self.vhost, stream);
        self.topology
            .check_permission(self.actor, resource, permission)
    }

    /// Checks that the client may learn whether `resource` exists. In the modes in which a passive
    /// declare needs a permission, this needs that to read or to write.
    pub fn check_lookup(&self, resource: Resource<'_>) -> Result<(), Refusal> {
        let check = |permission| {
            self.topology
                .check_permission(self.actor, resource, permission)
        };
        if self.checks_lookups {
            check(Permission::Read).or_else(|_| check(Permission::Write))
        } else {
            Ok(())
        }
    }

    /// Checks that the client may learn where a message goes. In the same modes, this needs the
    /// permission to write.
    pub fn check_route(&self, resource: Resource<'_>) -> Result<(), Refusal> {
        if !self.checks_lookups {
            return Ok(());
        }
        self.topology
            .check_permission(self.actor, resource, Permission::Write)
    }
}

impl ClientSession {
    /// The mode that the node follows.
    pub fn compatibility(&self) -> &'static Compatibility {
        self.base.compatibility()
    }

    /// A request that reads the current metadata. `read` must be safe to repeat.
    pub fn read_metadata<R>(
        &mut self,
        read: impl FnOnce(&MetadataView<'_>) -> Result<R, Refusal>,
    ) -> Result<R, Fault> {
        self.await_metadata()?;
        self.fan_out += crate::session::REQUEST_FAN_OUT;
        let vhost = &self.principal.vhost.clone();
        let checks_lookups = self.base.compatibility().checks_passive_declares;
        self.check(|topology, actor| {
            read(&MetadataView {
                topology,
                actor,
                vhost,
                checks_lookups,
            })
        })
    }

    /// A request that declares one stream of a super stream, after [`SuperStream::check_create`].
    pub fn declare_partition(&mut self, new: &SuperStream, order: usize) -> Result<Created, Fault> {
        self.await_metadata()?;
        let mut declare = new.streams[order].clone();
        if !self.has_proposed() && !self.has_queue(&declare.name)? {
            self.check_queue_share(1)?;
        }
        declare.user = Some(self.principal.user.clone());
        self.parts
            .queues
            .place_partition(&new.declare.name, order, &mut declare);
        let (outcome, record) = self.propose_for_outcome(|| declare.into())?;
        self.counts.queues_declared += 1;
        Ok((outcome.changed, record))
    }

    /// A request that completes the super stream.
    pub fn declare_super_stream(&mut self, new: &SuperStream) -> Result<Created, Fault> {
        self.await_metadata()?;
        if !self.has_proposed() {
            self.check_exchange_share()?;
        }
        let mut declare = new.declare.clone();
        declare.user = Some(self.principal.user.clone());
        let (outcome, record) =
            self.propose_for_outcome(|| Command::DeclareSuperStream(declare))?;
        Ok((outcome.changed, record))
    }

    /// A number that changes with the node's metadata.
    #[inline]
    pub fn metadata_version(&self) -> u64 {
        self.base.topology.version()
    }

    /// Makes the deletion of `stream` wake the connection.
    pub fn watch_stream(&mut self, stream: &QueueInfo) {
        self.base
            .connections()
            .readers
            .lock()
            .add(stream.id.0, self.id);
    }

    /// Whether the node has applied the deletion of `stream`.
    pub fn is_deleted(&self, stream: &QueueInfo) -> bool {
        self.base.topology().queue_by_id(stream.id).is_none()
    }
}
