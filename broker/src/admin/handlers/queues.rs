//! Deleting and purging queues, and listing their deduplication keys.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::pending_reply::Answer;
use leveret_topology::{Command, DeleteQueue, Name, QueueType, Refusal};
use serde_json::json;

use super::{Handled, Result, arg, expect_vhost, propose, rows};

/// `list_deduplication`: one row for each set of keys.
pub fn deduplication(node: &Node, request: &Request) -> Result {
    const COLUMNS: [&str; 6] = ["queue", "by", "exchange", "keys", "duplicates", "evicted"];
    expect_vhost(&node.topology(), request.vhost())?;
    let sets = node.dedup_reports(request.vhost()).into_iter();
    let sets = sets.map(|set| json!(set));
    let row = |set: serde_json::Value| COLUMNS.iter().map(|name| set[name].clone()).collect();
    rows(&COLUMNS, sets.map(row).collect())
}

pub fn delete(node: &Node, request: &Request) -> Result {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let refused = |refusal: Refusal| Failure::new(exit::USAGE, refusal.text);
    let Some(queue) = node.topology().queue(vhost, name).cloned() else {
        return Err(Failure::new(exit::USAGE, "Queue not found"));
    };
    let (if_empty, if_unused) = (request.flag("if-empty"), request.flag("if-unused"));
    let check_deletable =
        |ready: u64, consumers: u32| match (if_unused && consumers > 0, if_empty && ready > 0) {
            (true, _) => Err(Refusal::precondition("Queue is in use")),
            (_, true) => Err(Refusal::precondition("Queue is not empty")),
            _ => Ok(()),
        };
    if node.cluster().is_none() {
        let (messages, durable) = node.delete_if(&queue, check_deletable).map_err(refused)?;
        return Ok(Handled {
            durable,
            ..deleted(messages).into()
        });
    }
    if if_empty || if_unused {
        // The queue's leader checks the condition and deletes in one step, to avoid a race.
        return match node.delete_and_wait(&queue, if_empty, if_unused) {
            Some(Answer::Purged(messages)) => Ok(deleted(messages).into()),
            Some(Answer::Counts(ready, consumers)) => {
                check_deletable(ready, consumers).map_err(refused)?;
                let text = "the queue could not be deleted";
                Err(Failure::new(exit::SOFTWARE, text))
            }
            _ => Err(no_answer()),
        };
    }
    let (ready, _) = node.counts_and_wait(&queue).ok_or_else(no_answer)?;
    let delete = DeleteQueue {
        vhost: Name::from(vhost),
        name: Name::from(name),
        id: Some(queue.id),
    };
    let done = propose(node, Command::DeleteQueue(delete))?;
    Ok(Handled {
        output: deleted(ready),
        ..done
    })
}

fn deleted(messages: u64) -> Output {
    leveret_audit::note(&format!("messages={messages}"));
    let text = format!("Queue was successfully deleted with {messages} ready messages");
    Output::Message(text)
}

pub fn purge(node: &Node, request: &Request) -> Result {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let Some(queue) = node.topology().queue(vhost, name).cloned() else {
        return Err(Failure::new(exit::UNAVAILABLE, "not_found"));
    };
    if queue.kind == QueueType::Stream {
        return Err(Failure::new(exit::UNAVAILABLE, "not_supported"));
    }
    match node.purge_and_wait(&queue) {
        Some(messages) => {
            leveret_audit::note(&format!("messages={messages}"));
            Ok(Output::Done.into())
        }
        None => Err(no_answer()),
    }
}

/// The failure for a queue without a reachable leader.
fn no_answer() -> Failure {
    Failure::new(exit::TEMPORARY, "the queue's leader does not answer")
}
