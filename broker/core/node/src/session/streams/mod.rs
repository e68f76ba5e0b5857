//! The session's requests for the stream protocol, which addresses streams without an exchange.
//!
//! `publisher`: publishes with ids; `reader`: consumers that the protocol pulls from, each through an
//! `inbox` or a `replay`; `member`: single active consumers; `tracking`: stored offsets and
//! other queries; `suspended`: requests that wait beside the later ones; `metadata`: lookups and
//! super streams; `monitor`: deleted and unavailable streams; `addresses`: the nodes' listeners.
//!
//! A request fails with 404 if the stream does not exist, with 403 without the permission, and with
//! 406 for a reference of over 255 bytes. Offsets count from 0, and times are those of the wall clock.

pub(crate) mod addresses;
mod inbox;
pub(crate) mod member;
pub(crate) mod metadata;
pub(crate) mod monitor;
pub(crate) mod publisher;
pub(crate) mod reader;
mod replay;
pub(crate) mod suspended;
pub(crate) mod tracking;

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_queue::Start;
use leveret_topology::{Permission, QueueInfo, QueueType, Resource};

pub(super) use self::inbox::Inbox;
use crate::session::{ClientSession, Fault};

/// The position at which a reader starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetSpec {
    /// The oldest message.
    First,
    /// The newest message.
    Last,
    /// The next message to be published.
    Next,
    /// This offset, or the nearest end of the stream.
    Offset(u64),
    /// The first message at or after this time, in milliseconds since the Unix epoch.
    Timestamp(u64),
}

impl OffsetSpec {
    fn start(self, client: &ClientSession) -> Start {
        match self {
            OffsetSpec::First => Start::First,
            OffsetSpec::Last => Start::Last,
            OffsetSpec::Next => Start::Next,
            OffsetSpec::Offset(offset) => Start::From(offset.saturating_add(1)),
            OffsetSpec::Timestamp(wall_ms) => {
                Start::Since(client.base.queue_time().at_wall(wall_ms))
            }
        }
    }
}

#[cold]
fn not_found(queue: &QueueInfo) -> Fault {
    Fault::new(
        ReplyCode::NotFound,
        format!("no stream '{}' in vhost '{}'", queue.name, queue.vhost),
    )
}

/// Checks that a queue is a stream.
pub(super) fn check_stream(queue: &QueueInfo) -> Result<(), Fault> {
    match queue.kind {
        QueueType::Stream => Ok(()),
        _ => Err(not_found(queue)),
    }
}

fn check_reference(reference: &str) -> Result<&str, Fault> {
    crate::queues::streams::checked(reference)
        .map_err(|error| Fault::precondition(error.to_string()))
}

/// Finds a stream on which the user has `permission`.
fn find_stream(
    client: &mut ClientSession,
    name: &str,
    permission: Permission,
) -> Result<Arc<QueueInfo>, Fault> {
    client.await_metadata()?;
    let (vhost, moves) = (
        client.principal.vhost.clone(),
        client.parts.queues.moves_version(),
    );
    let stream = client.check(|topology, actor| {
        topology.check_permission(actor, Resource::queue(&vhost, name), permission)?;
        topology.expect_queue(&vhost, name).cloned()
    })?;
    check_stream(&stream)?;
    client.submit_if_moved(moves);
    Ok(stream)
}
