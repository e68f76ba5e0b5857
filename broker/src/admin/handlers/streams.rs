//! Super streams, stored offsets and the activation of consumers.

use std::sync::Arc;

use leveret_ctl::SuperStreamOptions;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{OperationError, Partitioning};
use leveret_node::Node;
use leveret_node::streams::{StreamAdmin, StreamError};
use leveret_topology::{QueueInfo, QueueType};
use serde_json::{Value, json};

use super::operations::{CliBackend, find_vhost};
use super::{Result, arg, rows};

fn worded(error: StreamError) -> Failure {
    match error {
        StreamError::NotFound => Failure::new(exit::UNAVAILABLE, "The stream does not exist"),
        other => Failure::new(exit::UNAVAILABLE, other.to_string()),
    }
}

pub(super) fn no_such_group() -> Failure {
    Failure::new(exit::UNAVAILABLE, "The group does not exist")
}

/// Finds a stream in the request's virtual host.
pub(super) fn find(node: &Node, request: &Request, name: &str) -> Result<Arc<QueueInfo>> {
    let queue = node.topology().queue(request.vhost(), name).cloned();
    let stream = queue.filter(|queue| queue.kind == QueueType::Stream);
    stream.ok_or_else(|| worded(StreamError::NotFound))
}

/// The kind, name and value of each stored offset, and of each sequence with the kind `writer`.
fn tracked(node: &Node, request: &Request, writer: &str) -> Result<Vec<Vec<Value>>> {
    let stream = find(node, request, arg(request, 0)?)?;
    let tracking = StreamAdmin::new(node.queues(), &stream)
        .tracking()
        .map_err(worded)?;
    let mut all = Vec::new();
    for (kind, values, is_hidden) in [
        ("offset", tracking.offsets, request.flag("writer")),
        (writer, tracking.sequences, request.flag("offset")),
    ] {
        let shown = values.into_iter().filter(|_| !is_hidden);
        all.extend(shown.map(|(name, value)| vec![json!(kind), json!(name), json!(value)]));
    }
    Ok(all)
}

pub fn list_tracking(node: &Node, request: &Request) -> Result {
    rows(
        &leveret_ctl::fixed_columns::STREAM_TRACKING,
        tracked(node, request, "writer")?,
    )
}

/// `stream_status --tracking`.
pub(super) fn tracking_status(node: &Node, request: &Request) -> Result {
    rows(
        &["type", "reference", "value"],
        tracked(node, request, "sequence")?,
    )
}

pub fn reset_offset(node: &Node, request: &Request) -> Result {
    let (stream, reference) = request.stream_and_reference()?;
    let stream = find(node, request, stream)?;
    let admin = StreamAdmin::new(node.queues(), &stream);
    let offsets = admin.tracking().map_err(worded)?.offsets;
    let Some((_, before)) = offsets.iter().find(|(name, _)| name == reference) else {
        let text = "There is no stored offset for this reference, no need to reset";
        return Err(Failure::new(exit::UNAVAILABLE, text));
    };
    leveret_audit::note(&format!("previous={before}"));
    admin.store_offset(reference, 0).map_err(worded)?;
    Ok(Output::Message("Done".to_owned()).into())
}

pub fn activate_consumer(node: &Node, request: &Request) -> Result {
    let (stream, group) = request.stream_and_reference()?;
    let stream = find(node, request, stream).map_err(|_| no_such_group())?;
    if StreamAdmin::new(node.queues(), &stream)
        .activate_consumer(group)
        .map_err(worded)?
    {
        Ok(Output::Message("OK".to_owned()).into())
    } else {
        Err(no_such_group())
    }
}

/// RabbitMQ's commands on super streams have one exit code for all errors.
fn failed(error: OperationError) -> Failure {
    Failure::new(exit::SOFTWARE, error.to_string())
}

pub fn add_super_stream(node: &Node, request: &Request) -> Result {
    let (name, options) = (arg(request, 0)?, SuperStreamOptions::of(request)?);
    let partitioning = options
        .binding_keys
        .map_or(Partitioning::Count(options.partitions), Partitioning::Keys);
    let limit = node.config().protocols.stream.partitions_max;
    let keys = partitioning.keys(limit).map_err(failed)?;
    let vhost = find_vhost(node, request.vhost())?;
    let place = |order, declare: &mut _| node.queues().place_partition(name, order, declare);
    vhost
        .add_super_stream(None, name, &keys, &options.arguments, &place)
        .map_err(failed)?;
    Ok(Output::Message(format!("Super stream {name} has been created")).into())
}

pub fn delete_super_stream(backend: CliBackend<'_>, request: &Request) -> Result {
    let (name, vhost) = (arg(request, 0)?, find_vhost(backend, request.vhost())?);
    vhost.delete_super_stream(name).map_err(failed)?;
    Ok(Output::Message(format!("Super stream {name} has been deleted")).into())
}
