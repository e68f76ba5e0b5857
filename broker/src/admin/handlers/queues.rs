//! Deleting and purging queues, and listing their deduplication keys.

use std::sync::Arc;

use leveret_ctl::fixed_columns::DEDUPLICATION as COLUMNS;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::admin::AdminError;
use leveret_topology::{QueueInfo, QueueType};
use serde_json::json;

use super::{Result, arg, expect_vhost, failure, rows};

/// `list_deduplication`: one row for each set of keys.
pub fn deduplication(node: &Node, request: &Request) -> Result {
    expect_vhost(&node.topology(), request.vhost())?;
    let sets = node
        .queue_reports()
        .dedup_reports(request.vhost())
        .into_iter();
    let sets = sets.map(|set| json!(set));
    let row = |set: serde_json::Value| COLUMNS.iter().map(|name| set[name].clone()).collect();
    rows(&COLUMNS, sets.map(row).collect())
}

/// The queue that `delete_queue` names.
pub(super) fn to_delete(node: &Node, request: &Request) -> Result<Arc<QueueInfo>> {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let Some(queue) = node.topology().queue(vhost, name).cloned() else {
        return Err(Failure::new(exit::USAGE, "Queue not found"));
    };
    Ok(queue)
}

pub fn delete(node: &Node, request: &Request) -> Result {
    let queue = to_delete(node, request)?;
    let (if_empty, if_unused) = (request.flag("if-empty"), request.flag("if-unused"));
    let deleted = node.admin().delete_queue(&queue, if_empty, if_unused);
    let messages = deleted.map_err(failure)?;
    leveret_audit::note(&format!("messages={messages}"));
    let text = format!("Queue was successfully deleted with {messages} ready messages");
    Ok(Output::Message(text).into())
}

/// The queue that `purge_queue` names.
pub(super) fn to_purge(node: &Node, request: &Request) -> Result<Arc<QueueInfo>> {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let Some(queue) = node.topology().queue(vhost, name).cloned() else {
        return Err(Failure::new(exit::UNAVAILABLE, "not_found"));
    };
    if queue.kind == QueueType::Stream {
        return Err(Failure::new(exit::UNAVAILABLE, "not_supported"));
    }
    Ok(queue)
}

pub fn purge(node: &Node, request: &Request) -> Result {
    let queue = to_purge(node, request)?;
    match node.queues().purge_and_wait(&queue) {
        Some(messages) => {
            leveret_audit::note(&format!("messages={messages}"));
            Ok(Output::Done.into())
        }
        None => Err(failure(AdminError::NoLeader)),
    }
}
