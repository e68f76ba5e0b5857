//! What a connection of the stream protocol needs from the metadata, with its user's permissions.

use leveret_bytes::internal::ClusterFeature;
use leveret_topology::internal::{Command, SuperStream};
use leveret_topology::{Actor, Permission, QueueInfo, Refusal, Resource, Topology};

use super::{ClientSession, Fault, Location};
use crate::queues::partitions::place_partition;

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
        match self.checks_lookups {
            true => check(Permission::Read).or_else(|_| check(Permission::Write)),
            false => Ok(()),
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

/// The session's interface for the stream protocol's commands that do not concern messages.
pub trait StreamAccess {
    /// Checks that all nodes can store the protocol's messages and offsets.
    fn require_stream_protocol(&self) -> Result<(), Fault>;

    /// A request that reads the current metadata. `read` must be safe to repeat.
    fn read_metadata<R>(
        &mut self,
        read: impl FnOnce(&MetadataView<'_>) -> Result<R, Refusal>,
    ) -> Result<R, Fault>;

    /// A request that declares one stream of a super stream, after [`SuperStream::check_create`].
    fn declare_partition(&mut self, new: &SuperStream, order: usize) -> Result<Created, Fault>;

    /// A request that completes the super stream.
    fn declare_super_stream(&mut self, new: &SuperStream) -> Result<Created, Fault>;

    /// A number that changes with the node's metadata.
    fn metadata_version(&self) -> u64;

    /// Makes the deletion of `stream` wake the connection.
    fn watch_stream(&mut self, stream: &QueueInfo);

    /// Whether the node has applied the deletion of `stream`.
    fn is_deleted(&self, stream: &QueueInfo) -> bool;
}

impl StreamAccess for ClientSession {
    fn require_stream_protocol(&self) -> Result<(), Fault> {
        let version = ClusterFeature::StreamProtocol.since();
        Ok(self.base.require_version(version, "the stream protocol")?)
    }

    fn read_metadata<R>(
        &mut self,
        read: impl FnOnce(&MetadataView<'_>) -> Result<R, Refusal>,
    ) -> Result<R, Fault> {
        self.await_metadata()?;
        self.places += super::REQUEST_FAN_OUT;
        let vhost = &self.session.vhost.clone();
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

    fn declare_partition(&mut self, new: &SuperStream, order: usize) -> Result<Created, Fault> {
        self.await_metadata()?;
        let mut declare = new.streams[order].clone();
        if !self.has_proposed() && !self.has_queue(&declare.name)? {
            self.check_queue_share(1)?;
        }
        declare.user = Some(self.session.user.clone());
        place_partition(&self.parts.queues, &new.declare.name, order, &mut declare);
        let (outcome, record) = self.propose_for_outcome(|| declare.into())?;
        self.counts.queues_declared += 1;
        Ok((outcome.changed, record))
    }

    fn declare_super_stream(&mut self, new: &SuperStream) -> Result<Created, Fault> {
        self.await_metadata()?;
        if !self.has_proposed() {
            self.check_exchange_share()?;
        }
        let mut declare = new.declare.clone();
        declare.user = Some(self.session.user.clone());
        let (outcome, record) =
            self.propose_for_outcome(|| Command::DeclareSuperStream(declare))?;
        Ok((outcome.changed, record))
    }

    #[inline]
    fn metadata_version(&self) -> u64 {
        self.base.topology.version()
    }

    fn watch_stream(&mut self, stream: &QueueInfo) {
        self.base
            .connections()
            .readers
            .lock()
            .add(stream.id.0, self.id);
    }

    fn is_deleted(&self, stream: &QueueInfo) -> bool {
        self.base.topology().queue_by_id(stream.id).is_none()
    }
}
