//! What a connection of the stream protocol needs from the metadata, with its user's permissions.

use leveret_bytes::Location;
use leveret_topology::{Actor, Command, Permission, Refusal, Resource, SuperStream, Topology};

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

/// A request that reads the current metadata. `read` must be safe to repeat.
pub fn read_metadata<R>(
    client: &mut ClientSession,
    read: impl FnOnce(&MetadataView<'_>) -> Result<R, Refusal>,
) -> Result<R, Fault> {
    client.await_metadata()?;
    client.flow.count_request();
    let vhost = &client.principal.vhost.clone();
    let checks_lookups = client.base.compatibility().checks_passive_declares;
    client.check(|topology, actor| {
        read(&MetadataView {
            topology,
            actor,
            vhost,
            checks_lookups,
        })
    })
}

/// A request that declares one stream of a super stream, after [`SuperStream::check_create`].
pub fn declare_partition(
    client: &mut ClientSession,
    new: &SuperStream,
    order: usize,
) -> Result<Created, Fault> {
    client.await_metadata()?;
    let mut declare = new.streams[order].clone();
    if !client.request.has_proposed() && !client.has_queue(&declare.name)? {
        client.check_queue_share(1)?;
    }
    declare.user = Some(client.principal.user.clone());
    client
        .parts
        .queues
        .place_partition(&new.declare.name, order, &mut declare);
    let (outcome, record) = client.propose_for_outcome(|| declare.into())?;
    client.stats.counts.queues_declared += 1;
    Ok((outcome.changed, record))
}

/// A request that completes the super stream.
pub fn declare_super_stream(
    client: &mut ClientSession,
    new: &SuperStream,
) -> Result<Created, Fault> {
    client.await_metadata()?;
    if !client.request.has_proposed() {
        client.check_exchange_share()?;
    }
    let mut declare = new.declare.clone();
    declare.user = Some(client.principal.user.clone());
    let (outcome, record) = client.propose_for_outcome(|| Command::DeclareSuperStream(declare))?;
    Ok((outcome.changed, record))
}
