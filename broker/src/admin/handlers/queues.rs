//! Deleting and purging queues, and listing their deduplication keys.

use std::sync::Arc;

use leveret_ctl::fixed_columns::DEDUPLICATION as COLUMNS;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::admin::AdminError;
use leveret_node::{Node, QueueCensus, check_delete};
use leveret_topology::{Command, DeleteQueue, QueueInfo, QueueType};
use serde_json::json;

use super::operations::CliBackend;
use super::{Result, arg, expect_vhost, failure, refused, rows};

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
fn to_delete(node: &Node, request: &Request) -> Result<Arc<QueueInfo>> {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let Some(queue) = node.topology().queue(vhost, name).cloned() else {
        return Err(Failure::new(exit::USAGE, "Queue not found"));
    };
    Ok(queue)
}

pub fn delete(backend: CliBackend<'_>, request: &Request) -> Result {
    let node = backend.node;
    let queue = to_delete(node, request)?;
    let (if_empty, if_unused) = (request.flag("if-empty"), request.flag("if-unused"));
    if let Some(rehearsal) = backend.rehearsal {
        let census = QueueCensus::among(node.queue_reports(), std::iter::once(&*queue));
        if let Some(counts) = census.of(&queue) {
            check_delete(if_empty, if_unused, counts.all, counts.view.depth.consumers)
                .map_err(|refusal| failure(AdminError::QueueKept(refusal)))?;
        }
        let delete = Command::DeleteQueue(DeleteQueue {
            vhost: queue.vhost.clone(),
            name: queue.name.clone(),
            id: Some(queue.id),
            keeps_letters: false,
        });
        return rehearsal
            .apply(&delete)
            .map(|_| Output::Done.into())
            .map_err(refused);
    }
    // The queue's leader checks this together with the deletion, so no publish comes in between.
    let if_empty = if_empty
        || backend
            .bound
            .is_some_and(|harm| harm.messages(queue.id) == Some(0));
    let deleted = node.admin().delete_queue(&queue, if_empty, if_unused);
    let messages = deleted.map_err(failure)?;
    leveret_audit::note(&format!("messages={messages}"));
    let text = format!("Queue was successfully deleted with {messages} ready messages");
    Ok(Output::Message(text).into())
}

/// The queue that `purge_queue` names.
fn to_purge(node: &Node, request: &Request) -> Result<Arc<QueueInfo>> {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let Some(queue) = node.topology().queue(vhost, name).cloned() else {
        return Err(Failure::new(exit::UNAVAILABLE, "not_found"));
    };
    if queue.kind == QueueType::Stream {
        return Err(Failure::new(exit::UNAVAILABLE, "not_supported"));
    }
    Ok(queue)
}

pub fn purge(backend: CliBackend<'_>, request: &Request) -> Result {
    let node = backend.node;
    let queue = to_purge(node, request)?;
    if let Some(rehearsal) = backend.rehearsal {
        rehearsal.purge(queue);
        return Ok(Output::Done.into());
    }
    let selection = backend.bound.and_then(|harm| harm.selection(queue.id));
    let messages = node.admin().purge(&queue, selection).map_err(failure)?;
    leveret_audit::note(&format!("messages={messages}"));
    backend.note_dropped(|| messages);
    Ok(Output::Done.into())
}
