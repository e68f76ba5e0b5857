//! The requests that change nothing: the queries of a stream, and those of a super stream.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_node::session::Fault;
use leveret_node::streams::{
    MetadataView, publisher_sequence, read_metadata, resolve_offset, stored_offset, stream_stats,
};
use leveret_stream_codec::{Code, Request, ResponseBody};
use leveret_topology::{
    Budget, NoAttributes, Publication, QueueInfo, QueueType, Refusal, Resource, Routing,
};

use super::Connection;
use super::dispatch::unexpected_frame;
use super::subscribe::start_of;
use crate::error::{Error, Result};

/// Checks that a stream exists. A queue of another type counts as missing.
pub(super) fn expect_stream(
    view: &MetadataView<'_>,
    name: &str,
) -> std::result::Result<(), Refusal> {
    match view.topology.expect_queue(view.vhost, name)? {
        queue if queue.kind == QueueType::Stream => Ok(()),
        queue => Err(Refusal::not_found(queue.resource())),
    }
}

/// Nothing is stored under a reference that is too long.
fn none_if_invalid(fault: Fault) -> Result<Option<u64>> {
    match fault.code {
        ReplyCode::PreconditionFailed => Ok(None),
        _ => Err(fault.into()),
    }
}

/// Names the streams among `queues`, if each passes `check`.
fn stream_names(
    queues: &[Arc<QueueInfo>],
    check: impl Fn(Resource<'_>) -> std::result::Result<(), Refusal>,
) -> std::result::Result<ResponseBody, Refusal> {
    let (mut names, mut checked) = (Vec::new(), Ok(()));
    for stream in queues
        .iter()
        .filter(|queue| queue.kind == QueueType::Stream)
    {
        // An external backend learns of every undecided stream in one run.
        checked = checked.and(check(stream.resource()));
        names.push(stream.name.to_string());
    }
    checked.map(|()| ResponseBody::Names(names))
}

impl Connection {
    pub(super) fn look_up(&mut self, request: Request<'_>) -> Result<ResponseBody> {
        let client = &mut self.client;
        Ok(match request {
            Request::Metadata { streams } => self.metadata(streams)?,
            Request::QueryPublisherSequence { reference, stream } => {
                let sequence =
                    publisher_sequence(client, stream, reference).or_else(none_if_invalid)?;
                ResponseBody::Number(sequence.unwrap_or(0))
            }
            Request::QueryOffset { reference, stream } => {
                let offset = stored_offset(client, stream, reference).or_else(none_if_invalid)?;
                ResponseBody::Number(offset.ok_or(Error::Routine(Code::NO_OFFSET))?)
            }
            Request::ResolveOffsetSpec { stream, start, .. } => {
                ResponseBody::Number(resolve_offset(client, stream, start_of(start))?)
            }
            Request::StreamStats { stream } => {
                let stats = stream_stats(client, stream)?;
                // A chunk can start at any message.
                let offsets = [
                    ("committed_chunk_id", stats.last),
                    ("first_chunk_id", stats.first),
                    ("last_chunk_id", stats.last),
                ];
                let has_committed = client.compatibility().shows_committed_offset;
                let committed = has_committed.then_some(("committed_offset", stats.last));
                let fields = offsets
                    .into_iter()
                    .chain(committed)
                    .map(|(name, offset)| (name.to_owned(), offset.map_or(-1, u64::cast_signed)));
                ResponseBody::Stats(fields.collect())
            }
            Request::Partitions { super_stream } => read_metadata(client, |view| {
                view.check_lookup(Resource::exchange(view.vhost, super_stream))?;
                let partitions = view.topology.partitions_of(view.vhost, super_stream)?;
                stream_names(&partitions, |stream| view.check_lookup(stream))
            })?,
            Request::Route {
                routing_key,
                super_stream,
            } => read_metadata(client, |view| {
                view.check_route(Resource::exchange(view.vhost, super_stream))?;
                let message = Publication {
                    routing_keys: &[routing_key.as_bytes()],
                    attributes: &NoAttributes,
                };
                view.topology.expect_exchange(view.vhost, super_stream)?;
                let mut routing = Routing::new(view.vhost, super_stream, message);
                // A super stream needs one lookup. Another exchange must not hold the lock for long.
                let routed = routing.resume(view.topology, &mut Budget::default());
                routed.map_err(|_| Budget::refusal(view.vhost, super_stream))?;
                stream_names(&routing.queues, |stream| view.check_route(stream))
            })?,
            _ => return Err(unexpected_frame()),
        })
    }
}
